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
