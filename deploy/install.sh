#!/usr/bin/env bash
# Installs a director's programs and units from the unpacked `make dist` archive that contains this script.
# It starts no service and does not change the configuration.
set -euo pipefail
[ $# = 0 ] || { echo "usage: [DESTDIR=FOLDER] deploy/install.sh" >&2; exit 2; }
deploy=$(dirname "$0")
bin=$deploy/../target/release
root=${DESTDIR:-}
for program in holdfast holdfastd holdfast-guard; do
    [ -x "$bin/$program" ] || { echo "error: $bin/$program is missing; \`make dist' packs it" >&2; exit 1; }
done
install -D -m 755 -t "$root/usr/local/sbin" "$bin"/{holdfastd,holdfast-guard}
install -D -m 755 -t "$root/usr/local/bin" "$bin/holdfast"
install -D -m 644 -t "$root/etc/systemd/system" "$deploy"/systemd/{holdfastd,holdfast-rules}.service
install -D -m 644 -t "$root/etc/systemd/system/bird.service.d" "$deploy/systemd/bird.service.d/priority.conf"
mkdir -p "$root/etc/holdfast"
echo "installed the programs of $(realpath "$bin") in $root/usr/local"
