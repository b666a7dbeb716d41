#!/usr/bin/env bash
# Runs a cargo command in the profile `lab`, with a quickly compiled RocksDB. All selections of packages share their
# compiled dependencies. Without -p, it selects the default members. The programs are written to target/lab.
#
# Usage: tests/cargo.sh build|test|clippy|doc [CARGO_OPTION...]
set -euo pipefail
cd "$(dirname "$0")/.."
if [ -z "${ROCKSDB_LIB_DIR:-}" ]; then
    rocksdb=$(deploy/rocksdb.sh "${CARGO_TARGET_DIR:-target}")
    eval "$rocksdb"
fi
select=(--workspace --exclude=holdfast-{simulation,kubernetes})
[[ " $* " != *" -p"* ]] || select=(-p holdfast-test-features)
export HOLDFAST_RUSTC_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$PWD/tests/rustc.sh
exec "${CARGO:-cargo}" "$1" --profile lab --locked "${select[@]}" "${@:2}"
