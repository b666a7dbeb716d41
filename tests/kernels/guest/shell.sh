#!/usr/bin/env bash
# Runs the commands that the host types on the second serial port, which is their terminal. After each command it
# prints a line with the exit code.
export TERM=dumb HOME=/root
exec <>/dev/ttyS1 >&0 2>&0
stty cols 120 rows 50

# An emulated processor on a shared machine pauses for much longer than the guard allows by default. This is the only
# difference from a real machine. It takes effect when the daemon starts, so the quick start's commands need no change.
mkdir -p /run/systemd/system/holdfastd.service.d
cat >/run/systemd/system/holdfastd.service.d/emulation.conf <<'END'
[Service]
ExecStartPre=+/bin/sed -i -e '/^guard-timeout/d' -e '/^kind =/a guard-timeout = "5s"' /etc/holdfast/node.toml
END

cd /test/packages || exit 1
echo "== exit 0"
while read -r command; do
    bash -c "$command"
    printf '\n== exit %s\n' $?
done
