#!/usr/bin/env bash
# tests/fuzz.sh starts rustc through this script, which adds libFuzzer's coverage counters to the fuzzed crates.
case "${CARGO_CRATE_NAME:-}" in
    holdfast_director | holdfast_fuzz | holdfast_import | holdfast_node_backends | holdfast_proxy | holdfast_schema | holdfast_state_store)
        set -- "$@" -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}
        ;;
esac
exec "$@"
