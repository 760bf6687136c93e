# shellcheck shell=bash
# The steps that run tests and campaigns.

tests() {
    build_tests
    # No build may compete with the tests of real processes.
    wait
    noting_skips 'NOT INSTALLED: .*' cargo test --quiet
    # These are no tests, since they fail once a reader has solved an exercise.
    git apply --check raftstore/examples/ready_loop/{reads,members}.patch tests/idea/flexible-quorums.patch
}

long_tests() {
    local repeated=()
    if is_selected campaigns; then repeated=(--skip suite::sim_ --skip differential::); fi
    noting_skips 'NOT INSTALLED: .*' cargo test --profile dev --quiet -- --include-ignored --skip load::stores_ "${repeated[@]}"
}

# This runs alone, since it needs all the load that the machine can make.
load() {
    build_release
    RAFTKV=$(realpath "${RAFTKV:-$target/release/raftkv}") noting_skips 'NOT INSTALLED: .*' \
        cargo test --profile dev --quiet --test server load::stores_ -- --ignored --nocapture
}

# The tests that `cargo test` only runs briefly. Without -p, they are the programs that it has built.
# The first and the last line run whatever `long_tests` has left to them, in any program.
campaigns() {
    SUITE_SEEDS=3 cargo test --profile dev --quiet --tests suite::sim_ -- --include-ignored
    SUITE_SEEDS=8 cargo test --profile dev --quiet --test cluster lua::
    local first=${SEED:-$SRANDOM}
    SCRIPT_SEEDS=400 SHARING_SEEDS=$first..$((first + 200)) noting_skips 'NOT INSTALLED: .*' cargo test --profile dev --quiet --tests differential:: -- --include-ignored
}

long_simulations() {
    program sim --seeds 1000 --budget 40s
    program sim --regions --seeds 1000 --budget 45s
    program sim --repairs --seeds 1000 --budget 20s
}

# Nearly all the time is spent compiling.
quick_mutants() {
    CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4 "$target/debug/mutants" --quick
}

# Some of the bugs that no other step plants.
slice() {
    if git rev-parse --verify --quiet HEAD; then
        noting_skips '.*: UNDECIDED.*' "$target/debug/mutants" --slice HEAD
    else
        skip "no commit to choose the planted bugs"
    fi
}

# The grader accepts the variants and rejects the bugs, and the course's page is current.
grader() {
    "$target/debug/mutants" --suite course
    "$target/debug/lab" --course "$target/course.html" >/dev/null
    cmp -s "$target/course.html" docs/course.html ||
        { echo "docs/course.html is outdated. Run: cargo lab --course docs/course.html" >&2; return 1; }
}

conformance() {
    if [ -d ../shared/conformance ]; then
        program conformance ../shared/conformance
    elif [ -d ../etcd-raft ]; then
        program conformance ../etcd-raft/{,quorum/,confchange/}testdata
    else
        echo "This is an extra check. To enable it, run: git clone https://github.com/etcd-io/raft ../etcd-raft"
    fi
}

# Real processes under faults. The tests only do this on the default route.
nemesis() {
    local route
    build_release
    for route in direct written; do
        RAFTKV_WAL=$route "$target/debug/nemesis" --program "$target/release/raftkv" --faults 8
    done
}

# The last release beside this one. PREVIOUS may name its program, which is otherwise built from Git.
upgrade() {
    local previous=${PREVIOUS:-}
    if [ -z "$previous" ]; then
        has_last_release "$(last_program)" ', or set PREVIOUS to its program' || return 0
        build_last_release
        previous=$(last_program)
    fi
    build_release
    program nemesis --program "$target/release/raftkv" --previous "$previous"
}

in_browser() { # SCRIPT PROGRAM
    noting_skips 'no Chromium.*' "$1" "$target/debug/lab" "$target/debug/$2"
}

# A short selection of the suite on both examples, and the adapters for TinyKV.
raftcheck() (
    local selection=(basic_2b persist_partition_unreliable rival_candidates nodes stable_leader same_seed)
    if command -v python3 || packages python3; then
        "$target/debug/raftcheck" "${selection[@]}" --timeout 60 -- python3 tests/examples/figure_2.py
    fi

    use_go || return 0
    (cd tests/examples/go && go build -o "$tools/figure_2" .)
    "$target/debug/raftcheck" "${selection[@]}" --timeout 60 -- "$tools/figure_2"
    .ci/tinykv "$target/debug/raftcheck"
)
