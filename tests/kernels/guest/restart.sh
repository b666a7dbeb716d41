#!/usr/bin/env bash
# Restarts holdfastd during a slow download, which must finish with the correct checksum.
set -euo pipefail
ip netns exec hf-peer python3 "$HERE/client.py" fetch http://203.0.113.10/slow/12 >/run/slow 2>&1 &
download=$!
sleep 4
systemctl restart holdfastd
wait "$download" && code=0 || code=$?
[ "$code" != 0 ] || echo "note: a download across a restart of holdfastd paused for $(sed 's/.*longest pause //' /run/slow)"
cat /run/slow
exit "$code"
