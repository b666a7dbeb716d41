#!/usr/bin/env bash
# Sets up a proxy as described in docs/how-to/sites.md, and sends a request through it.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

holdfast proxy add p1 2>&1 | grep -om 1 'hf[a-z]1-[A-Za-z0-9_-]*' >/run/token
holdfast-proxy enrol --address 192.0.2.11 --token-file - </run/token
systemctl enable --now holdfast-proxy
holdfast listener add site --vip 203.0.113.10 --port 8000 --protocol http --group servers
eventually 90 request
[ "$(ps -o user:20= -p "$(main_pid holdfast-proxy)")" = holdfast-proxy ] || fail "the proxy runs as another user"
