#!/usr/bin/env bash
# Packs the Debian packages, deploy/ and the guest's test scripts into the file that becomes the guest's second disk.
#
#   payload.sh PACKAGES FILE
#
# The folder `packages` has the packages as they are. The folder `upgrade` has them with a higher version.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/packages" "$work/upgrade"
for package in "$1"/holdfast{,-director,-proxy,-backend}_*.deb; do
    cp "$package" "$work/packages"
    version=$(dpkg-deb --field "$package" Version)
    dpkg-deb --raw-extract "$package" "$work/tree"
    sed -i "s/$version/&+upgrade/" "$work/tree/DEBIAN/control"
    # On an emulated processor, gzip is slow, and so are apt's checksums of an uncompressed package.
    dpkg-deb --root-owner-group -Zzstd -z1 --build "$work/tree" "$work/upgrade" >/dev/null
    rm -rf "$work/tree"
done
mkdir "$work/kernels"
cp -r "$root/deploy" "$work"
cp -r "$root/tests/kernels/guest" "$work/kernels"
chmod 755 "$work"
mkfs.ext4 -q -O ^has_journal -d "$work" "$2" "$(($(du -sm "$work" | cut -f1) + 200))M" >/dev/null
