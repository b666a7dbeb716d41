#!/usr/bin/env bash
# Tests the Debian packages in PACKAGES on real kernels and emulated network cards, one run after another, and reports
# whether each run passed. Run as root.
#
#   RUNS="RUN ..." KERNELS="SUITE ..." CARDS="CARD ..." LIMIT=SECONDS run.sh PACKAGES CACHE
#
#   cards      a cluster of one director, on each of the KERNELS with each of the CARDS
#   packages   the life cycle of all packages on one machine
#   lan, frr   the quick start, with one guest for each director
#   shared     the run `lan` beside firewalld and Docker
#   kubelet    the Kubernetes controller from its chart and from its unit, with a real node
#   nodes      the chart's directors on two nodes with real kubelets, in containers on this machine's kernel
#   compose    the compose file under the Docker engines of Debian 12 and 13
#
# The guests' disks stay in CACHE, and their logs in CACHE/logs. LIMIT is how long a run may take.
#
# All other runs but `cards` use the kernel of Debian 12. In `cards`, one guest at a time runs a single director. Downloads
# must survive a restart of the daemon, a `kill -9`, and the failure of a bond's active member. The run also fails if
# the kernel rejects the fast lane. Such a guest takes several minutes on a dedicated processor. Its clock advances by
# instruction count, so its timings do not indicate real performance.
#
# A CARD is `virtio-net`, `virtio-net-mq` (several queues, and offloads), or any QEMU model, such as `e1000e`, `vmxnet3`
# or `igb`. The suffix `+trunk` uses three VLANs on a bond of two cards, `+native` selects native XDP, and `+jumbo` sets
# an MTU of 9000.
set -uo pipefail
for name in $RUNS; do
    case $name in
        cards | packages | lan | frr | shared | kubelet | nodes | compose) ;;
        *) echo "error: there is no run \`$name'; RUNS may contain cards, packages, lan, frr, shared, kubelet, nodes and compose" >&2; exit 2 ;;
    esac
done
packages=$(realpath "$1") || exit 1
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

./payload.sh "$packages" "$work/payload.img" || exit 1

WITH_DOCKER=firewalld,docker.io,docker-compose,busybox-static
failed=0
image() { # SUITE [NAME PACKAGE,...]: builds the image if necessary, and sets `version` to its kernel's
    if ! run timeout 1800 ./image.sh "$1" "$cache/${2:-$1}" "${3:-}"; then
        echo "FAIL  $1: the disk image could not be built"
        failed=1
        return 1
    fi
    version=$(cat "$cache/${2:-$1}/version")
}

check() { # NAME COMMAND...: runs the command with the folder for its logs as the last argument, and prints the verdict
    local logs=$cache/logs/$version-$1
    rm -rf "$logs" && mkdir -p "$logs"
    SECONDS=0
    run "${@:2}" "$logs" >"$logs/qemu.log" 2>&1
    ./verdict.sh "$logs" "$version $1" "$SECONDS" || failed=1
}

for name in $RUNS; do
    if [ "$name" = cards ]; then
        for kernel in $KERNELS; do
            image "$kernel" || continue
            for card in $CARDS; do
                check "$card" ./boot.sh "$cache/$kernel" "$card" cards "$work/payload.img" "$LIMIT"
            done
        done
    elif [ "$name" = compose ]; then
        image bookworm shared "$WITH_DOCKER" || continue
        check compose timeout --kill-after=20 "$LIMIT" ./compose.sh "$packages" "$cache/shared"
        image trixie docker docker.io,docker-cli,docker-compose,busybox-static || continue
        check compose timeout --kill-after=20 "$LIMIT" ./compose.sh "$packages" "$cache/docker"
    elif [ "$name" = shared ]; then
        image bookworm shared "$WITH_DOCKER" || continue
        check quickstart-shared timeout --kill-after=20 "$LIMIT" quickstart/run.sh shared "$cache/shared" "$work/payload.img"
    elif ! image bookworm; then
        continue
    elif [ "$name" = packages ]; then
        check packages ./boot.sh "$cache/bookworm" virtio-net packages "$work/payload.img" "$LIMIT"
    elif [ "$name" = kubelet ]; then
        check kubelet timeout --kill-after=20 "$LIMIT" kubelet/run.sh "$packages" "$cache"
    elif [ "$name" = nodes ]; then
        version=$(uname -r)
        check nodes timeout --kill-after=20 "$LIMIT" kubelet/nodes.sh "$packages" "$cache"
    else
        check "quickstart-$name" timeout --kill-after=20 "$LIMIT" \
            quickstart/run.sh "$name" "$cache/bookworm" "$work/payload.img"
    fi
done
exit "$failed"
