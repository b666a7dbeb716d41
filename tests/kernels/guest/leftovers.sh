#!/usr/bin/env bash
# Fails if Holdfast has left processes or kernel state behind. With the argument `all`, files count too.
set -uo pipefail
found=$(
    pgrep -l '^holdfast'
    { ip -4 rule; ip -6 rule; ip route show table all; } | grep -E '(lookup|table) 424[23]'
    ip -o link | grep -E 'xdp|POINTOPOINT|: hf-'
    tc qdisc | grep clsact
    ip neighbour show nud permanent
    ip -o address show lo | grep 'scope global'
    find /sys/fs/bpf /run -maxdepth 1 -name 'holdfast*'
    # dpkg's and apt's logs mention the packages, but no file is named after them.
    [ "$1" != all ] || find /etc /var /usr/bin /usr/sbin /usr/local /usr/share /usr/lib/systemd /usr/lib/sysusers.d \
        -path '*holdfast*' | head -n 20
)
[ -z "$found" ] || { echo "left behind: $(paste -sd ' ' <<<"$found")"; exit 1; }
