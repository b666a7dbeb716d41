#!/usr/bin/env bash
# Creates a cluster of one director, as described in docs/install.md, and waits until it serves.
set -euo pipefail

# A bond receives packets on the queues of its member interfaces.
card=data0
[ ! -d /sys/class/net/data0/bonding ] || read -r card _ </sys/class/net/data0/bonding/slaves
queues=$(find "/sys/class/net/$card/queues" -name 'rx-*' | wc -l)
sed "s/@WORKERS@/$queues/" "$HERE/node.toml" >/etc/holdfast/node.toml
holdfast config check /etc/holdfast/node.toml
systemctl enable --quiet bird holdfast-rules holdfastd
systemctl restart bird holdfastd
holdfast cluster init
holdfast apply -f "$HERE/cluster.toml"

for _ in $(seq 60); do
    if holdfast status --check >/dev/null 2>&1 && [ "$(holdfast status | grep -c ' healthy')" = 2 ]; then
        holdfast status
        mode=$(holdfast status | sed -n 's/^warning: XDP runs in SKB mode, which is slower/SKB mode/p')
        echo "note: ${mode:-native XDP}, receive queues: $queues"
        exit 0
    fi
    sleep 2
done
holdfast status
problem=$(holdfast status | sed -n 's/^problem: //p' | head -n 1)
echo "the director is not serving after two minutes: ${problem:-the backends are not healthy}"
exit 1
