#!/usr/bin/env bash
# Measures the frames and clicks of docs/lab.html, at the start and after ten simulated minutes. Use an idle machine.
set -euo pipefail
cd "$(dirname "$0")"
source chromium.sh
[ -n "$browser" ] || { echo "this needs Chromium" >&2; exit 1; }

{ cat ../../docs/lab.html; echo '<script>'; cat bench.js; echo '</script>'; } >"$dir/lab.html"
open_page "$dir/lab.html" 1280,780 2 After
