#!/usr/bin/env bash
# Runs a small cluster test on real kernels and emulated network cards, one guest after another, and reports
# whether each guest passed. Run as root.
#
#   KERNELS="SUITE ..." CARDS="CARD ..." LIMIT=SECONDS run.sh BINARIES CACHE
#
# The guests' disks stay in CACHE, and their logs in CACHE/logs. LIMIT is how long a guest may take.
set -uo pipefail
bin=$(realpath "$1") || exit 1
mkdir -p "$2" && cache=$(realpath "$2") || exit 1
cd "$(dirname "$0")" || exit 1

work=$(mktemp -d)
child=
cleanup() {
    [ -z "$child" ] || { kill "$child" && wait "$child"; } 2>/dev/null
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Runs a command in the background and waits for it, so that a signal interrupts it immediately. The child process
# is `timeout`, which forwards the signal to all processes that it started.
run() {
    "$@" &
    child=$!
    wait "$child"
    local code=$?
    child=
    return "$code"
}

./payload.sh "$bin" "$work/payload.tar" || exit 1

failed=0
for kernel in $KERNELS; do
    if ! run timeout 1800 ./image.sh "$kernel" "$cache/$kernel"; then
        echo "FAIL  $kernel: the disk image could not be built"
        failed=1
        continue
    fi
    version=$(cat "$cache/$kernel/version")
    for card in $CARDS; do
        logs=$cache/logs/$version-$card
        rm -rf "$logs" && mkdir -p "$logs"
        SECONDS=0
        run ./boot.sh "$cache/$kernel" "$card" "$work/payload.tar" "$logs" "$LIMIT" >"$logs/qemu.log" 2>&1
        ./verdict.sh "$logs" "$version $card" "$SECONDS" || failed=1
    done
done
exit "$failed"
