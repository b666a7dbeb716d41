#!/usr/bin/env bash
# Prints the path of a program that Debian lacks. If PATH lacks it too, it is installed into the target directory: with
# micromamba from conda-forge, or else with cargo.
#
# Usage: deploy/tool.sh mdbook|syft
set -euo pipefail
name=${1:?usage: deploy/tool.sh mdbook|syft}
declare -A versions=([mdbook]=0.5.2 [syft]=1.44.0)
prefix=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../target}")/tools/$name
PATH=$prefix/bin:$PATH

if type -P "$name" >/dev/null; then
    :
elif type -P micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$name=${versions[$name]}" >&2
elif [ "$name" = mdbook ]; then
    "${CARGO:-cargo}" install --quiet --locked --debug --no-default-features --features search --root "$prefix" "$name@${versions[$name]}"
fi
type -P "$name" || { echo "error: install $name, or micromamba, which can install it" >&2; exit 1; }
