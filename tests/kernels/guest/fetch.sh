#!/usr/bin/env bash
# Fetches a few megabytes through the VIP, and sends datagrams.
set -euo pipefail
ip netns exec hf-peer python3 "$HERE/client.py" fetch http://203.0.113.10/4000000
ip netns exec hf-peer python3 "$HERE/client.py" echo 203.0.113.10 7
lane=$(holdfast status | grep '^fast lane' || true)
echo "note: $lane"
# The fast lane may be unavailable with some drivers, but all of these kernels must accept the XDP program.
case $lane in *"the kernel rejected"*) exit 1 ;; esac
errors=$(ip netns exec hf-peer nstat -as | grep CsumErrors || true)
[ -z "$errors" ] || { echo "wrong checksums: $errors"; exit 1; }
