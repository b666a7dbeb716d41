#!/bin/sh
# Fails if a release could not open this machine's data. The daemon records the oldest release that can.
#
# Usage: check-downgrade.sh VERSION
#        check-downgrade.sh --apt     reads the paths of the packages that apt will install from standard input
set -eu
root=${DPKG_ROOT:-}
if [ "$1" = --apt ]; then
    while read -r package; do
        [ "$(dpkg-deb --field "$package" Package)" != holdfast-director ] || "$0" "$(dpkg-deb --field "$package" Version)"
    done
    exit 0
fi
release=${1%%-*}
data=$(sed -n "s/^[[:space:]]*data-dir[[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" "$root/etc/holdfast/node.toml" 2>/dev/null || true)
for directory in "$root${data:-/var/lib/holdfast}" "$root/var/lib/private/holdfast-tie-breaker"; do
    oldest=$(cat "$directory/oldest-release" 2>/dev/null) || continue
    printf '%s\n' "$oldest" "$release" | sort -C -V && continue
    cat >&2 <<END
error: Holdfast $release could not start, because the data in $directory needs $oldest or later.
To go back, run \`holdfast cluster backup', stop all directors, and move their data directories away. Then install $release,
restore the backup on one director, and join the others again. See "Downgrade" in docs/how-to/maintenance.md.
END
    exit 1
done
