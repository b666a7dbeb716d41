#!/usr/bin/env bash
# Runs each fuzz target, or the named targets, under libFuzzer. New and failing inputs are written to target/fuzz/TARGET.
#
# Usage: tests/fuzz.sh SECONDS [TARGET...]
#
# No sanitizer is used. The log and the inputs are kept for the next run.
set -euo pipefail
cd "$(dirname "$0")/.."
[[ ${1:-} =~ ^[1-9][0-9]*$ ]] || { echo "usage: tests/fuzz.sh SECONDS [TARGET...]" >&2; exit 2; }
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")
fuzzer=$target_dir/lab/holdfast-fuzz

# Unlike RUSTFLAGS, this wrapper leaves the compiled dependencies valid. Cargo keeps its output apart from other builds.
RUSTC_WORKSPACE_WRAPPER=$PWD/tests/fuzz/instrument.sh \
    tests/cargo.sh build -p holdfast-fuzz --bin holdfast-fuzz --features holdfast-fuzz/libfuzzer-sys

names=${*:2}
[ -n "$names" ] || names=$("$fuzzer" 2>/dev/null)
status=0
for name in $names; do
    folder=$target_dir/fuzz/$name
    mkdir -p "$folder/corpus"
    if (cd "$folder" && HOLDFAST_FUZZ=$name "$fuzzer" -max_total_time="$1" -max_len=4096 -timeout=120 corpus >log 2>&1); then
        echo "$name: $(grep DONE "$folder/log")"
    else
        tail -n 40 "$folder/log"
        echo "error: the fuzz target $name failed; its input and log are in $folder" >&2
        status=1
    fi
done
exit $status
