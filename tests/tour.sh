#!/usr/bin/env bash
# Clicks each link from the tour's chapters to the code in Chromium, from disk and without a network, narrow and wide.
set -euo pipefail
cd "$(dirname "$0")"
source lab/chromium.sh
[ -n "$browser" ] || { echo "no Chromium; the tour's links to the code are not checked"; exit 0; }

cp -R ../docs "$dir"
cd "$dir/docs/tour/html"
for size in 360x640 1280x720; do
    {
        echo "<!doctype html><meta charset=utf-8><iframe width=${size%x*} height=${size#*x}></iframe>"
        echo "<script>const chapters = [$(printf "'%s'," [0-9]*.html)];"
        cat "$OLDPWD/tour/check.js"
        echo '</script>'
    } >check.html
    # The option lets the script look into its frame, so the pages need no script of their own.
    open_page "$PWD/check.html" 1440,900 1 PASSED --allow-file-access-from-files
done
