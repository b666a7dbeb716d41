#!/usr/bin/env bash
# Boots a guest with the given network card and runs the guest's test.
#
#   boot.sh IMAGE CARD TEST PAYLOAD SECONDS LOGS     leaves console.log, test.log and journal.log in LOGS
#
# IMAGE is a folder created by image.sh. PAYLOAD is a file created by payload.sh and becomes the second disk. CARD is
# a QEMU device model, or `virtio-net-mq` for virtio-net with several queues and offloads. The suffix `+trunk`, `+native` or
# `+jumbo` selects how the guest configures the card (guest/network.sh). TEST is `cards` or `packages` (guest/run.sh).
set -euo pipefail
image=$1 card=${2%%+*} layout=${2#"${2%%+*}"} test=$3 payload=$4 limit=$5 logs=$6

# The test of the packages needs no drivers from udev, and no instructions that are slow to emulate.
initrd=$image/initrd.img cpu=max,la57=off
if [ "$test" = packages ]; then
    initrd=$logs/initrd.img cpu=Nehalem
    "$(dirname "$0")/minimal-initrd.sh" "$image" "$initrd"
fi

qemu=(
    qemu-system-x86_64 -nodefaults -no-user-config -display none -no-reboot
    # The guest's clock counts instructions, so neither slow emulation nor other load on the host
    # affects it. Holdfast can therefore use the same timeouts as on real machines.
    -machine q35,sata=off -accel "tcg,thread=single" -icount "shift=0" -cpu "$cpu" -smp 1 -m 1500
    -kernel "$image/vmlinuz" -initrd "$initrd"
    -append "root=/dev/vda console=ttyS0 mitigations=off panic=-1 systemd.show_status=no systemd.hostname=guest \
        holdfast.layout=${layout#+} holdfast.test=$test"
    -drive "file=$image/root.img,format=raw,if=virtio,snapshot=on"
    -drive "file=$payload,format=raw,if=virtio,snapshot=on"
    -serial "file:$logs/console.log" -serial "file:$logs/test.log" -serial "file:$logs/journal.log"
    -device virtio-rng-pci
)
tested=netdev=tested,mac=52:54:00:00:00:01
peer=virtio-net-pci,netdev=peer,mac=52:54:00:00:00:02

second=()
if [ "$layout" = +trunk ]; then
    second=(-netdev hubport,id=second,hubid=1
        -device "${card/%virtio-net/virtio-net-pci},netdev=second,mac=52:54:00:00:00:03")
fi

if [ "$card" != virtio-net-mq ]; then
    # Both cards are connected to a hub inside QEMU.
    exec timeout --kill-after=5 "$limit" nice -n 19 "${qemu[@]}" \
        -netdev hubport,id=tested,hubid=1 -device "${card/%virtio-net/virtio-net-pci},$tested" \
        -netdev hubport,id=peer,hubid=1 -device "$peer" "${second[@]}"
fi

# QEMU's hub has one queue and no offloads. Both need TAP devices, which are created in an isolated namespace
# that only this guest uses.
netns=hf-kernels-$$
cleanup() { ip netns del "$netns"; }
trap cleanup EXIT
trap 'kill "$child"; exit 143' TERM INT
ip netns add "$netns"
ip -n "$netns" -batch - <<'END'
link add bridge type bridge
link set bridge up
tuntap add tested mode tap multi_queue
tuntap add peer mode tap
link set tested master bridge up
link set peer master bridge up
END
ip netns exec "$netns" timeout --kill-after=5 "$limit" nice -n 19 "${qemu[@]}" \
    -netdev tap,id=tested,ifname=tested,script=no,downscript=no,queues=4 \
    -device "virtio-net-pci,mq=on,vectors=10,$tested" \
    -netdev tap,id=peer,ifname=peer,script=no,downscript=no -device "$peer" &
child=$!
wait "$child"
