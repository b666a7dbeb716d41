server() {
    cat >/run/radiusd.conf <<END
libdir = /usr/lib/freeradius
pidfile = /run/pid
security {
    status_server = yes
}
client lan {
    ipaddr = 10.64.0.0/12
    secret = SECRET
}
modules {
    pap {
    }
    always ok {
        rcode = ok
    }
}
server default {
    listen {
        type = auth
        ipaddr = *
        port = 1812
    }
    listen {
        type = acct
        ipaddr = *
        port = 1813
    }
    authorize {
        update control {
            &Cleartext-Password := "password"
        }
        pap
    }
    authenticate {
        pap
    }
    post-auth {
        update reply {
            &Reply-Message := "server-$NAME"
        }
    }
    accounting {
        ok
    }
}
END
    freeradius -s -f -l stdout -d /run
}

request() {
    echo 'User-Name=user,User-Password=password' | radclient -x -r 1 -t 2 "$TO" auth SECRET | grep -o 'server-b[12]'
}

verify() { echo 'User-Name=user,Acct-Status-Type=Start' | radclient "$TO" acct SECRET; }
