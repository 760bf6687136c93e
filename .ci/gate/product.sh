# shellcheck shell=bash
# The steps that use the server, the examples and the benchmarks as their users do.

# The example in the README: start three stores, write to one, read from another, and stop cleanly.
smoke() {
    local dir log pid
    build_release
    dir=$(mktemp -d)
    log=$dir/log
    "$target/release/raftkv" cluster --data "$dir/data" --allow-memory-fs --port 17001 >"$log" 2>&1 &
    pid=$!
    trap 'kill -9 $pid 2>/dev/null || true; cat "$log"' ERR
    for _ in $(seq 100); do
        if [ "$(resp 17001 'set k v')" = "+OK" ]; then break; fi
        sleep 0.1
    done
    [ "$(resp 17001 'set k v')" = "+OK" ]
    [ "$(resp 17003 'get k')" = '$1 v' ]
    kill -INT $pid
    wait $pid
    trap - ERR
    rm -rf "$dir"
    echo "set on store 1, read on store 3, stopped cleanly"
}

resp() { # PORT LINE: one inline command, its reply on one line
    (
        exec 3<>"/dev/tcp/127.0.0.1/$1" || exit 0
        printf '%s\r\n' "$2" >&3
        IFS= read -r -t 5 head <&3 || exit 0
        head=${head%$'\r'}
        case $head in
        '$'[0-9]*) IFS= read -r -t 5 body <&3; echo "$head ${body%$'\r'}" ;;
        *) echo "$head" ;;
        esac
    ) 2>/dev/null
}

# The examples of raftstore: four that exit on their own, and the store with a client.
examples() {
    local dir pids=() id store
    build_examples
    store=$(realpath -m "$target/debug/examples/store")
    dir=$(mktemp -d)
    # The counter goes on where it stopped, but not from the files of other versions.
    TMPDIR=$dir "$target/debug/examples/counter"
    TMPDIR=$dir "$target/debug/examples/once"
    TMPDIR=$dir "$target/debug/examples/rows"
    TMPDIR=$dir "$target/debug/examples/tasks"
    # A lagging server installs a snapshot, and the second run finds the lines of the first.
    [[ $(TMPDIR=$dir "$target/debug/examples/ready_loop") == *"has 0 lines from"*"installed: 1"* ]]
    [[ $(TMPDIR=$dir "$target/debug/examples/ready_loop") == *"has 320 lines from"*"n3 has 640 lines"* ]]
    # The tour of raft's example gets each answer, and ends with a read after a restart.
    [[ $("$target/debug/examples/peer") == *StaleCommand*NotLeader*Unknown*"State({'y': 2})))" ]]
    for id in 1 2 3; do
        (cd "$dir" && RAFTKV_ALLOW_MEMORY_FS=1 exec "$store" "$id" "127.0.0.1:1720$id" 127.0.0.1:17211 127.0.0.1:17212 127.0.0.1:17213) &
        pids+=($!)
    done
    for _ in $(seq 100); do
        if [ "$(resp 17201 'set color blue')" = ok ]; then break; fi
        sleep 0.1
    done
    [ "$(resp 17203 'get color')" = blue ]
    kill -9 "${pids[@]}"
    rm -rf "$dir"
    echo "written on store 1, read on store 3"
}

manual() {
    if [[ $(redis-cli --help 2>&1) == *--tls* ]]; then
        build_release
        .ci/manual "$target/release/raftkv"
    else
        skip "no redis-cli with TLS. To enable this on Debian, run: sudo apt-get install redis-tools"
    fi
}

# Whole data directories of past releases. The tests only open small ones.
releases() {
    local release
    if [ ! -d ../shared/releases ]; then
        echo "This is an extra check. To enable it, put the archives of past releases and their check.py in ../shared/releases."
        return
    fi
    build_release
    build_examples
    for release in 5934fe6 182da50 aae9b13 97356ae 1da3a04 42b66ea e217fef 3042fba 7845498 5b0f033 5034f54 e1c60e6 caec97f; do
        RAFTKV_ALLOW_MEMORY_FS=1 RAFTKV=$target/release/raftkv RAFTKV_STORE_EXAMPLE=$target/debug/examples/store ../shared/releases/check.py $release
    done
}

# Every benchmark for a moment, with its plots. The results are kept apart from real ones.
benches() {
    local home group program
    home=$(realpath -m "$target/criterion-ci")
    rm -rf "$home"
    CRITERION_HOME=$home cargo bench --profile release --quiet -- --warm-up-time 0.01 --measurement-time 0.05 --nresamples 1001 \
        --output-format bencher 2> >(grep -v '^$\|Unable to complete' >&2)
    for group in codec core_{commit,propose,read_index,tick} quorum kv_{commit,get,put,snapshot} log_commit replica_propose \
        store_{commit,follower,regions} wal_{append,recover}; do
        [ -s "$home/$group/report/violin.svg" ] || { echo "no plot for $group" >&2; return 1; }
    done
    # `cargo headline`, on the same build. It fails if one of its benchmarks has no result.
    CRITERION_HOME=$home cargo bench --profile release --quiet --bench all -- headline --warm-up-time 0.01 --measurement-time 0.05 \
        2> >(grep -v '^$\|Unable to complete' >&2) | grep '^|'
    "$target/release/figures" overload --secs 0.1 | grep 'x10.steady_completed'
    # `cargo compare`, with that build on both sides. Its verdicts mean nothing here, so only an error fails.
    program=$(cargo bench --profile release --bench all --no-run 2>&1 | sed -n 's/.*Executable.*(\(.*\))$/\1/p')
    if (git hash-object benches/benches/*.rs && "$program" --bench --list) | grep -vxFf benches/ids.txt; then
        echo 'To add these lines, run: (git hash-object benches/benches/*.rs; cargo bench -q -p benches -- --list) >benches/ids.txt' >&2
        return 1
    fi
    "$target/release/figures" compare HEAD core/commit/n3/p256/b64 'log/commit/written/p256/w64$' \
        --old "$program" --new "$program" --secs 0.1 || [ $? = 1 ]
    # A simulator is deterministic, so it can't be worse than itself.
    with_programs "$target/release/figures" compare HEAD sim --old "$target/debug/sim" --new "$target/debug/sim" --seeds 2 |
        grep 'calm *| *mean latency.* 1.00 '
    "$target/release/figures" compare HEAD cost --old "$target/debug/sim" --new "$target/debug/sim" --clients 8 |
        grep '8 writes in flight *| *both '
}
