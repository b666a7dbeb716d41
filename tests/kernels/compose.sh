#!/usr/bin/env bash
# Runs the compose file under Docker in two guests, first on a LAN and then with BGP. Only the file .env is written.
#
#   compose.sh PACKAGES IMAGE LOGS
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
packages=$1 image=$2 logs=$3
here=$(cd "$(dirname "$0")" && pwd)
export PATH=$PATH:/usr/sbin:/sbin
. "$here/quickstart/guests.sh"
. "$here/quickstart/network.sh"
. "$here/quickstart/steps.sh"
. "$here/quickstart/download.sh"
guests='lb1 lb2' client=198.18.0.7 payload=$work/payload.img
holdfast='docker exec holdfast holdfast'
status_command="$holdfast status; docker logs --tail 25 holdfast; docker logs --tail 9 holdfast-proxy"

compose() { on "$1" "cd /test/compose && $2"; }
settled() { on "$1" "timeout 300 sh -c 'until $holdfast status --check >/dev/null 2>&1; do sleep 3; done'"; }
serves() { inside client curl --silent --show-error --fail --noproxy '*' --max-time 10 "http://$vip:$1/"; }

start() { # LIP-POOL
    compose "$guests" 'docker-compose up -d'
    on "$guests" "timeout 300 sh -c 'until $holdfast proxy list | grep -q lb2 && $holdfast proxy list | grep -q lb1; do sleep 3; done'"
    on lb1 "$holdfast site add tcp --protocol tcp --address $vip:80 --lip-pool $1 --servers 192.0.2.21:80"
    on lb1 "$holdfast site add web --protocol http --address $vip:81 --servers 192.0.2.21:80"
}

survives_kill() { # PORT
    eventually 180 serves 80
    eventually 180 serves 81
    settled lb1
    start_download "$1"
    local victim
    victim=$(carrier "$1")
    on "$victim" 'docker kill holdfast'
    finish_download "a killed container ($mode)"
    on "$victim" 'docker start holdfast'
    settled "$victim"
}

step boot
mkdir -p "$work"/disk/{packages,kernels}
cp -r "$here/guest" "$work/disk/kernels"
cp -r "$here/../../deploy/compose" "$work/disk"
"$here/container-image.sh" "$packages" holdfastd "$work/disk/holdfast.tar"
sed -e 's/,192.0.2.13//' -e "s/^HOLDFAST_SECRET=/&$(openssl rand -hex 32)/" "$work/disk/compose/example.env" >"$work/disk/compose/.env"
mkfs.ext4 -q -O ^has_journal -d "$work/disk" "$payload" 500M >/dev/null
"$here/minimal-initrd.sh" "$image" "$work/initrd.img"
build_network $client 192.0.2.21
inside router sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,lan}.send_redirects=0
start_frr
for guest in $guests; do power_on "$guest"; done
for guest in $guests; do await "$guest"; done
on "$guests" 'systemctl stop firewalld; systemctl start docker && docker load --input /test/holdfast.tar'
compose "$guests" "if docker --version | grep 'version 20'; then sed -i 's/^#CAP_/CAP_/' .env; fi"

step LAN
mode=lan vip=192.0.2.100
start 192.0.2.104/30
survives_kill 40001
compose "$guests" 'docker-compose stop && docker-compose run --rm director --purge /var/lib/holdfast && docker-compose down --volumes'
on "$guests" '! { ip rule; ip route show table all; ip link; tc qdisc; } | grep -E "424[23]|: hf|clsact"'

step BGP
mode=bgp vip=203.0.113.10
compose "$guests" "sed -i -E 's/^#(COMPOSE_FILE|HOLDFAST_LOCAL_AS|HOLDFAST_ROUTERS)/\1/' .env"
start 198.51.100.0/29
on lb1 "$holdfast router-config frr | base64"
output_of lb1 | grep -E '^[A-Za-z0-9+/]+=*$' | base64 -d >"$work/holdfast.conf"
on_router 'vtysh -f holdfast.conf'
adapt_frr
eventually 180 has_paths 2
survives_kill 40002
echo "result pass" >&3
