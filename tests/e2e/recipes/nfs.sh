# nginx cannot connect from a low port, so its address is exempt.
server() {
    mkdir /run/ganesha
    mount -t tmpfs none /var/lib/nfs
    cat >/run/conf <<END
NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }
NFSv4 { Graceless = true; Only_Numeric_Owners = true; }
NFS_KRB5 { Active_krb5 = false; }
EXPORT {
    Export_Id = 1; Path = /$NAME; Pseudo = /$NAME; SecType = sys; Access_Type = None; FSAL { Name = MEM; }
    CLIENT { Clients = 192.0.2.2; Access_Type = RW; PrivilegedPort = true; }
    CLIENT { Clients = $BASELINE; Access_Type = RW; PrivilegedPort = false; }
}
END
    ganesha.nfsd -F -L STDOUT -p /run/pid -f /run/conf
}

list() { timeout 2 nfs-ls "nfs://$TO/$1?version=4"; }

request() {
    export=$(list '' | grep -o 'b[12]$')
    list "$export/"
    echo "$export"
}
