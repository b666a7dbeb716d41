#!/usr/bin/env bash
# Builds the root file system of the containers, Debian 12 with systemd and sshd, unless FOLDER already has it.
# Packages come from the mirror that this machine's own apt uses. Run as root.
#
# Usage: tests/ansible/root.sh FOLDER
set -euo pipefail
folder=$1
inputs_hash=$(sha256sum <"$0")
[ "$(cat "$folder/made-of" 2>/dev/null)" != "$inputs_hash" ] || exit 0

# shellcheck disable=SC2016 # apt expands these fields
mirror=$(apt-get indextargets --format '$(SITE) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' |
    awk '$2 == "bookworm" && $3 == "main" && !found++ { print $1 }')
rm -rf --one-file-system "$folder"
mkdir -p "$(dirname "$folder")"
mmdebstrap --mode=root --variant=minbase --quiet \
    --include=systemd-sysv,dbus,adduser,iproute2,ethtool,procps,openssh-server,python3,ca-certificates \
    --aptopt='Acquire::Check-Valid-Until "false"' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    bookworm "$folder" "deb ${mirror:?this machine has no apt source for bookworm} bookworm main"

# The containers have no access to a mirror, and systemd-nspawn sets their names.
: >"$folder/etc/apt/sources.list"
: >"$folder/etc/resolv.conf"
rm -f "$folder/etc/hostname"
for unit in apt-daily.timer apt-daily-upgrade.timer console-getty.service; do
    ln -sf /dev/null "$folder/etc/systemd/system/$unit"
done
echo "$inputs_hash" >"$folder/made-of"
