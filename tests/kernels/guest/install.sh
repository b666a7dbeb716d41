#!/usr/bin/env bash
# Installs Holdfast as described in docs/install.md.
set -euo pipefail
cd /test
install -m 755 bin/holdfastd bin/holdfast-guard /usr/local/sbin/
install -m 755 bin/holdfast /usr/local/bin/
install -m 644 deploy/systemd/*.service /etc/systemd/system/
install -D -m 644 deploy/systemd/bird.service.d/priority.conf /etc/systemd/system/bird.service.d/priority.conf
install -d /etc/holdfast
systemctl daemon-reload
