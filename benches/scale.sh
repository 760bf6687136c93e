#!/usr/bin/env bash
# Measures SET and a restart of three stores, with 100,000 keys of 256 B and with ten times as many.
#
#   benches/scale.sh target/release/raftkv [OTHER_BUILD...]
#
# SET overwrites random keys from 50 clients. By default, there are enough requests for four cycles of
# checkpoints at the larger size. The restart follows a kill -9, and ends when every store answers a
# linearizable read. CPU time and peak memory are those of all three stores. "written" is what a store
# sends to its disk for each byte of the keys and values.
#
# Needs Linux, redis-cli, redis-benchmark, 3 GB of memory and 5 GB of disk. These variables change the run:
: "${KEYS:=100000 1000000}" "${REQUESTS:=5000000}" "${PIPELINE:=16}" "${PORT:=7101}" "${DIR:=.}"
set -euo pipefail
export LC_ALL=C RAFTKV_ALLOW_MEMORY_FS=1

fail() {
    echo "scale.sh: $*" >&2
    exit 1
}

# Starts the cluster, and waits until every store has $1 keys.
start() {
    local port deadline=$((SECONDS + 300))
    : >"$work/out"
    "$program" cluster --data "$work/data" --port "$PORT" >"$work/out" 2>"$work/log" &
    pid=$!

    for port in "$PORT" $((PORT + 1)) $((PORT + 2)); do
        # Until the greeting appears, the port may belong to another program.
        until [[ -s $work/out && $(redis-cli -p "$port" dbsize 2>&1) == "$1" ]]; do
            kill -0 "$pid" 2>/dev/null || fail "$program has ended: $(tail -n 3 "$work/log")"
            ((SECONDS < deadline)) || fail "the store on port $port does not have $1 keys"
            sleep 0.02
        done
    done
}

stop() {
    [[ -z $pid ]] || { kill -9 "$pid" && wait "$pid"; } 2>/dev/null || true
    pid=
}

# Writes each of the $1 keys that redis-benchmark chooses from.
fill() {
    awk -v keys="$1" 'BEGIN {
        value = sprintf("%0256d", 0)
        for (k = 0; k < keys; k++) {
            if (k % 100 == 0) printf "*%d\r\n$4\r\nMSET\r\n", 1 + 2 * (keys - k < 100 ? keys - k : 100)
            printf "$16\r\nkey:%012d\r\n$256\r\n%s\r\n", k, value
        }
    }' | redis-cli -p "$(leader)" --pipe >/dev/null
}

leader() {
    local port
    for port in "$PORT" $((PORT + 1)) $((PORT + 2)); do
        [[ $(redis-cli -p "$port" info) != *role:leader* ]] || { echo "$port"; return; }
    done
    fail "no store leads"
}

now_ms() { date +%s%3N; }
cpu_ms() { awk -v hz="$(getconf CLK_TCK)" '{ printf "%d", ($14 + $15) * 1000 / hz }' "/proc/$pid/stat"; }
peak_mib() { awk '/^VmHWM/ { printf "%d", $2 / 1024 }' "/proc/$pid/status"; }
written() { awk '/^write_bytes/ { print $2 }' "/proc/$pid/io"; }
row() { printf '%8s %8s %6s %8s %11s %8s %9s %11s %7s %9s  %s\n' "$@"; }

(($# > 0)) || fail "name at least one raftkv program, e.g. target/release/raftkv"
for tool in redis-cli redis-benchmark "$@"; do
    command -v "$tool" >/dev/null || fail "cannot find $tool"
done

pid=
work=$(mktemp -d "$DIR/scale-data.XXXXXX")
trap 'stop; rm -rf "$work"' EXIT

row keys SET/s ratio 'p99 ms' 'CPU ns/SET' written 'peak MiB' 'restart ms' 'CPU ms' 'peak MiB' program
for program in "$@"; do
    first_rate=
    for keys in $KEYS; do
        start 0
        fill "$keys"

        port=$(leader)
        before=$(cpu_ms)
        written_before=$(written)
        result=$(redis-benchmark -p "$port" -t set -d 256 -r "$keys" -n "$REQUESTS" -P "$PIPELINE" --csv)
        [[ $(leader) == "$port" ]] || fail "the leader has changed; run this again"
        IFS=, read -r _ rate _ _ _ _ p99 _ < <(tail -n 1 <<<"${result//\"/}")
        first_rate=${first_rate:-$rate}
        ratio=$(awk -v rate="$rate" -v first="$first_rate" 'BEGIN { printf "%.2f", rate / first }')
        per_byte=$(awk "BEGIN { printf \"%.2f\", $(($(written) - written_before)) / (3 * $REQUESTS * (16 + 256)) }")
        sets=("${rate%.*}" "$ratio" "$p99" $((($(cpu_ms) - before) * 1000000 / REQUESTS)) "$per_byte" "$(peak_mib)")
        stop

        began=$(now_ms)
        start "$keys"
        row "$keys" "${sets[@]}" $(($(now_ms) - began)) "$(cpu_ms)" "$(peak_mib)" "$program"
        stop
        rm -rf "$work/data"
    done
done
