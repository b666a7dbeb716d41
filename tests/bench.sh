#!/usr/bin/env bash
# The benchmarks (release build). Figures are medians or ratios measured in the same run. Machines
# differ and are noisy, so an absolute figure alone has little meaning.
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO=${CARGO:-cargo}
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
EXAMPLES=$TARGET_DIR/release/examples

rocksdb=$(CARGO=$CARGO deploy/rocksdb.sh "$TARGET_DIR")
eval "$rocksdb"
$CARGO build --release --locked --quiet --workspace --exclude holdfast-simulation --examples --bins

echo "== comparison with other balancers: the same traffic through Holdfast, the kernel's NAT and two proxies, alternating, medians of 5"
$SUDO env HOLDFAST_BIN_DIR="${HOLDFAST_BIN_DIR:-$TARGET_DIR/release}" "$EXAMPLES/peers"

echo
echo "== HTTP: CPU time for a request and memory of idle connections, beside nginx and haproxy, alternating, medians of 5"
"$EXAMPLES/http_bench"

echo
echo "== packet core: FullNAT, both directions, ns per packet (median) and instructions per packet"
for sessions in 1000 100000 1000000; do
    "$EXAMPLES/core_bench" --sessions "$sessions"
done
for sessions in 1000 100000 1000000; do
    tests/callgrind.sh "$EXAMPLES/core_bench" "$sessions"
done

echo
echo "== packet core compared with the first release: a million sessions, alternating, ns per packet"
older=$(tests/older-release.sh "$TARGET_DIR")
older=$(realpath "$older/../..")
(cd "$older/source" && CARGO_TARGET_DIR=$older/bench $CARGO build --release --locked --quiet -p holdfast-director \
    --example core_bench)
measure() { "$1" --sessions 1000000 | sed 's/.*ns_per_packet=\([0-9.]*\).*/\1/'; }
pairs=$(for _ in 1 2 3 4 5; do
    echo "$(measure "$older/bench/release/examples/core_bench") $(measure "$EXAMPLES/core_bench")"
done | awk '{ printf "first_release=%s this=%s ratio=%.2f\n", $1, $2, $2 / $1 }')
echo "$pairs"
echo "median $(sed 's/.* //' <<<"$pairs" | sort | sed -n 3p)"

echo
echo "== fast lane: ns per packet in the XDP program, excluding the time to generate the packet (medians of 5)"
if [ -n "$SUDO" ]; then
    export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$SUDO --preserve-env"
fi
$CARGO test --release --locked --quiet -p holdfast-director --lib ns_per_packet -- --ignored --nocapture |
    grep ns_per_packet

echo
echo "== new sessions: with and without registration with their witnesses, ns per session (medians of one run)"
"$EXAMPLES/new_session_bench"

echo
echo "== cost per packet: Holdfast, a bare AF_XDP forwarder and the kernel's NAT, alternating, medians of 5"
$SUDO "$EXAMPLES/lab_rate"

echo
echo "== replication: session changes per second through three replicas in one process"
"$EXAMPLES/replicate_bench"

echo
echo "== takeover: through a new director, four daemons in the lab, compared with a bare forwarder"
$SUDO "$EXAMPLES/takeover"
