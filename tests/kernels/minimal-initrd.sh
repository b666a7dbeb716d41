#!/usr/bin/env bash
# Writes an initial RAM disk that boots an image with systemd and its journal, but without udev or any other service.
# Such a boot takes a fraction of the time under emulation. The guest's cards must be virtio-net.
#
#   minimal-initrd.sh IMAGE FILE
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cat >"$work/init" <<'END'
#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
mkdir -p /dev /root
mount -t devtmpfs udev /dev
modprobe -a virtio_pci virtio_blk crc32c_generic ext4
mount -t ext4 -o noatime /dev/vda /root
mount -o move /dev /root/dev
chroot /root /bin/sh -ec '
    modprobe -a virtio_net tun
    cd /lib/systemd/system
    rm -rf ../system-generators /var/log/journal /etc/systemd/system/timers.target.wants
    rm -f /etc/systemd/system/multi-user.target.wants/e2scrub_reap.service
    find sysinit.target.wants sockets.target.wants multi-user.target.wants timers.target.wants -type l \
        ! -name systemd-journald.service ! -name systemd-journald.socket ! -name systemd-journald-dev-log.socket -delete
    # systemd-tmpfiles, which was disabled above, would remove these remains of a power-off.
    rm -rf /tmp/systemd-private-* /var/tmp/systemd-private-*
    printf "[Journal]\nReadKMsg=no\n" >/etc/systemd/journald.conf
    # The kernel passes its unknown parameters to this script as variables.
    [ -z "$address" ] || printf "link set eth0 up\naddress add %s dev eth0\nroute add default via %s\n" \
        "$address" "$gateway" | ip -batch -'
exec run-init /root /sbin/init </root/dev/console >/root/dev/console 2>&1
END
chmod 755 "$work/init"
# The kernel unpacks the archives in order, so this script replaces the image's.
{ cat "$1/initrd.img"; echo init | cpio --quiet --create --format newc --directory "$work" | gzip; } >"$2"
