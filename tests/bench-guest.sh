#!/usr/bin/env bash
# Compares Holdfast with IPVS in a guest, for machines whose kernel has no IPVS. Run as root.
#
#   bench-guest.sh LAB_RATE IMAGE     LAB_RATE is the benchmark's program, and IMAGE a folder of kernels/image.sh
#
# The guest is emulated, and its clock advances by one nanosecond for each instruction. The results are therefore
# numbers of instructions. They ignore cache misses, and are not comparable with times on a real processor.
#
# The guest has one processor, so the counts include generating and receiving the packet. They are medians of five
# rounds with 1,000 IPv4 flows, and their ranges are within 1 %. The guest rates kernel NAT below the bare XDP program,
# unlike a real processor, so it does not predict which forwarder is faster.
set -euo pipefail
program=$1 image=$2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

ipvsadm=$(PATH=$PATH:/usr/sbin:/sbin command -v ipvsadm) || {
    echo "error: ipvsadm is missing; run deploy/packages.sh bench" >&2
    exit 1
}
mkdir -p "$work/payload"/{bin,lib,kernels/guest}
strip --strip-debug -o "$work/payload/bin/lab_rate" "$program"
cp "$ipvsadm" "$work/payload/bin"
ldd "$ipvsadm" | awk '/libnl|libpopt/ { print $3 }' | xargs cp -t "$work/payload/lib"
cat >"$work/payload/kernels/guest/run.sh" <<'END'
#!/bin/sh
export PATH=/test/bin:$PATH LD_LIBRARY_PATH=/test/lib
exec >/dev/ttyS1 2>&1
echo "Linux $(uname -r)"
modprobe ip_vs && lab_rate --flows 1000 --rounds 5 --seconds 0.01 \
    --only bare-xdp,kernel-nat,ipvs-nat,ipvs-direct,full-nat-4-4,dnat-4-4,dsr-l2-4-4 && echo passed
END
chmod +x "$work/payload/kernels/guest/run.sh"
PATH=$PATH:/usr/sbin:/sbin mkfs.ext4 -q -d "$work/payload" "$work/payload.img" 128M >/dev/null

code=0
"$(dirname "$0")/kernels/boot.sh" "$image" virtio-net cards "$work/payload.img" 3600 "$work" || code=$?
tr -d '\r' <"$work/test.log" | sed '/^result /d; /^passed$/d; s/CPU ns per packet/instructions     /'
if [ "$code" != 0 ] || ! grep -q '^passed' "$work/test.log"; then
    echo "error: the benchmark in the guest did not finish" >&2
    exit 1
fi
