#!/usr/bin/env bash
# The benchmarks (release build). Figures are medians or ratios measured in the same run: machines
# differ and are noisy, so an absolute figure alone says little.
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO=${CARGO:-cargo}
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
EXAMPLES=$TARGET_DIR/release/examples

rocksdb=$(CARGO=$CARGO deploy/rocksdb.sh "$TARGET_DIR")
eval "$rocksdb"
$CARGO build --release --locked --quiet --workspace --exclude holdfast-simulation --examples --bins

echo "== beside others: the same traffic through Holdfast, the kernel's NAT and two proxies, by turns, medians of 5"
$SUDO env HOLDFAST_BIN_DIR="${HOLDFAST_BIN_DIR:-$TARGET_DIR/release}" "$EXAMPLES/peers"

echo
echo "== packet core: FullNAT, both directions, ns a packet (median) and instructions a packet"
for sessions in 1000 100000 1000000; do
    "$EXAMPLES/core_bench" --sessions "$sessions"
done
for sessions in 1000 100000 1000000; do
    tests/callgrind.sh "$EXAMPLES/core_bench" "$sessions"
done

echo
echo "== packet core beside the first release: a million sessions, by turns, ns a packet"
older=$(tests/older-release.sh "$TARGET_DIR")
older=$(realpath "$older/../..")
(cd "$older/source" && CARGO_TARGET_DIR=$older/bench $CARGO build --release --locked --quiet -p holdfast-director \
    --example core_bench)
turn() { "$1" --sessions 1000000 | sed 's/.*ns_per_packet=\([0-9.]*\).*/\1/'; }
pairs=$(for _ in 1 2 3 4 5; do
    echo "$(turn "$older/bench/release/examples/core_bench") $(turn "$EXAMPLES/core_bench")"
done | awk '{ printf "first_release=%s this=%s ratio=%.2f\n", $1, $2, $2 / $1 }')
echo "$pairs"
echo "median $(sed 's/.* //' <<<"$pairs" | sort | sed -n 3p)"

echo
echo "== fast lane: ns a packet of the XDP program, without the time to make it (medians of 5)"
if [ -n "$SUDO" ]; then
    export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$SUDO --preserve-env"
fi
$CARGO test --release --locked --quiet -p holdfast-director --lib ns_per_packet -- --ignored --nocapture |
    grep ns_per_packet

echo
echo "== new sessions: told to their homes against not told, ns a session (medians of one run)"
"$EXAMPLES/new_session_bench"

echo
echo "== cost of a packet: Holdfast, a bare AF_XDP forwarder and the kernel's NAT, by turns, medians of 5"
$SUDO "$EXAMPLES/lab_rate"

echo
echo "== replication: session changes a second through three replicas in one process"
"$EXAMPLES/replicate_bench"

echo
echo "== takeover: through a new director, four daemons in the lab, against a bare forwarder"
$SUDO "$EXAMPLES/takeover"
