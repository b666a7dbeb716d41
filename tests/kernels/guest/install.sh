#!/usr/bin/env bash
# Installs the director's packages and BIRD, as described in docs/how-to/install.md.
set -euo pipefail
# apt and the gzip packages would prolong this step. The other runs use them.
dpkg --install /srv/mirror/bird2_*.deb /test/upgrade/holdfast{,-director}_*.deb
install -D -m 644 -t /etc/systemd/system/holdfastd.service.d /usr/share/holdfast/systemd/bird.conf
systemctl daemon-reload
