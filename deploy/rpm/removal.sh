# shellcheck shell=sh
# Lets a Debian package's prerm run as an RPM scriptlet, whose argument is the number of versions that remain.
[ "$1" != 0 ] || set -- remove
systemd_runs() { [ -d /run/systemd/system ]; }
installed_otherwise() { [ -f "/etc/systemd/system/$1" ] || [ -f "/usr/local/lib/systemd/system/$1" ]; }
control() {
    systemctl "$@" || true
    shift
    echo "$*" | tr -d '*' | xargs systemctl disable || true
}
