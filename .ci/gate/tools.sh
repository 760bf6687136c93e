# shellcheck shell=bash
# Installs what the steps need.
#
# What the steps need:
# - `test`, `long-tests` and `campaigns`, in part: `redis-cli`, `redis-benchmark`, `redis-server` 7 or later, redis-py 5 or later,
#   `faketime`, `strace`, `unshare` with time namespaces, 10,100 open files, root, and temporary files on a disk that allows all
#   routes
# - `load`, in part: `strace`, and the right to trace any process
# - `manual`, which types the examples of the guide: `redis-cli` with TLS
# - `alerts`: `promtool`, which it takes from Debian's packages if possible
# - `slice`: a Git checkout, and enough speed to decide each bug in time
# - `pages`, `offline`: Chromium
# - `javascript`, which lints and type-checks scripts of the lab: npm, with which it installs its tools below `target`
# - `wasm`: the target `wasm32-wasip1`, from rustup
# - `macos`, which type-checks for that system: the target `aarch64-apple-darwin` from rustup, or `micromamba`
# - `shell`: `shellcheck`
# - `raftcheck`, `python`, `go`: Python 3.10 with pip, and Go 1.19
# - `licences`, which checks the licences and sources of the workspace's dependencies: `cargo-deny` or `micromamba`
# - `workflow`: `actionlint` or `micromamba`
# - `power`, `service`: Debian on x86-64, Python 3.10, and one run with `--install`, which puts QEMU and a kernel below `target`.
#   `service` also needs `dpkg-dev`, and root for that run
# - `crashes`, in part: the right to mount a tmpfs; without it, the tests leave out their full and read-only disks too
#
# Two extra checks only run if their folder is there. A release doesn't need them, so they never count as skipped:
# - `conformance`: a checkout of etcd's raft in `../etcd-raft`, or its test scripts in `../shared/conformance`
# - `releases`: whole data directories of past releases, with the program that checks them, in `../shared/releases`

tools=$(realpath -m "$target/tools")
# The tests find redis-py here. Python itself must leave no files among the sources.
export PYTHONPATH=$tools/redis-py${PYTHONPATH:+:$PYTHONPATH} PYTHONDONTWRITEBYTECODE=1

# Makes a change outside of `target`. Fails, with a note, unless the change is allowed and works.
outside() { # COMMAND
    local command=$1
    [ "$(id -u)" != 0 ] || command=${command//sudo /}
    # Nothing may wait for a password or an answer.
    if [ "$may_install" = true ] && DEBIAN_FRONTEND=noninteractive sh -c "${command//sudo /sudo -n env DEBIAN_FRONTEND=noninteractive }" </dev/null >/dev/null; then return; fi
    skip "to enable this, run: $command"
    return 1
}

packages() { outside "sudo apt-get update -qq && sudo apt-get install -qq -y $*"; }

python_packages() { # FOLDER PACKAGE...: installs them in a folder of the tools, unless that exists
    local home=$tools/$1
    python3 -m pip --version >/dev/null 2>&1 || packages python3 python3-pip || return
    [ -d "$home" ] || python3 -m pip install --quiet --no-cache-dir --target "$home" "${@:2}" || { skip "pip can't install ${*:2}"; return 1; }
}

conda_packages() { # NAME=VERSION...: the same with programs from conda-forge, which it adds to PATH
    local home=$tools/${1/=/-}
    PATH=$home/bin:$PATH
    [ ! -d "$home/bin" ] || return 0
    # With another home, micromamba keeps its caches and its list of environments there.
    command -v micromamba >/dev/null && HOME=$tools/conda XDG_CACHE_HOME=$tools/conda MAMBA_ROOT_PREFIX=$tools/conda \
        micromamba create --quiet --yes --prefix "$home" --override-channels --channel conda-forge "$@"
}

npm_packages() { # NAME@VERSION...: installs programs from npm among the tools, and adds them to PATH
    PATH=$tools/javascript/node_modules/.bin:$PATH
    npm install --prefix "$tools/javascript" --cache "$tools/npm" --prefer-offline --ignore-scripts --no-audit --no-fund --save-exact "$@"
}

# Its package is only unpacked, since installing it would start a server.
use_promtool() {
    local home=$tools/prometheus
    PATH=$PATH:$home/usr/bin
    if ! command -v promtool && command -v apt-get >/dev/null; then
        mkdir -p "$home"
        [ "$may_install" != true ] || outside 'sudo apt-get update -qq' || true
        # Newer releases of Debian have a package for the tool alone.
        (cd "$notes" && { apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; } &&
            dpkg-deb -x prom*.deb "$home") || true
    fi
    promtool --version >/dev/null 2>&1
}

has_std() { [ -d "$(rustc --print target-libdir --target "$1" 2>/dev/null)" ]; }

components() { # the formatter and the linter, where a bare toolchain lacks them
    cargo fmt --version >/dev/null 2>&1 && cargo clippy --version >/dev/null 2>&1 || outside 'rustup component add rustfmt clippy'
}

# Redis, its clients, libfaketime and strace. Tests for missing ones are skipped with a notice.
clients() {
    local missing=()
    command -v redis-cli >/dev/null && command -v redis-benchmark >/dev/null || missing+=(redis-tools)
    command -v redis-server >/dev/null || missing+=(redis-server)
    command -v faketime >/dev/null || missing+=(faketime)
    [ "$(uname)" != Linux ] || command -v strace >/dev/null || missing+=(strace)
    [ ${#missing[@]} = 0 ] || packages "${missing[@]}" || true
    python_packages redis-py 'redis>=5' || true
}

browser() { # for the pages of the lab
    command -v chromium || command -v chromium-browser || command -v google-chrome || packages chromium fonts-liberation || true
}

# Call this in a subshell, since it changes the environment.
use_go() {
    export GOCACHE=$tools/go XDG_CONFIG_HOME=$tools/go-config GOFLAGS=-buildvcs=false GOTOOLCHAIN=local
    command -v go || packages golang-go
}
