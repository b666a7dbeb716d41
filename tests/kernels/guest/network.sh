#!/usr/bin/env bash
# Names the card under test `data0` and gives it an address. The other card becomes the router's, in the
# namespace `hf-peer`, where the clients and the backends have addresses of their own.
#
# The kernel's command line can select another layout. With `trunk`, the card under test is bonded with a third card,
# and the router and each backend have a VLAN on that bond. With `jumbo`, the MTU is 9000.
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
    trunk)
        second=$(card 52:54:00:00:00:03)
        ip link set "$second" down
        ip link add bond0 up type bond mode active-backup miimon 100
        ip link set "$tested" master bond0
        ip link set "$second" master bond0
        ip link add link bond0 name data0 type vlan id 10
        ;;
    *) ip link set "$tested" name data0 mtu "$mtu" ;;
esac
ip addr add 192.0.2.11/24 dev data0
ip link set data0 up
ip route add default via 192.0.2.1

ip netns add hf-peer
if [ "$layout" = trunk ]; then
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

[ "$layout" = trunk ] || exit 0
for vlan in 11 12; do
    ip -batch - <<END
link add link bond0 name data$vlan up type vlan id $vlan
addr add 10.1.$vlan.2/24 dev data$vlan
route add 10.0.1.$vlan via 10.1.$vlan.1
END
    ip -n hf-peer -batch - <<END
link add link nic1 name router$vlan up type vlan id $vlan
addr add 10.1.$vlan.1/24 dev router$vlan
route add default via 10.1.$vlan.2 table $vlan
rule add from 10.0.1.$vlan lookup $vlan
END
done
