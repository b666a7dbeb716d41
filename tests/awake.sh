#!/usr/bin/env bash
# Runs a command while loops at the lowest priority keep the processors of a virtual machine from halting. A busy
# hypervisor resumes halted processors late, which pauses all machines of a lab. Without steal time, no loop runs.
#
# Usage: tests/awake.sh COMMAND...
read -ra times </proc/stat
if [ "${times[8]}" -gt 0 ]; then
    # The loops need a session of their own, because the kernel divides CPU time among sessions first.
    setsid nice chrt --idle 0 sh -c "echo 19 >/proc/self/autogroup
        for _ in \$(seq $(nproc)); do while [ -e /proc/$$ ]; do :; done & done" </dev/null &>/dev/null
fi
exec "$@"
