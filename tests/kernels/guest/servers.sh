#!/usr/bin/env bash
# Starts the router's BIRD and two backends behind the other card, and BIRD on the director.
set -euo pipefail

fill() { # TEMPLATE WORD=VALUE...: prints the template without comments and with each @WORD@ replaced
    local file=$1 pair words=(-e '/^#/d')
    shift
    for pair in "$@"; do words+=(-e "s|@${pair%%=*}@|${pair#*=}|g"); done
    sed "${words[@]}" "$file"
}

run_in_peer() { # UNIT COMMAND...: runs in the peer's namespace
    systemd-run --quiet --unit="$1" -p NetworkNamespacePath=/run/netns/hf-peer "${@:2}"
}

fill /test/deploy/bird/router.conf ROUTER_ID=192.0.2.1 AS=65000 DIRECTOR_AS=65100 "BFD_INTERVAL=100 ms" \
    LOG=stderr "NEIGHBORS=protocol bgp d1 from director { neighbor 192.0.2.11 as 65100; }" >/etc/bird/router.conf
fill /test/deploy/bird/director.conf ROUTER_ID=192.0.2.11 INTERFACE=data0 ADDRESS=192.0.2.11 \
    ROUTER=192.0.2.1 AS=65100 ROUTER_AS=65000 "BFD_INTERVAL=100 ms" LOG=syslog >/etc/bird/bird.conf

run_in_peer router-bird bird -f -c /etc/bird/router.conf -s /run/router-bird.ctl -P /run/router-bird.pid
for last in 11 12; do
    run_in_peer "backend$last" python3 "$HERE/backend.py" "10.0.1.$last" 8080
done
