#!/usr/bin/env bash
# Installs a director's programs and units from an archive of `make dist`, or from a checkout after `make build`.
# It starts nothing, and leaves the configuration alone.
set -euo pipefail
[ $# = 0 ] || { echo "usage: [DESTDIR=FOLDER] deploy/install.sh" >&2; exit 2; }
deploy=$(dirname "$0")
bin=${CARGO_TARGET_DIR:-$deploy/../target}/release
root=${DESTDIR:-}
for program in holdfast holdfastd holdfast-guard; do
    [ -x "$bin/$program" ] || { echo "error: $bin/$program is missing; run \`make build' first" >&2; exit 1; }
done
install -D -m 755 -t "$root/usr/local/sbin" "$bin"/{holdfastd,holdfast-guard}
install -D -m 755 -t "$root/usr/local/bin" "$bin/holdfast"
install -D -m 644 -t "$root/etc/systemd/system" "$deploy"/systemd/{holdfastd,holdfast-rules}.service
install -D -m 644 -t "$root/etc/systemd/system/bird.service.d" "$deploy/systemd/bird.service.d/priority.conf"
mkdir -p "$root/etc/holdfast"
