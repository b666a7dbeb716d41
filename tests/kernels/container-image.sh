#!/usr/bin/env bash
# Builds a container image from the programs in the Debian packages.
#
#   container-image.sh PACKAGES holdfastd|holdfast-kubernetes ARCHIVE.tar
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for package in "$1"/holdfast{,-director,-proxy,-kubernetes}_*.deb; do dpkg-deb --extract "$package" "$work"; done
mv "$work"/usr/bin/* "$work/usr/sbin"
env -u HOLDFAST_KUBERNETES_BIN "$(dirname "$0")/../../deploy/image.sh" "$work/usr/sbin/$2" "$3"
