server() {
    cat >/run/conf <<END
server:
    interface: $ADDRESS
    access-control: 10.64.0.0/12 allow
    username: ""
    chroot: ""
    pidfile: ""
    use-syslog: no
    module-config: iterator
    local-zone: . static
    local-data: 'name.test TXT "$NAME"'
END
    unbound -d -c /run/conf
}

query() { dig -r +short +tries=1 +timeout=2 "@$TO" name.test TXT "$@"; }

# A fixed port makes a hash choose the same server.
request() { query -b "0.0.0.0#530$N"; }

verify() { query +tcp | grep -q '"b[12]"'; }
