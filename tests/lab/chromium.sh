# shellcheck shell=bash
# For scripts that open a page in Chromium, from disk and without a network.
# Sets `browser`, which is empty without Chromium, and `dir`, a temporary directory.
# Chrome comes first: on Ubuntu, a Chromium without an AppArmor profile can't start its sandbox.
browser=$(command -v google-chrome || command -v chromium || command -v chromium-browser || true)
dir=$(mktemp -d)
opened=
close_page() { [ -z "$opened" ] || { kill $opened 2>/dev/null || true; wait; opened=; }; }
trap 'close_page; rm -rf "$dir" || true' EXIT

# A worker doesn't follow Chromium's virtual time, so pages report to the console.
open_page() { # FILE SIZE COUNT WORD [OPTION...]: prints COUNT reports, and fails unless all begin with WORD
    local own sandbox=()
    own=$(mktemp -d -p "$dir")
    [ "$(id -u)" != 0 ] || sandbox=(--no-sandbox) # Chromium refuses to start as root without this.

    mkfifo "$own/console"
    XDG_CONFIG_HOME=$own XDG_CACHE_HOME=$own timeout 900 "$browser" --headless "${sandbox[@]}" --disable-gpu --disable-quic --disable-background-networking \
        --disable-component-update --disable-sync --no-first-run --host-resolver-rules='MAP * ~NOTFOUND' \
        --disable-ipc-flooding-protection --enable-logging=stderr --user-data-dir="$own/profile" --window-size="$2" \
        "${@:5}" "file://$1" &>"$own/console" &
    opened=$!
    grep -aE -m "$3" "^($4|FAILED)|Uncaught" "$own/console" | tee "$own/reports" || echo 'FAILED: the page reports nothing'
    close_page
    [ "$(grep -c "^$4" "$own/reports")" = "$3" ]
}
