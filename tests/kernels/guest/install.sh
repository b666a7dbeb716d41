#!/usr/bin/env bash
# Installs the director's packages and BIRD, as described in docs/install.md.
set -euo pipefail
cd /test/packages
apt-get install -qq ./holdfast_*.deb ./holdfast-director_*.deb bird2
install -D -m 644 -t /etc/systemd/system/holdfastd.service.d /usr/share/holdfast/systemd/bird.conf
systemctl daemon-reload
