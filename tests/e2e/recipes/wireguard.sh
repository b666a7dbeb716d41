# Key 0 belongs to both servers.
private() { printf '%032d' "${1}0" | base64; }
public() { private "$1" | wg pubkey; }

# The arguments are the interface's number and its addresses. The input is the rest of its configuration.
tunnel() {
    { printf '[Interface]\nPrivateKey = %s\n' "$(private "$1")" && cat; } >/run/conf
    wireguard-go -f "wg$1" &
    until wg setconf "wg$1" /run/conf; do sleep 0.1; done
    for address in $2; do ip address add "$address/24" dev "wg$1"; done
    ip link set "wg$1" up
}

server() {
    tunnel 0 '10.99.1.1 10.99.2.1' <<END
ListenPort = 51820
[Peer]
PublicKey = $(public 1)
AllowedIPs = 10.99.1.2
[Peer]
PublicKey = $(public 2)
AllowedIPs = 10.99.2.2
END
    dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts "--txt-record=name.test,$NAME"
}

client() {
    tunnel "$N" "10.99.$N.2" <<END
[Peer]
PublicKey = $(public 0)
AllowedIPs = 10.99.$N.1
Endpoint = $TO:51820
END
    wait
}

request() { dig -r +short +tries=1 +timeout=1 -b "10.99.$N.2" "@10.99.$N.1" name.test TXT; }
