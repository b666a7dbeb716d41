#!/usr/bin/env bash
# Installs a director without packages, from the archive.
set -euo pipefail
cd /test
apt-get install -qq bird2
mkdir -p target/release
for package in packages/holdfast{,-director,-proxy}_*.deb; do
    dpkg-deb --fsys-tarfile "$package" |
        tar -x -C target/release --transform 's|.*/||' --wildcards './usr/*bin/holdfast*'
done
deploy/install.sh
# A unit from an earlier installation may name BIRD's group itself.
rm -r /etc/systemd/system/holdfastd.service.d
sed -i 's/^Type=notify/&\nSupplementaryGroups=bird/' /etc/systemd/system/holdfastd.service
systemctl daemon-reload
