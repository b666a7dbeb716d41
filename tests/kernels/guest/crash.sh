#!/usr/bin/env bash
# Kills holdfastd during a slow download whose session exists only in the daemon's memory. systemd keeps that
# memory for the next daemon.
set -euo pipefail
ip netns exec hf-peer python3 "$HERE/client.py" fetch http://203.0.113.10:81/slow/12 >/run/private 2>&1 &
download=$!
sleep 4
kill -9 "$(systemctl show --property MainPID --value holdfastd)"
wait "$download" && code=0 || code=$?
[ "$code" != 0 ] || echo "note: a download across a crash of holdfastd paused for $(sed 's/.*longest pause //' /run/private)"
cat /run/private
exit "$code"
