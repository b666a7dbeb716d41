#!/usr/bin/env bash
# Prints diagnostics that supplement the journal when a test fails.
show() { printf '\n=== %s\n' "$*"; "$@" 2>&1; }
metrics() {
    python3 -c 'import urllib.request as u; print(u.urlopen("http://127.0.0.1:9600/metrics").read().decode())' |
        grep -v '^#'
}
show holdfast status --groups
show metrics
show top -b -n 1 -o TIME+
show ethtool -i data0
show ethtool -l data0
show ethtool -k data0
show ethtool -S data0
show ip -s link
show ip rule
show ip route show table all
show ip netns exec hf-peer ip route
show birdc show protocols
