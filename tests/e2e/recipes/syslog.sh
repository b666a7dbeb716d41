server() {
    cat >/run/conf <<END
module(load="imudp")
input(type="imudp" port="514")
template(name="line" type="string" string="%fromhost-ip%%msg%\n")
action(type="omfile" file="$SHARED/$NAME.lines" template="line")
END
    rsyslogd -n -i NONE -f /run/conf
}

# One socket sends all messages, as in a router or a forwarding daemon.
client() {
    mkfifo "messages$N"
    logger --udp --rfc3164 --server "$TO" <>"messages$N"
}

request() {
    message="message-$N-$(date +%s%N)"
    [ -p "messages$N" ]
    echo "$message" 1<>"messages$N"
    timeout 1 sh -c "until grep -ls $message b1.lines b2.lines | grep .; do sleep 0.1; done"
}

verify() { grep -qs '^192.0.2.2 message-1' b1.lines b2.lines; }
