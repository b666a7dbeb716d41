#!/usr/bin/env bash
# Installs the Debian packages that Holdfast needs. The argument selects the purpose:
#
#   build    compile Holdfast
#   lab      compile Holdfast and run a lab
#   fabric   the same for a lab with FRR
#   deb      build the Debian packages from existing binaries
#   image    build the container images from existing binaries
#   release  build all packages from existing binaries
#   watch    show a lab in dashboards
#   test     run the tests (the default)
#   recipes  run the real servers of the manual's recipes; the packages of `test` are needed too
#   bench    run the benchmarks; includes the packages of `test` and `kernels`
#   kernels  test on real kernels; includes the packages of `lab` and `deb`
#   ansible  test the Ansible playbook
#
# Prints each missing package and why it is needed. Skips packages that are already installed, and neither starts
# nor enables the services of new packages. Calls sudo only if a package is missing.
set -euo pipefail
SUDO=${SUDO-sudo}
PATH=$PATH:/usr/sbin:/sbin

# Recommended packages are not installed, so list every package that a minimal Debian lacks.
# purpose | package | command or file that shows that it is installed | reason
needs='
build|clang|clang|compiles the BPF programs and RocksDB
build|libclang-dev|/usr/lib/llvm-*/lib/libclang*.so*|lets bindgen read the C headers of RocksDB
build|libbpf-dev|/usr/include/bpf/bpf_helpers.h|headers for the BPF programs
build|linux-libc-dev|/usr/include/linux/bpf.h|kernel headers for the BPF programs
build|binutils|ar|packs RocksDB into a library
build|make|make|runs this Makefile and builds bundled C code
build|pkg-config|pkg-config|finds C libraries
build|git|git|names the commit of the programs, and checks out older releases for the upgrade tests
lab|bird2|bird|runs BGP and BFD sessions with the routers
lab|iproute2|ip|creates network namespaces, links, rules and routes
lab|netbase|/etc/protocols|lets ip and nft resolve the names of protocols
lab|ethtool|ethtool|configures offloads on the lab'"'"'s links
lab|nftables|nft|drops frames to simulate the loss of a machine in the lab
lab|procps|ps|lists processes
lab|e2fsprogs|/usr/sbin/mkfs.ext4|formats the small disk of one of the labs
lab|nginx-light|nginx|serves the bulk downloads of the lab
deb|debhelper|dh|builds the Debian packages
deb|binutils|strip|removes debug information from the packaged programs
watch|prometheus|prometheus|shows a lab in dashboards
test|tmux|tmux|emulates a terminal for the test of holdfast top
test|bind9-dnsutils|dig|queries a name server behind the load balancer in the tests
test|dnsmasq-base|dnsmasq|is the name server in the tests
test|etcd-server|etcd|is a source of discovered backends in the tests
test|etcd-client|etcdctl|writes to etcd in the tests
test|haproxy|haproxy|is a server that receives client addresses in the tests, and a baseline in the benchmarks
test|libnginx-mod-stream|/usr/lib/nginx/modules/ngx_stream_module.so|runs the nginx files that the tests import, and is a baseline in the benchmarks
test|redis-server|redis-server|is a backend in the tests of health checks
test|postgresql|/usr/lib/postgresql/*/bin/postgres|is a backend in the tests of health checks
test|mariadb-server|mariadbd|is a backend in the tests of health checks
test|python3-aiosmtpd|/usr/lib/python3/dist-packages/aiosmtpd|is the mail server in the tests of health checks
test|python3-grpcio|/usr/lib/python3/dist-packages/grpc|is the gRPC server in the tests of health checks
test|vsftpd|vsftpd|is the FTP server in the tests
fabric|frr|/usr/lib/frr/bgpd|runs the configuration that `holdfast router-config` prints
test|curl|curl|fetches through the load balancer in the tests
test|nghttp2-client|h2load|sends HTTP/2 requests through the proxies in the tests
test|iperf3|iperf3|streams through the load balancer in the tests
test|openssh-client|ssh|keeps an SSH session open across a crash in the tests
test|openssh-server|/usr/sbin/sshd|is the SSH server in the tests
test|pebble|pebble|is the ACME CA in the tests
test|bind9|named|receives the DNS updates of ACME in the tests
test|prometheus|promtool|scrapes the directors and checks the alert rules in the tests
test|tshark|tshark|reads captures in the tests
test|valgrind|valgrind|counts instructions in the benchmarks
test|testssl.sh|testssl|scans an HTTPS listener in an optional test
release|rpm|rpmbuild|builds the RPM packages
test|rpmlint|rpmlint|checks the RPM packages in the tests
test|lintian|lintian|checks the Debian packages in the tests
test|runc|runc|runs the container image in the tests
test|containernetworking-plugins|/usr/lib/cni/bridge|connects the pods in the tests with Kubernetes
test|umoci|umoci|unpacks the container image in the tests
test|jq|jq|reads the manifests of the container image in the tests
image|ca-certificates|/etc/ssl/certs/ca-certificates.crt|provides the default CAs of TLS clients
image|iproute2|ip|is a part of the container image
image|ethtool|ethtool|is a part of the container image
image|bird2|bird|is a part of the container image
test|openssl|openssl|generates RSA keys in the tests
test|chromium|chromium|opens the web console, the HTML report and an HTTPS site in the tests
test|python3-venv|/usr/share/python-wheels|installs the linter, the type checker and the API fuzzer for Python
test|keepalived|keepalived|is the baseline of the failover on a LAN
recipes|rsyslog|rsyslogd|is the server of the recipe for syslog
recipes|unbound|unbound|is the server of the recipe for DNS
recipes|freeradius|freeradius|is the server of the recipe for RADIUS
recipes|freeradius-utils|radclient|is the client of the recipe for RADIUS
recipes|wireguard-go|wireguard-go|runs the tunnels of the recipe for WireGuard
recipes|wireguard-tools|wg|configures the tunnels of the recipe for WireGuard
recipes|postfix|postfix|is the server of the recipe for mail
recipes|nfs-ganesha|ganesha.nfsd|is the server of the recipe for NFS
recipes|nfs-ganesha-mem|/usr/lib/*/ganesha/libfsalmem.so|holds the files of the recipe for NFS
recipes|libnfs-utils|nfs-ls|is the client of the recipe for NFS
bench|conntrackd|conntrackd|copies the connections of kernel NAT to a backup in the benchmarks
bench|wrk|wrk|sends requests in the benchmarks
bench|ipvsadm|ipvsadm|configures IPVS, a baseline in the benchmarks
kernels|qemu-system-x86|qemu-system-x86_64|boots the guests
kernels|mmdebstrap|mmdebstrap|builds the disk images of the guests
test|iptables|iptables|is one of the two modes of kube-proxy
kernels|cpio|cpio|packs the initial RAM disk of the guests
kernels|curl|curl|is the client of the quick start
ansible|mmdebstrap|mmdebstrap|builds the root file system of the containers
ansible|systemd-container|systemd-nspawn|boots the containers
ansible|openssh-client|ssh|connects Ansible to the containers
ansible|python3-venv|/usr/share/python-wheels|installs Ansible
ansible|postgresql|/usr/lib/postgresql/*/bin/postgres|keeps a transaction open while the directors change
'
options=
case "${1:-test}" in
    build) wanted=' build ' ;;
    lab) wanted=' build lab ' ;;
    fabric) wanted=' build lab fabric ' ;;
    deb) wanted=' deb ' ;;
    watch) wanted=' watch ' ;;
    test) wanted=' build lab fabric deb image release test ' ;;
    bench) wanted=' build lab fabric deb image release test bench kernels ' ;;
    # Postfix would replace the machine's mail server.
    recipes) wanted=' recipes ' options=--no-remove ;;
    image) wanted=' image ' ;;
    release) wanted=' deb image release ' ;;
    kernels) wanted=' build lab fabric deb kernels ' ;;
    ansible) wanted=' ansible ' ;;
    *) echo "usage: $0 [build | lab | fabric | deb | image | release | watch | test | recipes | bench | kernels | ansible]" >&2; exit 2 ;;
esac

present() {
    case "$1" in
        /*) compgen -G "$1" >/dev/null ;;
        *) command -v "$1" >/dev/null ;;
    esac
}

missing=()
while IFS='|' read -r purpose package probe why; do
    [[ -n "$package" && "$wanted" == *" $purpose "* ]] || continue
    present "$probe" && continue
    if [ "$package" = chromium ] && grep -qsx ID=ubuntu /etc/os-release; then
        echo "note: Ubuntu's chromium is a snap, which the tests cannot use. Link another Chrome to /usr/local/bin/chromium."
        continue
    fi
    if [ "$(id -u)" != 0 ] && [ -n "$SUDO" ] && [ ${#missing[@]} -eq 0 ] && $SUDO true 2>/dev/null; then
        exec $SUDO env SUDO= "$0" "$@"
    fi
    missing+=("$package")
    printf 'missing: %-16s %s\n' "$package" "$why"
done <<<"$needs"

[ ${#missing[@]} -eq 0 ] && exit 0

if [ "$(id -u)" != 0 ]; then
    echo "error: installing packages needs root or sudo. As root, run: apt-get install ${missing[*]}" >&2
    exit 1
fi
if ! command -v apt-get >/dev/null; then
    echo "error: this system has no apt-get. Install the equivalents of these packages manually: ${missing[*]}" >&2
    exit 1
fi

# policy-rc.d exits with 101 ("action forbidden by policy") while packages are configured, so that
# none of their services starts. An existing policy-rc.d is restored afterwards, even if an
# earlier run was killed before it could restore the file.
policy=/usr/sbin/policy-rc.d
saved=$policy.before-holdfast
if [ -e "$policy" ] && [ ! -e "$saved" ]; then
    mv "$policy" "$saved"
fi
enabled() { find /etc/systemd/system -type l 2>/dev/null | sort; }
before=$(mktemp)
enabled >"$before"
cleanup() {
    # Remove the links that `systemctl enable` created during the installation. The lab starts these
    # services in namespaces, and they must not start at boot.
    enabled | comm -13 "$before" - | while read -r link; do
        rm -f "$link"
    done
    rm -f "$policy" "$before"
    [ ! -e "$saved" ] || mv "$saved" "$policy"
}
trap cleanup EXIT
trap 'exit 130' INT TERM
printf '#!/bin/sh\nexit 101\n' >"$policy"
chmod 755 "$policy"

export DEBIAN_FRONTEND=noninteractive
echo "installing: ${missing[*]}"
apt-get update -qq
apt-get install -y -qq --no-install-recommends $options "${missing[@]}" >/dev/null
