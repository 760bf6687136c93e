# shellcheck shell=bash
# The builds that the steps share. A step asks for those that it needs, so it also works alone.

# The benchmarks only have to work here. They share the server's libraries if one command builds both.
release_build=(cargo build --release --quiet --bin raftkv --bench all)

# The linters leave a core idle while they follow the chain of our crates, so the release build begins beside them.
# Its own step reports any errors.
build_ahead() {
    if is_selected build; then nice "${release_build[@]}" &>/dev/null & fi
}

build_release() { "${release_build[@]}"; }

# Builds the server of another commit, and keeps only the program. It has its own libraries, since Cargo would mistake them for ours.
build_commit() { # COMMIT PROGRAM
    local source
    source=$(realpath -m "$2.source")
    mkdir -p "$source"
    git archive "$1" | tar -x -C "$source"
    CARGO_TARGET_DIR=$source/target CARGO_BUILD_BUILD_DIR=$source/target \
        cargo build --release --locked --quiet --manifest-path "$source/Cargo.toml" --bin raftkv
    mv "$source/target/release/raftkv" "$2"
    rm -rf "$source"
}

# The changelog names the commit of each release, the latest first.
last_release() { grep -m 1 -E '^Commit `[0-9a-f]+`' CHANGELOG.md | cut -d '`' -f 2; }

last_program() { echo "$target/previous/raftkv-$(last_release)"; }

# Fails, with a note, unless this clone has the last release, or a file that was built from it.
has_last_release() { # FILE [ADVICE]
    [ ! -f "$1" ] && ! git cat-file -e "$(last_release)^{commit}" 2>/dev/null || return 0
    skip "this clone lacks the last release, $(last_release). To enable this, run \`git fetch --unshallow\`${2:-}"
    return 1
}

build_last_release() { [ -x "$(last_program)" ] || build_commit "$(last_release)" "$(last_program)"; }

# Puts the last release's Debian package beside its program. That release's own script builds it.
package_last_release() {
    local source=$notes/last-release package
    package=$(realpath -m "$(last_program).deb")
    [ ! -f "$package" ] || return 0
    build_last_release
    mkdir -p "$source/target/release"
    git archive "$(last_release)" | tar -x -C "$source"
    cp "$(last_program)" "$source/target/release/raftkv"
    PATH=$PATH:$tools/bin CARGO_TARGET_DIR=$source/target "$source/kv/package/deb" --no-build --output "$package"
}

# The tests, with the programs in `target/debug`. These have the assertions that a release build omits.
profile='test'
build_tests() { cargo test --profile "$profile" --quiet --no-run; }

build_examples() { cargo build --profile test --quiet --examples; }

with_programs() { # COMMAND...
    build_tests
    "$@"
}

program() { with_programs "$target/debug/$1" "${@:2}"; }

# Makes the later steps use an optimized harness, which only long runs repay.
optimize_tests() {
    profile=dev
    # This level takes a tenth longer to compile than the default, and simulations take 30 % less.
    export CARGO_PROFILE_DEV_OPT_LEVEL=s
    # Small units of code only pay after an edit. With one for each crate, simulations take 15 % less than with four.
    export CARGO_PROFILE_DEV_CODEGEN_UNITS=1 CARGO_INCREMENTAL=0
    # One test per core instead of six in all, since the long tests of real processes have deadlines.
    export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(getconf _NPROCESSORS_ONLN)}
}
