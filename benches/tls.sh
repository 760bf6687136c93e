#!/usr/bin/env bash
# Compares the CPU time per request of three servers with and without TLS.
#
#   cargo build --release && benches/tls.sh
#
# Runs alternate, each on a new cluster. redis-benchmark sends values of 256 B to the leader over 50
# connections. Requires Linux (for /proc), and redis-cli and redis-benchmark with TLS support.
set -euo pipefail

: "${RAFTKV:=target/release/raftkv}" # the program
: "${RUNS:=5}"                       # pairs of runs
: "${REQUESTS:=200000}"              # per run and command
: "${PIPELINE:=1}"                   # requests in flight per connection
: "${PORT:=31000}"                   # the servers use the six ports after this one

dir=$(mktemp -d) # TMPDIR chooses the disk
export RAFTKV_ALLOW_MEMORY_FS=1
pids=()
trap 'stop; rm -rf "$dir"' EXIT

# Starts three servers with the given options.
start() {
    local peers="1=127.0.0.1:$((PORT + 4)),2=127.0.0.1:$((PORT + 5)),3=127.0.0.1:$((PORT + 6))"
    for id in 1 2 3; do
        "$RAFTKV" server --id $id --peers "$peers" --listen "127.0.0.1:$((PORT + id))" \
            --data "$dir/data$id" "$@" >"$dir/log$id" 2>&1 &
        pids+=($!)
    done
}

stop() {
    kill "${pids[@]}" 2>/dev/null || true
    wait
    pids=()
    rm -rf "$dir"/data?
}

# Prints the port of the leader. Takes options for redis-cli.
leader() {
    for _ in {1..300}; do
        sleep 0.1
        for id in 1 2 3; do
            # If our server didn't start, the port may belong to another one.
            grep -q running "$dir/log$id" || continue
            if [[ $(redis-cli "$@" -p $((PORT + id)) info raft) == *role:leader* ]]; then
                echo $((PORT + id))
                return
            fi
        done
    done
    echo "the servers have not elected a leader:" | cat - "$dir"/log? >&2
    return 1
}

# Prints the user and system time of all servers, in microseconds.
cpu_time() {
    for pid in "${pids[@]}"; do sed 's/.*) //' "/proc/$pid/stat"; done |
        awk -v hz="$(getconf CLK_TCK)" '{ ticks += $12 + $13 } END { printf "%.0f", ticks * 1e6 / hz }'
}

# Measures one cluster ("plain" or "tls"). Adds CPU time and rate to a file for each command.
measure() {
    local mode=$1 server=() client=() port before rate
    if [[ $mode == tls ]]; then
        server=(--tls "$dir/certs")
        client=(--tls --cacert "$dir/certs/ca.pem")
    fi
    start "${server[@]}"
    port=$(leader "${client[@]}")

    local load=(redis-benchmark "${client[@]}" -p "$port" -c 50 -d 256 -r 10000 --csv)
    "${load[@]}" -t set -n 50000 -P 16 >/dev/null
    for command in SET GET; do
        before=$(cpu_time)
        rate=$("${load[@]}" -t $command -n "$REQUESTS" -P "$PIPELINE" | tail -1 | cut -d'"' -f4)
        echo "$(($(cpu_time) - before)) $rate" >>"$dir/$command.$mode"
        [[ $(leader "${client[@]}") == "$port" ]] || { echo "the leader has changed; run this again" >&2; return 1; }
    done
    stop
}

# Prints the median of an awk expression over the pairs of runs of a command.
median() {
    paste "$dir/$1.plain" "$dir/$1.tls" |
        awk "{ plain = \$1; plain_rate = \$2; tls = \$3; tls_rate = \$4; print $2 }" | sort -g |
        awk '{ v[NR] = $1 } END { print (v[int((NR + 1) / 2)] + v[int(NR / 2) + 1]) / 2 }'
}

export LC_ALL=C
"$RAFTKV" cert "$dir/certs" >/dev/null
for run in $(seq "$RUNS"); do
    echo "run $run of $RUNS" >&2
    measure plain
    measure tls
done

echo "| median | CPU µs per request | with TLS | ratio | requests per second | with TLS |"
echo "|---|---|---|---|---|---|"
for command in SET GET; do
    cells=()
    for cell in "plain / $REQUESTS" "tls / $REQUESTS" "tls / plain" plain_rate tls_rate; do
        cells+=("$(median $command "$cell")")
    done
    printf '| %s | %.1f | %.1f | %.2f | %.0f | %.0f |\n' $command "${cells[@]}"
done
