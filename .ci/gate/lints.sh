# shellcheck shell=bash
# The steps that run none of our code.

clippy() { cargo clippy --quiet "$@" -- -D warnings; }

docs() { RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --quiet; }

# Lints and type-checks the library and the example for raftcheck, and the checks in a guest.
python() {
    local ruff=0.17.8 mypy=2.5.0
    python_packages python-lint-$ruff-$mypy ruff==$ruff mypy==$mypy || return 0
    local -x PYTHONPATH=$tools/python-lint-$ruff-$mypy
    "$PYTHONPATH/bin/ruff" check --no-cache --target-version py310 tests/examples tests/guest
    "$PYTHONPATH/bin/ruff" format --no-cache --line-length 100 --check tests/examples tests/guest
    python3 -m mypy --strict --python-version 3.10 --cache-dir "$tools/mypy" tests/examples/*.py tests/guest/*.py
}

# Lints and type-checks the scripts of the lab that its tsconfig.json lists, and lints three without types.
javascript() (
    command -v npm >/dev/null || packages npm || return 0
    npm_packages typescript@5.9.3 oxlint@1.16.0
    oxlint --deny-warnings --config tests/record/page/.oxlintrc.json tests/tour/check.js
    cd tests/record/page
    tsc
    node -p 'require("./tsconfig.json").files.join("\n")' | xargs oxlint --deny-warnings stories.js view/picture.js
)

golang() (
    use_go || return 0
    # TinyKV's `make ci` runs it with -s, also on the files that we put there.
    gofmt -s -d tests/examples | { ! grep .; }
    cd tests/examples/go && go vet ./...
)

shell() {
    command -v shellcheck || packages shellcheck || return 0
    shellcheck --external-sources --check-sourced --severity warning .ci/run
    # The other scripts rely on word splitting, on `mkdir -p -m`, and on variables that it can't follow.
    grep -rlE --exclude-dir target '^#!.*\b(ba)?sh\b' .ci benches kv tests |
        xargs shellcheck --external-sources --severity warning --exclude SC2034,SC2046,SC2154,SC2174 tests/lab/chromium.sh
}

workflow() {
    if command -v actionlint || conda_packages actionlint=1.7.12; then
        actionlint .github/workflows/*.yml
    else
        skip "to enable this, put actionlint on PATH, e.g. with: go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"
    fi
}

# Every dependency of the workspace has a licence that we may ship, and comes from the usual registry.
licences() {
    if cargo deny --version >/dev/null 2>&1 || conda_packages cargo-deny=0.19.0; then
        cargo deny --locked check licenses sources
    else
        skip "to enable this, run: cargo install --locked cargo-deny"
    fi
}

# Benchmarks and simulations compile no TLS, Lua or allocator, and nothing that only the lab or the course needs.
dependencies() {
    local selection tree
    for selection in '-p benches' '-p tests --no-default-features --features sim'; do
        tree=$(cargo tree --prefix none --edges no-dev $selection)
        if cut -d ' ' -f 1 <<<"$tree" | sort -u | grep -E 'rustls|mlua|jemalloc|^course$|pulldown|http'; then
            echo "$selection must not depend on these. To see why it does: cargo tree $selection --invert NAME" >&2
            return 1
        fi
    done

    if cargo tree --prefix none -p benches --no-default-features --features log | grep '^kv-db '; then
        echo "the benchmarks of the log must not depend on the database" >&2
        return 1
    fi

    # What tests other people's code compiles neither our stores nor the course.
    tree=$(cargo tree --prefix none -p raftkv-node -p raftkv-raftcheck -p raftkv-torture)
    if cut -d ' ' -f 1 <<<"$tree" | sort -u | grep -xE 'raftstore|kv-db|course'; then
        echo "the small packages in tests must not depend on these" >&2
        return 1
    fi
}

# Every linked crate has a licence file, and those of the C libraries are found too.
notices() {
    local holder
    kv/package/notices "$notes/licenses"
    for holder in Lua.org 'Jason Evans' 'Brian Smith'; do grep -m 1 "$holder" "$notes/licenses/THIRD-PARTY"; done
}

# The rules for Prometheus.
alerts() {
    if use_promtool; then
        promtool test rules kv/package/alerts.test.yml
    else
        skip "no promtool. To enable this on Debian, run: sudo apt-get update"
    fi
}

# Its standard library comes from rustup, or else from conda-forge with a compiler of its own.
macos() (
    local mac=aarch64-apple-darwin version=1.96.0
    if has_std $mac || { [ "$may_install" = true ] && rustup target add $mac; } ||
        conda_packages rust=$version rust-std-$mac=$version; then
        .ci/macos
    else
        skip "to enable this, run: rustup target add $mac"
    fi
)

# The module of docs/lab.html can still be built.
wasm() {
    has_std wasm32-wasip1 || outside 'rustup target add wasm32-wasip1' || return 0
    CARGO_TARGET_WASM32_WASIP1_RUSTFLAGS=-Awarnings \
        cargo check --quiet -p raftkv-lab --no-default-features --features sim --bin recording --target wasm32-wasip1
}

# The other side of the comparisons is outside the workspace. Its crates bring their own protoc.
peers() {
    CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_OPT_LEVEL=0 \
        cargo check --quiet --locked --all-features --manifest-path benches/peers/Cargo.toml --target-dir "$target/peers"
}
