#!/usr/bin/env bash
# tests/cargo.sh starts rustc through this script.
#
# The profile `lab` (Cargo.toml) compiles with overflow checks, and each dependency as one codegen unit, which
# duplicates no inline functions. All tests share one variant of each crate. It includes the simulation's switches,
# which are off by default. Most busy crates use optimisation level 2, because at lower levels rustc reuses generic
# functions from unoptimised dependencies.

# Programs that link RocksDB wait while it is compiled in the background.
if [[ "$*" = *"$ROCKSDB_LIB_DIR"* && ( -n "${CARGO_BIN_NAME:-}" || " $* " = *" --test "* ) ]]; then
    flock "$ROCKSDB_LIB_DIR" test -e "$ROCKSDB_LIB_DIR/librocksdb.a" || exit
fi
# Optimising a test program takes longer than running it, but cargo has only one level for a package and its tests.
case "${CARGO_CRATE_NAME:-} $* " in
    *'feature="loom"'* | packet_core\ *) ;;
    # Debug assertions also enable the standard library's pointer checks, which would slow these tests down severely.
    holdfast_state_store*" --test "* | holdfast_simulation*" --test "*) set -- "$@" -C opt-level=0 -C debug-assertions=off ;;
    *" --test "*) set -- "$@" -C opt-level=0 -C debug-assertions=on ;;
    holdfast_director\ *) ;;
    # Less inlining saves about a sixth of the time. Functions with the attribute `inline` keep their threshold.
    *" opt-level=2 "*) set -- "$@" -C llvm-args=-inline-threshold=50 -C llvm-args=-inlinehint-threshold=325 ;;
esac
exec ${HOLDFAST_RUSTC_WRAPPER:+"$HOLDFAST_RUSTC_WRAPPER"} "$@"
