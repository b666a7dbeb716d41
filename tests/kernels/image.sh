#!/usr/bin/env bash
# Builds a guest's disk image: Debian 12 with the kernel of one of Debian's suites, cached in a folder.
#
#   image.sh SUITE FOLDER [PACKAGE,...]     leaves FOLDER/root.img, vmlinuz, initrd.img and version
#
# Packages come from the mirror that this machine's own apt uses. Run as root.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
suite=$1 folder=$2 more=${3:+,$3}
base=bookworm

# The cached image is reused until one of its input files changes.
inputs_hash=$(cat "$0" "$here/small-initrd.sh" "$here/guest/start.service" - <<<"$more" | sha256sum | cut -c1-16)
if [ "$(cat "$folder/made-of" 2>/dev/null)" = "$inputs_hash" ]; then
    exit 0
fi

mirror=$(apt-get indextargets --format '$(SITE) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' |
    awk -v base="$base" '$2 == base && $3 == "main" { print $1; exit }')
if [ -z "$mirror" ]; then
    echo "error: this machine's apt has no source for $base (main) to build guests from" >&2
    exit 1
fi
rm -rf "$folder"
mkdir -p "$folder"
work=$(mktemp -d "$folder/making.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

sources=("deb $mirror $base main")
[ "$suite" = "$base" ] || sources+=("deb $mirror $suite main")

# The first hook keeps the initial RAM disk small. It only needs the drivers for the root disk. The second hook
# downloads BIRD's package, and leaves only its dependencies installed.
# shellcheck disable=SC2016 # mmdebstrap's shell expands $1
mmdebstrap --mode=root --variant=minbase --quiet \
    --include=systemd-sysv,udev,dbus,iproute2,bird2,nftables,ethtool,procps,kmod,python3 \
    --include="linux-image-amd64/$suite$more" \
    --aptopt='Acquire::Check-Valid-Until "false"' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/lib/modules/*/kernel/drivers/gpu/*' \
    --dpkgopt='path-exclude=/lib/modules/*/kernel/drivers/media/*' \
    --dpkgopt='path-exclude=/lib/modules/*/kernel/sound/*' \
    --essential-hook="$here/small-initrd.sh \"\$1\"" \
    --customize-hook='mkdir "$1/srv/mirror" && cd "$1/srv/mirror" &&
        APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq download bird2 && chroot "$1" dpkg --purge bird2' \
    "$base" "$work/root" "${sources[@]}"

# The guests have no access to a mirror, so apt finds BIRD in a local repository.
(cd "$work/root/srv/mirror" && dpkg-scanpackages . >Packages 2>/dev/null)
echo 'deb [trusted=yes] file:/srv/mirror ./' >"$work/root/etc/apt/sources.list"
chroot "$work/root" apt-get -qq update

install -m 644 "$here/guest/start.service" "$work/root/etc/systemd/system/"
ln -s ../start.service "$work/root/etc/systemd/system/multi-user.target.wants/start.service"
# Disable logins and apt timers. Logins are not needed, and only the test should use the emulated processor.
ln -sf /dev/null "$work/root/etc/systemd/system/apt-daily.timer"
ln -sf /dev/null "$work/root/etc/systemd/system/apt-daily-upgrade.timer"
ln -sf /dev/null "$work/root/etc/systemd/system/getty.target"
# The kernel's command line sets the host name.
rm -f "$work/root/etc/hostname"
echo '/dev/vda / ext4 rw,noatime 0 0' >"$work/root/etc/fstab"

kernel=$(readlink -f "$work"/root/boot/vmlinuz-*)
basename "$kernel" | sed 's/^vmlinuz-//' >"$folder/version"
mv "$kernel" "$folder/vmlinuz"
mv "$work"/root/boot/initrd.img-* "$folder/initrd.img"

size=$(($(du -sm "$work/root" | cut -f1) + 700))
mkfs.ext4 -q -d "$work/root" "$folder/root.img" "${size}M"
echo "$inputs_hash" >"$folder/made-of"
