#!/usr/bin/env bash
# The benchmarks (release build). Figures are medians or ratios measured in the same run. Machines
# differ and are noisy, so an absolute figure alone has little meaning. The output ends with a table of the main results.
#
#   bench.sh [PART...]     the default is all parts
#
# HOLDFAST_BIN_DIR selects the programs that run in the labs. ROUNDS=MIN-MAX limits the rounds of the parts that repeat
# until their ranges are narrow.
#
# tests/support/src/rounds.rs defines the ranges. The comparisons repeat until both ends are within a tenth of the
# median.
#
# These files describe the methods:
#
# - balancers, connections, floods, stall, takeover: tests/examples/peers, and the examples of the other names there
# - sessions: tests/examples/session_cost
# - http: node/proxy/examples/http_bench
# - core, packets: core_bench.rs, new_session_bench.rs and lab_rate in director/examples
# - xdp: director/src/fast_lane/tests/speed.rs
# - ipvs: tests/bench-guest.sh
# - replication: the example replicate_bench
# - failover: chaos/src/scenario/failover
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO=${CARGO:-cargo}
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
EXAMPLES=$TARGET_DIR/release/examples
PARTS=(balancers connections http core xdp packets ipvs floods sessions stall replication takeover failover)

in_lab() {
    $SUDO env HOLDFAST_BIN_DIR="${HOLDFAST_BIN_DIR:-$TARGET_DIR/release}" "$EXAMPLES/$1" "${@:2}" \
        ${ROUNDS:+--rounds "$ROUNDS"}
}

part_balancers() {
    echo "== comparison with other balancers: the same traffic through Holdfast, the kernel's NAT and two proxies"
    in_lab peers
}

part_connections() {
    echo "== new connections through a pair: packets in a worker, capacity, overload, and CPU time for TCP, DNS, DSR and HTTP"
    in_lab connections
}

part_http() {
    echo "== HTTP: CPU time for a request and memory of idle connections, beside nginx and haproxy, alternating, medians of 5"
    "$EXAMPLES/http_bench"
    echo "== HTTP: 1,000 rules against one rule"
    "$EXAMPLES/http_bench" --rules 1000 --only http --idle 0
}

part_core() {
    echo "== packet core: FullNAT, both directions, ns per packet (median) and instructions per packet"
    for sessions in 1000 100000 1000000; do
        "$EXAMPLES/core_bench" --sessions "$sessions"
    done
    for sessions in 1000 100000 1000000; do
        tests/callgrind.sh "$EXAMPLES/core_bench" "$sessions"
    done

    echo
    echo "== new sessions: two packet cores against one"
    "$EXAMPLES/new_session_bench"

    echo
    echo "== packet core compared with the first release: a million sessions, alternating, ns per packet"
    local first=9c75bef older=$TARGET_DIR/older/core-bench
    git cat-file -e $first 2>/dev/null || { echo "skipped: these sources lack the first release" && return; }
    mkdir -p "$older"
    git archive $first | tar -x -C "$older"
    (cd "$older" && $CARGO build --target-dir bench --release --locked --quiet -p holdfast-director --example core_bench)
    measure() { "$1" --sessions 1000000 | sed 's/.*ns_per_packet=\([0-9.]*\).*/\1/'; }
    pairs=$(for _ in 1 2 3 4 5; do
        echo "$(measure "$older/bench/release/examples/core_bench") $(measure "$EXAMPLES/core_bench")"
    done | awk '{ printf "first_release=%s this=%s ratio=%.2f\n", $1, $2, $2 / $1 }')
    echo "$pairs"
    echo "median $(sed 's/.* //' <<<"$pairs" | sort | sed -n 3p)"
}

part_xdp() {
    echo "== fast lane: ns per packet in the XDP program, excluding the time to generate the packet"
    if [ -n "$SUDO" ]; then
        export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$SUDO --preserve-env"
    fi
    $CARGO test --release --locked --quiet -p holdfast-director --lib ns_per_packet -- --ignored --nocapture |
        grep -E '^(sessions=|result )'
}

part_packets() {
    echo "== cost per packet: every mode and family, the kernel's NAT and IPVS, each alternating with a bare XDP program"
    in_lab lab_rate
}

part_ipvs() {
    if $SUDO ipvsadm -Ln >/dev/null 2>&1; then
        echo "== IPVS: this kernel has it, so the part \`packets\` measures it"
        return
    fi
    echo "== IPVS, in an emulated guest because this kernel lacks it: instructions per packet"
    local image=$TARGET_DIR/kernels/bookworm
    $SUDO tests/kernels/image.sh bookworm "$image"
    $SUDO tests/bench-guest.sh "$EXAMPLES/lab_rate" "$image"
}

part_floods() {
    echo "== CPU time for a forged SYN: Holdfast, a bare XDP program and the kernel's SYNPROXY, alternating"
    in_lab lab_rate --syns --flows 100000
    echo "== SYN flood from one sender at full speed: forged SYNs at the backend, and real connections served"
    in_lab floods
}

part_sessions() {
    echo "== sessions: CPU time and memory of idle daemons and of replicated sessions, with 3 and 8 directors"
    in_lab session_cost
}

part_stall() {
    echo "== stall when a daemon is killed: 99th percentile"
    in_lab stall
}

part_replication() {
    echo "== replication: session changes per second through three replicas in one process"
    "$EXAMPLES/replicate_bench"
}

part_takeover() {
    echo "== takeover: through a new director, four daemons in the lab, compared with a bare forwarder"
    $SUDO "$EXAMPLES/takeover"
}

part_failover() {
    echo "== failover on a LAN: Holdfast and keepalived with nftables NAT, two machines, three rounds of each fault"
    # Exit code 1 stands for a missed limit, which the table shows.
    $SUDO "${HOLDFAST_BIN_DIR:-$TARGET_DIR/release}/holdfast-chaos" failover || [ $? = 1 ]
}

[ $# -gt 0 ] || set -- "${PARTS[@]}"
for part; do
    if ! declare -F "part_$part" >/dev/null; then
        echo "error: unknown part \`$part\`; known: ${PARTS[*]}" >&2
        exit 2
    fi
done

rocksdb=$(deploy/rocksdb.sh "$TARGET_DIR" --release)
eval "$rocksdb"
$CARGO build --release --locked --quiet --examples --bins

log=$(mktemp)
trap 'rm -f "$log"' EXIT
for part; do
    "part_$part" | tee -a "$log"
    echo
done

if grep -q '^result ' "$log"; then
    echo '| what | median (range) | target | rounds |'
    echo '|---|---|---|---|'
    sed -n 's/^result \(.*\)/\1 |/p' "$log"
fi
