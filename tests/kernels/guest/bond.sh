#!/usr/bin/env bash
# Takes the bond's active member down during a download, and then uses each backend's VLAN.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

[ -d /sys/class/net/bond0 ] || exit 0
during_download "the loss of the active member" ip link set "$(cat /sys/class/net/bond0/bonding/active_slave)" down
for backend in b1 b2; do
    holdfast backend drain servers "$backend"
    ip netns exec hf-peer python3 "$HERE/client.py" fetch http://203.0.113.10/1000000
    holdfast backend undrain servers "$backend"
done
