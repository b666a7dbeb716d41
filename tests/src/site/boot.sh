#!/usr/bin/env bash
# Turns a private mount namespace into a freshly installed machine, and keeps it until standard input closes.
# Usage: boot.sh BIN_DIR SITE_DIR HOST_NAME
set -euo pipefail
bin=$1 site=$2

echo "$3" >/proc/sys/kernel/hostname
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/etc/{upper,work} /run/systemd/system /run/bin
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work /etc
# The programs may be below a directory that is replaced next.
mount --bind "$bin" /run/bin
cp /lib/systemd/system/bird.service /run
for directory in /var /usr/local /lib/systemd/system /etc/systemd /etc/frr; do
    mount -t tmpfs -o mode=755 tmpfs "$directory"
done
mv /run/bird.service /lib/systemd/system
mkdir -p /var/{lib,log,tmp} /usr/local/{bin,sbin}
chmod 1777 /var/tmp
ln -s /run /var/run
rm -rf /etc/holdfast /etc/bird/bird.conf*
install -o bird -g bird -m 640 /usr/share/bird2/bird.conf /etc/bird

for program in holdfast holdfastd holdfast-guard holdfast-proxy; do
    touch "/usr/local/bin/$program"
    mount --bind -o ro "/run/bin/$program" "/usr/local/bin/$program"
done
install "$site/systemctl" /usr/local/bin/systemctl
ln -s systemctl /usr/local/bin/journalctl
mount -t tmpfs tmpfs /dev/shm

echo booted
exec cat >/dev/null
