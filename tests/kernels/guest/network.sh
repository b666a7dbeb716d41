#!/usr/bin/env bash
# Names the card under test `data0` and gives it an address. The other card becomes the router's, in the
# namespace `hf-peer`, where the clients and the backends have addresses of their own.
#
# The kernel's command line can select another layout. With `vlan`, both interfaces are VLANs on their cards. With
# `bond`, the card under test is bonded with a third card. With `jumbo`, the MTU is 9000.
set -euo pipefail

card() { # MAC: prints the name of the card with this address
    local path
    path=$(grep -lix "$1" /sys/class/net/*/address | head -n 1)
    basename "$(dirname "$path")"
}

[ ! -d /run/udev ] || udevadm settle
tested=$(card 52:54:00:00:00:01)
peer=$(card 52:54:00:00:00:02)

layout=$(sed -n 's/.*holdfast\.layout=\([a-z]*\).*/\1/p' /proc/cmdline)
mtu=1500
[ "$layout" != jumbo ] || mtu=9000

ip link set "$tested" down
case $layout in
    vlan)
        ip link set "$tested" name nic0 up
        ip link add link nic0 name data0 type vlan id 10
        ;;
    bond)
        second=$(card 52:54:00:00:00:03)
        ip link set "$second" down
        ip link add data0 type bond mode active-backup miimon 100
        ip link set "$tested" master data0
        ip link set "$second" master data0
        ;;
    *) ip link set "$tested" name data0 mtu "$mtu" ;;
esac
ip addr add 192.0.2.11/24 dev data0
ip link set data0 up
ip route add default via 192.0.2.1

ip netns add hf-peer
if [ "$layout" = vlan ]; then
    ip link set "$peer" netns hf-peer name nic1
    ip -n hf-peer link set nic1 up
    ip -n hf-peer link add link nic1 name router0 type vlan id 10
else
    ip link set "$peer" netns hf-peer name router0 mtu "$mtu"
fi
ip -n hf-peer -batch - <<'END'
link set lo up
addr add 192.0.2.1/24 dev router0
link set router0 up
addr add 10.0.1.11/32 dev lo
addr add 10.0.1.12/32 dev lo
addr add 10.0.2.1/32 dev lo
END
ip netns exec hf-peer sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0

# Use half of the queues for receiving, because some drivers need the other half for XDP transmission. virtio_net is
# the exception: it would receive on the spare queues, but would not transmit packets from sockets on them.
# Cards with one queue often do not report their queue count.
queues=$(ethtool -l data0 2>/dev/null | awk '/^Combined:/ && !most { most = $2 } END { print most + 0 }') || true
driver=$(basename "$(readlink /sys/class/net/data0/device/driver)")
[ "$driver" = virtio_net ] || queues=$((queues / 2))
[ "$queues" -lt 1 ] || ethtool -L data0 combined "$queues"
