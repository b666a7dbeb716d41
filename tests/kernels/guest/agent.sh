#!/usr/bin/env bash
# Sets up the backend agent as described in docs/how-to/backends.md, on an interface of its own.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

ip link add back0 up type dummy
cat >/run/facts.json <<'END'
{ "revision": 1, "lips": ["198.51.100.0/28"], "directors": ["192.0.2.12"],
  "vips": [{ "address": "203.0.113.99", "protocol": "tcp", "port": 80, "mode": "dsr-tunnel" }] }
END
printf 'facts = "/run/facts.json"\ninterfaces = ["back0"]\n' >/etc/holdfast/backend.toml
systemctl enable --now holdfast-backend
eventually 20 sh -c 'ip address show lo | grep 203.0.113.99'
