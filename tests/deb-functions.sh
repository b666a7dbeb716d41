#!/usr/bin/env bash
# Checks the maintainer scripts' decisions to replace a unit and to delete data, in a temporary directory.
# The maintainer scripts run without pipefail.
set -eu
cd "$(dirname "$0")/.."
DPKG_ROOT=$(mktemp -d)
trap 'rm -rf "$DPKG_ROOT"' EXIT
. deploy/debian/functions.sh
fail() { echo "error: $*" >&2; exit 1; }

unit=holdfastd.service source=deploy/systemd/holdfastd.service
mkdir -p "$DPKG_ROOT"/{etc,lib,usr/local/lib}/systemd/system "$DPKG_ROOT"/{usr/local/sbin,proc/1}
sed 's|/usr/local/sbin|/usr/sbin|' "$source" >"$DPKG_ROOT/lib/systemd/system/$unit"

for edit in '/^ProtectHome/d' 's/^Type=.*/&\nCPUAffinity=1/' 's/node.toml/other.toml/'; do
    sed "$edit" "$source" >"$DPKG_ROOT/etc/systemd/system/$unit"
    ! adopt "$unit" 2>/dev/null || fail "a unit with the change $edit was replaced"
done
sed -e 's/^Type=.*/&\nSupplementaryGroups=bird/' -e '/^FileDescriptorStoreMax/d' "$source" >"$DPKG_ROOT/etc/systemd/system/$unit"
adopt "$unit" >/dev/null || fail "the unit of an older release was not replaced"

may_purge holdfastd || fail "a purge would keep data that nothing uses"
for file in {etc,usr/local/lib}/systemd/system/$unit usr/local/sbin/holdfastd; do
    cp "$source" "$DPKG_ROOT/$file"
    ! may_purge holdfastd 2>/dev/null || fail "a purge would delete the data despite /$file"
    rm "$DPKG_ROOT/$file"
done
for program in /opt/holdfastd '/usr/sbin/holdfastd (deleted)'; do
    ln -sfn "$program" "$DPKG_ROOT/proc/1/exe"
    ! may_purge holdfastd 2>/dev/null || fail "a purge would delete the data although $program runs"
done
ln -sfn /usr/bin/dash "$DPKG_ROOT/proc/1/exe"
echo holdfast-backen >"$DPKG_ROOT/proc/1/comm"
may_purge holdfast-backend || fail "the maintainer script counts as a running backend agent"

# An upgrade is refused if the director could not serve afterwards.
. deploy/debian/check-upgrade.sh
state=$DPKG_ROOT/var/lib/holdfast
mkdir -p "$state"
daemon=running obstacles=''
systemctl() { [ $daemon = running ]; }
holdfast() { printf '{\n  "waits_for": [\n    %s\n  ]\n}\n' "$obstacles"; }
accepts() { (check_upgrade) || fail "the upgrade of $1 was refused"; }
refuses() { [[ $( (check_upgrade) 2>&1) == *"$1"* ]] || fail "no refusal of the upgrade names: $1"; }
accepts "a machine without a cluster"
touch "$state/last-cluster.json"
refuses "Stop holdfastd on all directors"
echo '10 by holdfastd 0.5.0' >"$state/format"
refuses "Stop holdfastd on all directors"
daemon=stopped accepts "a stopped director"
echo '10 by holdfastd 0.6.0' >"$state/format"
accepts "a cluster that can switch"
obstacles='"d2 has a hold on the format"'
refuses "another member"
touch "$state/hold-format"
refuses "holdfast cluster release-format"
echo '11 by holdfastd 0.6.0' >"$state/format"
accepts "a cluster whose format is served"
