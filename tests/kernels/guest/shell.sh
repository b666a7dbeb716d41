#!/usr/bin/env bash
# Runs the commands that the host types on the second serial port, which is their terminal. After each command it
# prints a line with the exit code.
export TERM=dumb HOME=/root
exec <>/dev/ttyS1 >&0 2>&0
stty cols 120 rows 50

cd /test/packages || exit 1
echo "== exit 0"
while read -r command; do
    bash -c "$command"
    printf '\n== exit %s\n' $?
done
