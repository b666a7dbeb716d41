#!/usr/bin/env bash
# Installs the programs and units of a director and of a proxy from the unpacked `make dist` archive that contains this
# script. With the argument `proxy`, it installs only the proxy, and with `kubernetes` only the Kubernetes controller. It
# starts no service and does not change the configuration.
#
# Programs go to /usr/local, and units to /etc/systemd/system; DESTDIR sets a prefix. If the group `bird` exists, a
# drop-in gives it to the daemon. Edit that drop-in if BIRD uses another group.
set -euo pipefail
case "$*" in
    '') programs=(holdfast holdfastd holdfast-guard holdfast-proxy) ;;
    proxy | kubernetes) programs=("holdfast-$1") ;;
    *) echo "usage: [DESTDIR=FOLDER] deploy/install.sh [proxy | kubernetes]" >&2; exit 2 ;;
esac
deploy=$(dirname "$0")
bin=$deploy/../target/release
root=${DESTDIR:-}
for program in "${programs[@]}"; do
    [ -x "$bin/$program" ] || { echo "error: $bin/$program is missing; \`make dist' packs it" >&2; exit 1; }
done
if [ $# = 0 ]; then
    install -D -m 755 -t "$root/usr/local/sbin" "$bin"/{holdfastd,holdfast-guard}
    install -D -m 755 -t "$root/usr/local/bin" "$bin/holdfast"
    install -D -m 644 -t "$root/etc/systemd/system" "$deploy"/systemd/{holdfastd,holdfast-rules,holdfast-tie-breaker}.service
    install -D -m 644 -t "$root/etc/systemd/system/bird.service.d" "$deploy/systemd/bird.service.d/priority.conf"
    if grep -qs '^bird:' "$root/etc/group"; then
        install -D -m 644 -t "$root/etc/systemd/system/holdfastd.service.d" "$deploy/systemd/holdfastd.service.d/bird.conf"
    fi
    mkdir -p "$root/etc/holdfast"
fi
if [ "$*" = kubernetes ]; then
    install -D -m 755 -t "$root/usr/local/sbin" "$bin/holdfast-kubernetes"
    install -D -m 644 -t "$root/etc/systemd/system" "$deploy/systemd/holdfast-kubernetes@.service"
    mkdir -p "$root/etc/holdfast-kubernetes"
else
    install -D -m 755 -t "$root/usr/local/sbin" "$bin/holdfast-proxy"
    install -D -m 644 -t "$root/etc/systemd/system" "$deploy/systemd/holdfast-proxy.service"
    install -D -m 644 -t "$root/etc/sysusers.d" "$deploy/sysusers/holdfast-proxy.conf"
fi
echo "installed the programs of $(realpath "$bin") in $root/usr/local"
