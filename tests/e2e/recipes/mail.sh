server() {
    mkdir /run/postfix /run/queue
    cat >/run/postfix/main.cf <<END
compatibility_level = 3.6
myhostname = server-$NAME.test
inet_protocols = ipv4
queue_directory = /run/queue
data_directory = /run/data
maillog_file = /run/log
maillog_file_prefixes = /run
mydestination =
alias_maps =
mynetworks = 10.64.0.0/12
relay_domains = mail.test
relay_transport = discard
default_transport = discard
smtpd_peername_lookup = no
smtpd_upstream_proxy_protocol = haproxy
END
    cat >/run/postfix/master.cf <<END
25 inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
anvil unix - - n - 1 anvil
proxymap unix - - n - - proxymap
bounce unix - - n - 0 bounce
discard unix - - n - - discard
postlog unix-dgram n - n - 1 postlogd
END
    postfix -c /run/postfix check
    /usr/lib/postfix/sbin/master -c /run/postfix -s
}

send() {
    printf 'Subject: test\r\n\r\ntest\r\n' >/run/message
    curl -q -sv --noproxy '*' --max-time 5 --mail-from a@client.test --upload-file /run/message "$@" 2>&1
}

# Almost certainly, one of ten connections goes to each server.
request() {
    send --parallel --parallel-immediate --fail-early --mail-rcpt b@mail.test "smtp://$TO/client[0-9].test" >/run/output
    grep -o -m1 'server-b[12]' /run/output
}

# The server trusts the subnet of the LIPs.
verify() { send --mail-rcpt b@other.test "smtp://$TO/client.test" | grep -q 'Relay access denied'; }
