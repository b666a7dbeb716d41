# shellcheck shell=bash
# Functions of the steps that test the packages.

fail() { echo "$*"; exit 1; }
main_pid() { systemctl show --property MainPID --value "$1"; }
program_of() { readlink "/proc/$(main_pid "$1")/exe"; }

eventually() { # SECONDS COMMAND...
    local end=$((SECONDS + $1))
    until "${@:2}" >/run/eventually 2>&1; do
        [ "$SECONDS" -lt "$end" ] || { cat /run/eventually; fail "\`${*:2}' still fails after $1 s"; }
        sleep 0.5
    done
}

# Runs a command during a download whose session is never replicated. The download must outlast the command.
during_download() { # DESCRIPTION COMMAND...
    ip netns exec hf-peer python3 "$HERE/client.py" fetch http://203.0.113.10:81/slow/40 >/run/download 2>&1 &
    local download=$!
    eventually 30 has_download
    "${@:2}"
    kill -0 "$download" || fail "the download ended before $1 was complete: $(cat /run/download)"
    wait "$download" || fail "a download did not survive $1: $(cat /run/download)"
    echo "note: a download across $1 paused for $(sed 's/.*longest pause //' /run/download)"
}
has_download() { ip netns exec hf-peer ss -Htn state established dst 203.0.113.10:81 | grep -q .; }

# Sends one request through the proxy.
request() {
    # shellcheck disable=SC2016 # the inner shell expands these
    ip netns exec hf-peer timeout 30 bash -ec 'exec 3<>/dev/tcp/203.0.113.10/8000
        printf "GET /healthz HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n" >&3
        read -r _ status _ <&3; echo "status $status"; [ "$status" = 200 ]'
}
