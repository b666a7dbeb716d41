#!/usr/bin/env bash
# Runs a cargo command in the profile `lab`, with a quickly compiled RocksDB. All selections of packages share their
# compiled dependencies. Without -p, it selects all but the controller. The programs are written to target/lab.
#
# Usage: tests/cargo.sh build|test|clippy|doc [CARGO_OPTION...]
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
if [ -z "${ROCKSDB_LIB_DIR:-}" ]; then
    rocksdb=$(deploy/rocksdb.sh "$target" --locate)
    eval "$rocksdb"
fi
if [ ! -e "$ROCKSDB_LIB_DIR/librocksdb.a" ]; then
    # RocksDB compiles on the processors that cargo leaves idle, and holds a lock until it is done. Job control gives the
    # compilers a process group, which the trap ends.
    mkdir -p "$ROCKSDB_LIB_DIR"
    exec {lock}<"$ROCKSDB_LIB_DIR"
    flock "$lock"
    set -m
    nice deploy/rocksdb.sh "$target" </dev/null >/dev/null &
    set +m
    exec {lock}<&-
    trap 'kill -- -$! 2>/dev/null || true' EXIT
fi

select=(--workspace --exclude=holdfast-kubernetes)
[[ " $* " != *" -p"* ]] || select=(-p holdfast-test-features)
export HOLDFAST_RUSTC_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$PWD/tests/rustc.sh
"${CARGO:-cargo}" "$1" --profile lab --locked "${select[@]}" "${@:2}"
wait
