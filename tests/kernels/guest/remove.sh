#!/usr/bin/env bash
# Removes the packages, which must keep the cluster's data, installs the director again, and purges everything.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

packages=(holdfast holdfast-director holdfast-proxy holdfast-backend)
apt-get remove -qq "${packages[@]}"
"$HERE/leftovers.sh" running

apt-get install -qq /test/packages/holdfast{,-director}_*.deb
systemctl start holdfastd
eventually 120 ip netns exec hf-peer timeout 10 python3 "$HERE/client.py" fetch http://203.0.113.10/1000

apt-get purge -qq "${packages[@]}"
"$HERE/leftovers.sh" all
