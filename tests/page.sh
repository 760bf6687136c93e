#!/usr/bin/env bash
# Opens pages of the lab in Chromium, narrow and wide, light and dark, and checks what they show.
#   tests/page.sh LAB SIM    the programs `lab` and `sim`
set -euo pipefail
lab=$(realpath "$1")
sim=$(realpath "$2")
cd "$(dirname "$0")"
# Chrome comes first: on Ubuntu, a Chromium without an AppArmor profile can't start its sandbox.
browser=$(command -v google-chrome || command -v chromium || command -v chromium-browser) ||
    { echo "no Chromium; the pages of the lab are not checked"; exit 0; }
dir=$(mktemp -d)
served=
trap 'kill $served 2>/dev/null || true; rm -rf "$dir"' EXIT
check=$dir/check.js
cat record/page/check{_tools,_views,_regions,_actions,_editor,}.js >"$check"
sandbox=()
[ "$(id -u)" != 0 ] || sandbox=(--no-sandbox) # Chromium refuses to start as root without this.

script() { # LINE...: a script with these commands
    echo '# A script for testing the page.'
    printf '%s\n----\n\n' "$@"
}
# Two servers that don't know of each other both become leader of term 1.
script 'add-nodes 1 voters=(1) index=10' 'add-nodes 1 voters=(2) index=10' 'campaign 1' 'campaign 2' stabilize >"$dir/failed.txt"
script 'stores 5' 'run until=leader' 'run '{9901..9908}ms >"$dir/long.txt"
script 'stores 3' 'run until=leader' $'# <u>A caption</u>.\nset leader <u>x "&amp;<u>' 'set leader x '{1..7} 'run 30ms' 'get leader <u>x' 'run 30ms' 'kill 2' >"$dir/markup.txt"

"$lab" --check "$check" --page "$dir/stories.html" >/dev/null
[ "$(stat -c %s "$dir/stories.html")" -lt $((2 << 20)) ]
for page in core=scripts/commit/figure_8_overwritten.txt stores=stories/stale_read.txt regions=stories/transaction.txt failed="$dir/failed.txt" long="$dir/long.txt" markup="$dir/markup.txt"; do
    "$lab" "${page#*=}" --check "$check" --page "$dir/${page%%=*}.html" >/dev/null 2>&1 &
done
"$sim" --seed 9 --page "$dir/sim.html" >/dev/null
"$sim" --seed $((1 << 32 | 1)) --chaos-ms 800 --tail 0 --page "$dir/sim_regions.html" >/dev/null
{ echo '<script>'; cat "$check"; echo '</script>'; } | tee -a "$dir/sim.html" >>"$dir/sim_regions.html"
wait
# The stories are checked with the controls of the live lab, which take the most room.
sed -i 's/"live":false/"live":true/' "$dir/stories.html"
# As on the pages of the course, this failure shows a whole function: 60 lines of 100 columns.
code=$(for n in {1..60}; do printf '[%d,"%*s%s",false],' "$n" $((n % 5 * 4)) '' "$(printf 'call(argument); %.0s' {1..7} | cut -c1-$((100 - n % 5 * 4)))"; done)
sed -e 's/"violation":true/&,"why":{"conditions":[],"rule":"whole"}/' \
    -e 's|"rules":{|&"whole":{"says":"a term has one leader","cites":"§5.2","place":"election.rs, on_vote","code":['"${code%,}"']},|; /"rules":{"whole"/s/\]},}/]}}/' \
    "$dir/failed.html" >"$dir/graded.html"
{ cat ../docs/course.html; echo '<script>'; cat record/page/check_tools.js lab/src/course_page/check.js; echo '</script>'; } >"$dir/course.html"
port=$((20000 + RANDOM % 10000))
"$lab" --port $port --check "$check" >/dev/null &
served=$!

open_page() { # URL COUNT [SCHEME [SIZE]]: prints what the pages say of themselves, and fails unless COUNT of them pass
    local own
    own=$(mktemp -d -p "$dir")
    XDG_CONFIG_HOME=$own XDG_CACHE_HOME=$own "$browser" --headless "${sandbox[@]}" --disable-gpu --disable-quic --disable-background-networking \
        --disable-component-update --disable-sync --no-first-run \
        --user-data-dir="$own/profile" --window-size="${4:-1600,900}" --blink-settings="preferredColorScheme=${3:-1}" \
        --virtual-time-budget=100000 --dump-dom "$1" 2>/dev/null | grep -E '^(PASSED|FAILED)' >"$own/results" || true
    cat "$own/results"
    [ "$(grep -c ^PASSED "$own/results")" = "$2" ]
}
frame() { # PAGE SIZE SCHEME NAME: see check.js for the name
    echo "<iframe src='$1.html' width='${2%x*}' height='${2#*x}' style='color-scheme: $3' name='$4'></iframe>"
}
inline() { # PAGE SIZE SCHEME NAME: the same, but without an address of its own
    echo "<iframe width='${2%x*}' height='${2#*x}' style='color-scheme: $3' name='$4' srcdoc=\""
    sed 's/&/\&amp;/g; s/"/\&quot;/g' "$dir/$1.html"
    echo '"></iframe>'
}
outer() { # the start of a page that prints what its frames report
    echo '<!doctype html><meta charset="utf-8"><body><script>onmessage = m => document.body.append(`\n${m.data}\n`)</script>'
}
frames() { # SCHEME SIZE...: a page with the other pages in these sizes
    outer
    for size in "${@:2}"; do
        frame core $size "$1" 'run,crash and restart,nextIndex,Ready'
        frame stores $size "$1" run,done,proposal
        frame failed $size "$1" run
        frame sim $size "$1" run,done,fault,stopped
        frame stories $size "$1" stories
        inline graded $size "$1" run,function
    done
}
{
    frames light 390x844 1440x900
    frame sim_regions 1440x900 light views,regions
    for size in 390x844 1440x900; do frame regions $size light run,done,regions; done
    for size in 320x568 1280x720; do frame stories $size light stories; done
} >"$dir/light.html"
{
    frames dark 768x900 1440x900
    frame stories 1366x768 dark stories
    for size in 390x844 1440x900; do inline markup $size dark views,done,proposal,stopped; done
} >"$dir/dark.html"

open_page "file://$dir/light.html" 17 &
light=$!
failed=0
open_page "file://$dir/dark.html" 15 || failed=1
wait $light
[ $failed = 0 ]
# The course goes back in the history, which all frames of a window share.
for scheme in light dark; do
    for size in 390x844 1440x900; do
        { outer; frame course $size $scheme course; } >"$dir/alone.html"
        open_page "file://$dir/alone.html" 1
    done
done
open_page "file://$dir/long.html" 1
open_page "http://127.0.0.1:$port/" 1
open_page "http://127.0.0.1:$port/" 1 0 500,900 # Dark. Chromium has no narrower window.
