#!/usr/bin/env bash
# Checks the requirements that no Debian package can supply, and prints a remedy for each one that is missing.
# `holdfast-chaos doctor` tests more kernel features, but must be compiled first.
#
# Usage: tests/requirements.sh build|lab
set -euo pipefail
SUDO=${SUDO-sudo}
status=0
missing() { echo "missing: $*" >&2 && status=1; }
at_least() { printf '%s\n' "$1" "$2" | sort --version-sort --check=quiet; }

check_build() {
    local minimum version
    minimum=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$(dirname "$0")/../Cargo.toml")
    if ! version=$("${CARGO:-cargo}" --version 2>/dev/null); then
        missing "cargo, on the PATH of $(id -un). Install Rust $minimum or newer (https://rustup.rs)." \
            "If it is installed for your own account, run make without sudo: it calls sudo itself."
    elif ! at_least "$minimum" "${version#cargo }"; then
        missing "Rust $minimum or newer; this is $version. Run \`rustup update', or see https://rustup.rs."
    fi
}

check_privileges() {
    local effective capability absent=()
    local remedy="Run outside the container, or let the machine's root start it with --privileged."
    effective=0x$(sed -n 's/^CapEff:\s*//p' /proc/self/status)
    for capability in 12:CAP_NET_ADMIN 13:CAP_NET_RAW 21:CAP_SYS_ADMIN; do
        ((effective >> ${capability%:*} & 1)) || absent+=("${capability#*:}")
    done
    if [ "$(id -u)" != 0 ]; then
        missing "root, which creates the lab's network namespaces. Run as root, or as a user who may use sudo."
    elif [ ${#absent[@]} -gt 0 ]; then
        missing "${absent[*]}, for network namespaces and BPF programs. $remedy"
    elif grep -qsvw 4294967295 /proc/self/uid_map; then
        missing "the right to load BPF programs, which the root of a user namespace lacks. $remedy"
    elif ! unshare --net --mount test -w /proc/sys/net/ipv4/ip_forward 2>/dev/null; then
        missing "the right to create and configure network namespaces. $remedy"
    fi
}

check_lab() {
    if [ "$(id -u)" != 0 ] && [ -n "$SUDO" ] && $SUDO true 2>/dev/null; then
        exec $SUDO env SUDO= "$0" lab
    fi
    check_privileges
    at_least 5.16 "$(uname -r)" || missing "Linux 5.16 or newer; this is $(uname -r). Boot a newer kernel."
    [ -c /dev/net/tun ] || missing "/dev/net/tun. Run \`modprobe tun', or give the container that device."
    grep -qs '^XDP ' /proc/net/protocols || missing "AF_XDP sockets. Boot a kernel with CONFIG_XDP_SOCKETS=y, such as Debian's."
}

case $(uname -s):${1:-} in
    Linux:build | Linux:lab) "check_$1" ;;
    *:build | *:lab) missing "Linux. Use a virtual machine with Debian 12 or newer." ;;
    *) echo "usage: tests/requirements.sh build|lab" >&2 && exit 2 ;;
esac
exit $status
