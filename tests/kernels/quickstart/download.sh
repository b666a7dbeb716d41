# shellcheck shell=bash
# A slow download from $vip, and the guest that carries it.

# Starts a download from a port of the client. It is read slowly until `finish_download`.
start_download() { # PORT
    rm -f "$work/hurry"
    : >"$work/got"
    inside client curl --silent --show-error --noproxy '*' --local-port "$1" "http://$vip/large" 2>"$work/curl" | {
        until [ -e "$work/hurry" ]; do dd bs=8k count=1 status=none; sleep 1; done
        cat
    } >>"$work/got" &
    download=$!
    eventually 60 has_read 50000
}
has_read() { [ "$(stat -c %s "$work/got")" -ge "$1" ]; }
has_ended() { ! kill -0 "$download"; }

finish_download() { # EVENT
    ! has_read 7000000 || fail "the download was almost complete before the end of $1"
    touch "$work/hurry"
    eventually 240 has_ended
    cmp -s "$work/got" "$work/www/large" || fail "a download did not survive $1: $(cat "$work/curl")"
    echo "    note: a download survived $1" >&3
}

# Prints the guest to which the network sends the packets from a port of the client.
carrier() { # PORT
    local hop guest
    if [ "$mode" = lan ]; then
        hop=$(inside client ip neighbour show "$vip"; inside router ip neighbour show "$vip")
    else
        hop=$(inside router ip route get "$vip" from "$client" iif client ipproto tcp sport "$1" dport 80)
    fi
    for guest in $guests; do
        case $hop in *"$(mac_of "$guest")"* | *"via $(address_of "$guest") "*) echo "$guest" ;; esac
    done
}
has_paths() { [ "$(inside router ip route show "$vip" | grep -c 'via ')" = "$1" ]; }
