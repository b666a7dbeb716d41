#!/usr/bin/env bash
# Packs the binaries, deploy/ and the guest's test scripts into the file that becomes the guest's second disk.
#
#   payload.sh BINARIES FILE
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Strip the debug information, which would be most of the data read from the emulated disk.
mkdir "$work/bin"
for program in holdfast holdfastd holdfast-guard; do
    strip --strip-debug -o "$work/bin/$program" "$1/$program"
done
tar -cf "$2" -C "$root" deploy -C tests kernels/guest -C "$work" bin
