#!/usr/bin/env bash
# Checks that docs/lab.html is current, and uses it in Chromium, from disk and without a network.
#   tests/offline.sh LAB RECORDING    the programs `lab` and `recording`
set -euo pipefail
lab=$(realpath "$1")
recording=$(realpath "$2")
cd "$(dirname "$0")"
source lab/chromium.sh

# The module is judged by its behaviour, and the rest of the page by its bytes.
cp ../docs/lab.html "$dir"
"$lab" --offline "$dir/lab.html" --keep-module >/dev/null
cmp -s "$dir/lab.html" ../docs/lab.html ||
    { echo "docs/lab.html is outdated. Run: cargo lab --offline docs/lab.html --keep-module" >&2; exit 1; }

diff <(grep -o "[0-9]\+-[a-z-]*\.html" record/page/onward.js) <(cd ../docs/tour/html && printf '%s\n' [0-9]* | sort -n) ||
    { echo "record/page/onward.js and docs/tour/html have different chapters" >&2; exit 1; }

[ -n "$browser" ] || { echo "no Chromium; the module in docs/lab.html is not checked"; exit 0; }

# The moving view on a projector and on a phone.
{ cat ../docs/lab.html; echo '<script>'; cat record/page/check{_*,}.js; echo '</script>'; } >"$dir/fit.html"
for scheme in light dark; do
    printf "<iframe src=fit.html name=fit width=%d height=%d style='color-scheme: $scheme'></iframe>\n" 1280 640 390 760
done >"$dir/sizes.html"
open_page "$dir/sizes.html" 1800,1800 4 PASSED

# What a power failure leaves of a write is random, and must be the same with 32 bits.
for micros in {100..2400..100}; do
    printf '%s\n----\n\n' 'stores 3' 'run until=leader' 'set leader x 1' "run ${micros}us" 'power-off '{1..3} 'start '{1..3} 'run 300ms' state \
        >"$dir/power_$micros.txt"
done
scripts=(scripts stories "$dir")
[ ! -d ../../shared/conformance ] || scripts+=(../../shared/conformance)
{
    echo '<script>'
    cat record/page/check_*.js
    find "${scripts[@]}" -name '*.txt' | while read -r file; do
        echo "native.push(['$file', $("$recording" <"$file" | sed 's/</\\u003c/g')]);"
    done
    cat record/page/check.js
    echo '</script>'
} >>"$dir/lab.html"

open_page "$dir/lab.html" 1440,900 1 PASSED ||
    { echo "If the module is outdated, run: cargo lab --offline docs/lab.html" >&2; exit 1; }
