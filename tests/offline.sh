#!/usr/bin/env bash
# Checks that docs/lab.html is current, and uses it in Chromium, from disk and without a network.
#   tests/offline.sh LAB RECORDING    the programs `lab` and `recording`
set -euo pipefail
lab=$(realpath "$1")
recording=$(realpath "$2")
cd "$(dirname "$0")"
dir=$(mktemp -d)
opened=
trap '[ -z "$opened" ] || { kill $opened 2>/dev/null || true; wait; }; rm -rf "$dir" || true' EXIT

# The module is judged by its behaviour, and the rest of the page by its bytes.
cp ../docs/lab.html "$dir"
"$lab" --offline "$dir/lab.html" --keep-module >/dev/null
cmp -s "$dir/lab.html" ../docs/lab.html ||
    { echo "docs/lab.html is outdated. Run: cargo lab --offline docs/lab.html --keep-module" >&2; exit 1; }

browser=$(command -v chromium || command -v chromium-browser || command -v google-chrome) ||
    { echo "no Chromium; the module in docs/lab.html is not checked"; exit 0; }
sandbox=()
[ "$(id -u)" != 0 ] || sandbox=(--no-sandbox) # Chromium refuses to start as root without this.

# What a power failure leaves of a write is random, and must be the same with 32 bits.
for micros in {100..2400..100}; do
    printf '%s\n----\n\n' 'stores 3' 'run until=leader' 'set leader x 1' "run ${micros}us" 'power-off '{1..3} 'start '{1..3} 'run 300ms' state \
        >"$dir/power_$micros.txt"
done
scripts=(scripts stories "$dir")
[ ! -d ../../shared/conformance ] || scripts+=(../../shared/conformance)
{
    echo '<script>'
    cat src/lab/page/check_*.js
    find "${scripts[@]}" -name '*.txt' | while read -r file; do
        echo "native.push(['$file', $("$recording" <"$file" | sed 's/</\\u003c/g')]);"
    done
    cat src/lab/page/check.js
    echo '</script>'
} >>"$dir/lab.html"

# A worker doesn't follow Chromium's virtual time, so the page reports to the console.
mkfifo "$dir/console"
timeout 900 "$browser" --headless "${sandbox[@]}" --disable-gpu --disable-quic --disable-background-networking \
    --disable-component-update --disable-sync --no-first-run --host-resolver-rules='MAP * ~NOTFOUND' \
    --disable-ipc-flooding-protection --enable-logging=stderr --user-data-dir="$dir/profile" --window-size=1440,900 \
    "file://$dir/lab.html" &>"$dir/console" &
opened=$!
result=$(grep -aE -m 1 '^(PASSED|FAILED)|Uncaught' "$dir/console" || echo 'FAILED: the page reports nothing')
echo "$result"
[[ $result == PASSED* ]] || { echo "If the module is outdated, run: cargo lab --offline docs/lab.html" >&2; exit 1; }
