#!/usr/bin/env bash
# Loads the director's BPF programs into Debian's arm64 kernels in QEMU, counts the barriers in their machine code, and
# forwards a datagram. Emulation keeps the host's memory order, so this test cannot find a missing barrier.
#
#   arm64.sh CACHE SUITE...     leaves the consoles' logs in CACHE
#
# Needs the packages qemu-system-arm, gcc-aarch64-linux-gnu, libc6-dev-arm64-cross, clang, llvm and cpio.
#
# Each kernel boots with and without LSE atomics. The guest has one processor, and bpftool loads the programs. For the
# suites bullseye, bookworm and trixie, these are the results:
#
# - Linux 5.10 rejects the barriers, and loads the programs without them.
# - Linux 6.1 and 6.12 load the programs for normal and jumbo frames, and their machine code has a barrier for each
#   atomic exchange. The XDP program translates one UDP datagram.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1" && cd "$1" && shift
rm -rf root && mkdir -p root/{proc,sys} apt/{lists,archives}/partial

# A private apt state leaves this machine's architectures and sources unchanged.
# shellcheck disable=SC2016 # apt expands these fields
mirror=$(apt-get indextargets --format '$(SITE)' 'Created-By: Packages' 'Label: Debian' | sed -n 1p)
printf '%s\n' bookworm "$@" | sort -u | sed "s|.*|deb $mirror & main|" >apt/sources.list
apt=(-qq -o "Dir::State=$PWD/apt" -o Dir::State::status=/dev/null -o "Dir::Cache=$PWD/apt" -o APT::Sandbox::User=root
    -o "Dir::Etc::sourcelist=$PWD/apt/sources.list" -o Dir::Etc::sourceparts=- -o APT::Architecture=arm64
    -o APT::Architectures=arm64 -o Acquire::Check-Valid-Until=false)
apt-get "${apt[@]}" update
tools=(busybox-static bpftool libc6 libcap2 libelf1 zlib1g)
apt-get "${apt[@]}" download "${tools[@]/%//bookworm}"
for tool in "${tools[@]}"; do dpkg-deb --extract "$tool"_*.deb root; done

compile() { # SOURCE OBJECT FLAG...: as director/build.rs does
    clang -O2 -g -target bpf -I "/usr/include/$(uname -m)-linux-gnu" "${@:3}" -c "$here/../../director/bpf/$1.bpf.c" -o "$2.o"
}
configure() { # OBJECT NAME MASK ENABLED: sets `struct setup`
    perl -e 'print pack "V*", @ARGV' 2654435769 40503 2246822507 3266489909 "$3" 1784 "$4" 1 3 1 0 >setup
    llvm-objcopy --update-section .rodata=setup "$1.o" "root/$2.o"
}
aarch64-linux-gnu-gcc -O2 -static -o root/barriers "$here/guest/barriers.c"
compile steer steer -DWEAK_ORDERING
compile jumbo jumbo -DWEAK_ORDERING
compile steer unordered
configure steer steer 262143 1
configure jumbo jumbo 262143 1
configure steer one-group 0 1
configure unordered disabled 262143 0

cat >root/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin:/sbin:/usr/sbin
mount -t proc proc /proc && mount -t sysfs sysfs /sys && mount -t bpf bpf /sys/fs/bpf && cd /sys/fs/bpf
fail() { echo "result FAIL: $*"; poweroff -f; }
load() { rm -rf /sys/fs/bpf/*; bpftool prog loadall "/$1.o" . pinmaps /sys/fs/bpf 2>/log; }
zeros() { yes 00 | head -n "$1"; }
case $(uname -r) in
    5.10.*) load steer && fail "the kernel accepted an exchange"
        grep 'reserved fields' /log
        load disabled || fail "$(tail /log)"
        echo "result pass: loads with the fast lane disabled"; poweroff -f ;;
esac
for object in steer jumbo one-group; do
    load $object || fail "$object: $(tail /log)"
    for program in holdfast_xdp holdfast_tc holdfast_pair; do
        /barriers $program || fail "$program of $object lacks barriers"
    done
done
# Every entry of the only group translates 192.0.2.1:1 > 192.0.2.2:2 to 192.0.2.3:3 > 192.0.2.4:4.
entry="13 $(zeros 7) c0 00 02 01 c0 00 02 02 00 01 00 02 $(zeros 4) c0 00 02 03 c0 00 02 04 00 03 00 04 $(zeros 20) 01 $(zeros 7)"
bpftool map update pinned lines key 0 0 0 0 value hex $(for _ in $(seq 16); do echo $entry; done)
bpftool map update pinned hops key 0 0 0 0 value hex 02 $(zeros 11) dc 05 00 00
echo 020000000001 020000000002 0800 4500001c 00000000 4011f6cd c0000201 c0000202 00010002 00080000 | xxd -r -p >/in
run() { bpftool prog run pinned holdfast_xdp data_in /in data_out /out; }
run | grep 'value: 2,' || fail "the datagram was not passed on without a lease"
bpftool map update pinned control key 0 0 0 0 value hex $(zeros 12) 01 $(zeros 51)
run | grep 'value: 3,' && xxd -p -c 64 /out | grep c0000203c000020400030004 || fail "the datagram was not forwarded"
echo "result pass: forwards"; poweroff -f
END
chmod 755 root/init
(cd root && find . | cpio --quiet --create --format newc) >initrd

failed=0
for suite; do
    package=$(apt-cache "${apt[@]:1}" depends "linux-image-arm64/$suite" | awk '/Depends: linux-image/ { print $2 }')
    apt-get "${apt[@]}" download "$package/$suite"
    [ -s "$package" ] || dpkg-deb --fsys-tarfile "$package"_*.deb | tar -xO --wildcards './boot/vmlinuz-*' >"$package"
    for cpu in cortex-a72 neoverse-n1; do # without and with LSE
        timeout 600 nice qemu-system-aarch64 -nodefaults -display none -no-reboot -machine virt -cpu "$cpu" -m 1024 \
            -kernel "$package" -initrd initrd -append "console=ttyAMA0 quiet panic=-1" -serial "file:$suite-$cpu.log" || true
        echo "$package $cpu: $(sed -n 's/^result //p' "$suite-$cpu.log")"
        grep -q '^result pass' "$suite-$cpu.log" || failed=1
    done
done
exit "$failed"
