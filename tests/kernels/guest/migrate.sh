#!/usr/bin/env bash
# Installs all packages over an installation in /usr/local. The running director must move to the package's program.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$HERE/functions.sh"

during_download "the move to packages" apt-get install -qq /test/packages/*.deb
[ "$(program_of holdfastd)" = /usr/sbin/holdfastd ] || fail "the daemon runs $(program_of holdfastd)"
[ "$(systemctl is-enabled holdfastd)" = enabled ] || fail "holdfastd is no longer enabled"
for unit in holdfast-proxy holdfast-backend; do
    ! systemctl is-active --quiet "$unit" || fail "the installation started $unit"
    [ "$(systemctl is-enabled "$unit")" = disabled ] || fail "the installation enabled $unit"
done
# The remainder of the procedure in docs/how-to/install.md.
rm -r /usr/local/bin/holdfast /usr/local/sbin/holdfast* /etc/sysusers.d/holdfast-proxy.conf /etc/systemd/system/bird.service.d
eventually 60 holdfast status --check
