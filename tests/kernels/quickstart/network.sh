# shellcheck shell=bash
# Builds the network around the guests: a bridge with a router, a client and two web servers, in namespaces.

inside() { ip netns exec "$net-$1" "${@:2}"; }

# Starts a program in a namespace. The run's cleanup ends it.
serve() { # NAMESPACE COMMAND...
    ip netns exec "$net-$1" "${@:2}" >>"$logs/$1.log" 2>&1 </dev/null &
}

add_namespace() {
    ip netns add "$net-$1"
    namespaces+=("$net-$1")
    ip -n "$net-$1" link set lo up
}

# Adds a machine to the bridge if its addresses are in the LAN, and otherwise to a link of its own to the router.
add_machine() { # NAME ADDRESS...
    local name=$1 gateway=${2%.*}.1 address
    add_namespace "$name"
    ip -n "$net-router" link add "$name" up type veth peer name eth0 netns "$net-$name"
    if [ "$gateway" = 192.0.2.1 ]; then
        ip -n "$net-router" link set "$name" master lan
    else
        ip -n "$net-router" address add "$gateway/24" dev "$name"
    fi
    for address in "${@:2}"; do ip -n "$net-$name" address add "$address/24" dev eth0; done
    ip -n "$net-$name" link set eth0 up
    ip -n "$net-$name" route add default via "$gateway"
}

build_network() { # CLIENT BACKEND...
    add_namespace router
    ip -n "$net-router" link add lan address 52:54:00:00:00:01 up type bridge
    ip -n "$net-router" address add 192.0.2.1/24 dev lan
    add_machine client "$1"
    add_machine servers "${@:2}"
    # A small receive buffer keeps most of a slow download at the server.
    inside client sysctl -qw net.ipv4.tcp_rmem='4096 32768 32768'

    mkdir "$work/www"
    echo ok >"$work/www/index.html"
    head -c 8M /dev/urandom >"$work/www/large"
    cat >"$work/nginx.conf" <<END
daemon off; master_process off; user root; pid $work/nginx.pid; events {}
http { access_log off; send_timeout 1h; server { listen 80; root $work/www; } }
END
    serve servers nginx -e stderr -c "$work/nginx.conf"
}

# Starts FRR without a configuration. It has its own /run and /etc/frr, so it cannot affect this machine's FRR.
start_frr() {
    # shellcheck disable=SC2016 # the inner shell expands these
    serve router unshare --mount --propagation private sh -ec '
        for folder in /run /etc/frr /var/tmp; do mount -t tmpfs tmpfs $folder; done
        install -d -o frr -g frr /run/frr
        touch /etc/frr/vtysh.conf
        for daemon in zebra bfdd bgpd; do
            /usr/lib/frr/$daemon -P 0 -f /dev/null --log stdout &
            until [ -S /run/frr/$daemon.vty ]; do sleep 0.1; done
        done
        wait'
    frr=$!
    eventually 60 test -S "/proc/$frr/root/run/frr/bgpd.vty"
}

on_router() { nsenter --target "$frr" --mount --net --wd="$work" bash -c "$1"; }

# Adapts the router to the emulation, once it has loaded holdfast.conf.
adapt_frr() {
    local profile
    # BFD uses the slower of the two sides' intervals, so the router alone can allow for the emulation's pauses.
    profile=$(awk '$1 == "profile" { print $2; exit }' "$work/holdfast.conf")
    on_router "vtysh -c configure -c bfd -c 'profile $profile' -c 'receive-interval 2000' -c 'transmit-interval 2000'"
    # Packets from a socket on this machine carry that socket's hash, which a real router would not see.
    inside router sysctl -qw net.ipv4.fib_multipath_hash_policy=3 net.ipv4.fib_multipath_hash_fields=0x37
}
