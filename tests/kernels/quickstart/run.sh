#!/usr/bin/env bash
# Follows one section of docs/tutorials/quickstart.md literally, with a guest for each director. Then a download must survive an
# upgrade of the packages and a power-off, and purging the packages must leave nothing behind.
#
#   run.sh lan|frr|shared IMAGE PAYLOAD LOGS     leaves test.log and each guest's terminal and journal in LOGS
#
# The guests run in real time, on emulated processors that may pause for seconds. The directors keep their defaults, but
# the test raises the BFD intervals on the router, and it does not measure stalls. It needs an otherwise idle machine:
# when other work starves the guests, their directors lose contact with each other.
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
mode=$1 image=$2 payload=$3 logs=$4
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../..
export PATH=$PATH:/usr/sbin:/sbin
. "$here/page.sh"
. "$here/guests.sh"
. "$here/network.sh"
. "$here/steps.sh"
. "$here/download.sh"
. "$here/shared.sh"

is_shared=
[ "$mode" != shared ] || mode=lan is_shared=1
case $mode in
    lan) section='A TCP service on a plain LAN' guests='lb1 lb2' client=192.0.2.50 ;;
    frr) section='Three directors behind a router' guests='lb1 lb2 lb3' client=198.18.0.7 ;;
esac

settled() { on "$1" 'timeout 180 sh -c "until holdfast status --check >/dev/null 2>&1; do sleep 3; done"'; }
serves() { inside client curl --silent --show-error --fail --noproxy '*' --max-time 5 "http://$vip/"; }

# Runs the page's commands in order. The installations run first and at the same time, which saves minutes.
follow_page() {
    local machine command next=
    commands "$section" >"$work/commands"
    for machine in $guests router; do
        [ "$(grep -c "^$machine " "$work/commands")" -le 3 ] || fail "$machine needs more than three commands"
    done
    for machine in $guests; do
        command=$(grep -m 1 "^$machine " "$work/commands")
        type_at "$machine" "${command#* }"
    done
    for machine in $guests; do await "$machine" || fail "the first command failed on $machine"; done
    on "$guests" '! systemctl is-active holdfastd holdfast-rules && ! systemctl is-enabled holdfastd holdfast-rules'
    [ "$mode" != lan ] || on "$guests" '! command -v bird'

    while read -r machine command <&4; do
        step "$machine: $command"
        if [ "$machine" = router ]; then
            on_router "$command" || fail "\`$command' failed on the router"
            continue
        fi
        # The reader pastes the command that the previous director printed. It must be the page's.
        if [[ $command == *' --join - '* ]]; then
            [ "$next" = "$command" ] || fail "the page has \`$command', but setup printed \`$next'"
        fi
        on "$machine" "$command"
        case $command in
            'holdfast setup '*)
                next=$(output_of "$machine" | grep -o 'holdfast setup --join .*' | tail -n 1)
                output_of "$machine" | sed -n 's/^ *hfj1-/hfj1-/p' | tail -n 1 >"$work/token"
                [ -z "$is_shared" ] || open_firewall "$machine"
                ;;
            *' > '*) # The reader copies this file to the router.
                on "$machine" "base64 ${command##* > }"
                output_of "$machine" | grep -E '^[A-Za-z0-9+/]+=*$' | base64 -d >"$work/${command##* > }"
                ;;
        esac
    done 4< <(awk '$1 == "router" || seen[$1]++' "$work/commands")
}

step boot
"$here/../minimal-initrd.sh" "$image" "$work/initrd.img"
blocks "$section" toml >"$work/cluster.toml"
vip=$(sed -n 's/^vip = "\([0-9.]*\)".*/\1/p' "$work/cluster.toml")
mapfile -t backends < <(grep -o 'address = "[0-9.]*' "$work/cluster.toml" | cut -d'"' -f2)
build_network "$client" "${backends[@]}"
[ "$mode" = lan ] || start_frr
for guest in $guests; do power_on "$guest"; done
for guest in $guests; do await "$guest"; done
on lb1 "echo $(base64 -w 0 "$work/cluster.toml") | base64 -d >cluster.toml"

[ -z "$is_shared" ] || start_containers

step "install the packages"
follow_page
[ "$mode" = lan ] || adapt_frr

step "wait for the first response"
eventually 180 serves
echo "    note: serving after $SECONDS s" >&3
settled lb1
[ "$mode" = lan ] || eventually 120 has_paths 3

[ -z "$is_shared" ] || reload_neighbours

step upgrade
start_download 40001
on lb1 "holdfast explain $client:40001 $vip:80 | grep 'went to web/web[12]'"
for guest in $guests; do
    on "$guest" 'apt install /test/upgrade/holdfast_*.deb /test/upgrade/holdfast-director_*.deb'
    # shellcheck disable=SC2016 # the guest expands this
    on "$guest" '[ "$(readlink /proc/$(systemctl show -P MainPID holdfastd)/exe)" = /usr/sbin/holdfastd ] && sync'
    settled "$guest"
done
finish_download "the upgrade of every director"

step power-off
start_download 40002
victim=$(carrier 40002)
[ -n "$victim" ] || fail "no director carries the download"
power_off "$victim"
finish_download "the power-off of $victim"
eventually 60 serves

step "boot $victim again"
power_on "$victim"
await "$victim"
settled "$victim"

step purge
on "$guests" 'apt purge holdfast holdfast-director'
on "$guests" '/test/kernels/guest/leftovers.sh all'
echo "result pass" >&3
