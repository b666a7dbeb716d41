#!/usr/bin/env bash
# Creates a cluster of one director, as described in docs/how-to/install.md, and waits until it serves.
set -euo pipefail

case $(cat /proc/cmdline) in
    *layout=trunk*) echo 'extra-interfaces = ["data11", "data12"]' ;;
    *layout=native*) echo 'xdp-mode = "native"' ;;
esac | cat - "$HERE/node.toml" >/etc/holdfast/node.toml
holdfast config check /etc/holdfast/node.toml
systemctl enable --quiet bird holdfast-rules holdfastd
systemctl restart bird holdfastd
holdfast cluster init
holdfast apply -f "$HERE/cluster.toml"

for _ in $(seq 60); do
    if holdfast status --check >/dev/null 2>&1 && [ "$(holdfast status | grep -c ' healthy')" = 2 ]; then
        holdfast status
        holdfast status | sed -n 's/^hook */note: /p'
        exit 0
    fi
    sleep 2
done
holdfast status
problem=$(holdfast status | sed -n 's/^problem: //p' | head -n 1)
echo "the director is not serving after two minutes: ${problem:-the backends are not healthy}"
exit 1
