#!/usr/bin/env bash
# Makes a cluster of one director, as docs/install.md says, and waits until it serves.
set -euo pipefail

# What a bond receives comes in on the queues of its parts.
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
why=$(holdfast status | sed -n 's/^problem: //p' | head -n 1)
echo "does not serve after two minutes: ${why:-the backends are not healthy}"
exit 1
