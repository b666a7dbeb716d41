#!/usr/bin/env bash
# Upgrades all packages under traffic. Every service must run the new program, and no request may fail.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

units=(holdfastd holdfast-proxy holdfast-backend)
runs_new_program() { [ "$(program_of "$1")" = "/usr/sbin/$1" ]; }

upgrade() {
    apt-get install -qq /test/upgrade/*.deb
    # The old program's file is deleted, which /proc shows.
    for unit in "${units[@]}"; do eventually 20 runs_new_program "$unit"; done
    touch /run/upgraded
}

send_requests() {
    local count=0
    until [ -e /run/upgraded ]; do
        request >/run/request 2>&1 || fail "a request through the proxy failed: $(cat /run/request)"
        count=$((count + 1))
        sleep 0.3
    done
    echo "note: $count requests through the proxy succeeded across the upgrade"
}

ip monitor address dev lo >/run/addresses &
monitor=$!
send_requests >/run/requests &
requests=$!
trap 'touch /run/upgraded; kill "$monitor"' EXIT
during_download "an upgrade of the single director" upgrade
wait "$requests" || fail "$(cat /run/requests)"
cat /run/requests

! grep Deleted /run/addresses || fail "the agent released its VIP during the upgrade"
for unit in "${units[@]}"; do
    [ "$(systemctl show --property NRestarts --value "$unit")" = 0 ] || fail "$unit failed and was restarted"
done
[ "$(journalctl -u holdfast-proxy | grep -c 'Started ')" = 1 ] || fail "the proxy was restarted instead of reloaded"
