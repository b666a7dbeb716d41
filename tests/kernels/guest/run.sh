#!/usr/bin/env bash
# Runs the test that the kernel's command line names. The test output goes to the second serial port, and its last line
# begins with `result`. The journal is streamed to the third port, so that it is available after any failure.
set -uo pipefail
cd "$(dirname "$0")" || exit 1
export HERE=$PWD DEBIAN_FRONTEND=noninteractive
journalctl -f -n all -o short-monotonic >/dev/ttyS2 2>&1 &
test=$(sed -n 's/.*holdfast\.test=\([a-z]*\).*/\1/p' /proc/cmdline)
[ "$test" != shell ] || exec ./shell.sh
exec 3>/dev/ttyS1

failed=
step() { # NAME SECONDS: runs NAME.sh; on failure, its last line of output describes the error
    local name=$1 limit=$2 code
    echo "$(cut -d. -f1 /proc/uptime) s: $name" >&3
    timeout "$limit" "./$name.sh" 2>&1 | tee "/run/$name.said" | sed -u 's/^/    /' >&3
    code=${PIPESTATUS[0]}
    case $code in
        0) return 0 ;;
        124) failed="$name: timed out after $limit s" ;;
        *) failed="$name: $(tail -n 1 "/run/$name.said") (exit code $code)" ;;
    esac
    return 1
}

# Multi-buffer packets need a newer kernel than some guests have.
if grep -q 'layout=jumbo' /proc/cmdline && ! printf '6.6\n%s\n' "$(uname -r)" | sort -VC; then
    echo "    note: skipped, this kernel's AF_XDP does not support multi-buffer packets" >&3
    echo "result pass" >&3
    exit 0
fi

if [ "$test" = packages ]; then
    step archive 120 && step network 60 && step servers 60 && step cluster 300 && step migrate 300 &&
        step proxy 200 && step agent 60 && step upgrade 300 && step remove 300
else
    step install 120 && step network 60 && step servers 60 && step cluster 300 && step fetch 200 && step restart 300 &&
        step crash 300 && step bond 300
fi
./logs.sh >&3 2>&1
echo "result ${failed:-pass}" >&3
