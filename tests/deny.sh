#!/usr/bin/env bash
# Checks the licences, sources and known vulnerabilities of the dependencies with cargo-deny (see deny.toml).
#
# A missing cargo-deny is installed into TARGET_DIR/tools: conda-forge's binary if micromamba is available, and
# otherwise from source.
#
# Usage: tests/deny.sh TARGET_DIR
set -euo pipefail
cd "$(dirname "$0")/.."
tools=${1:?usage: tests/deny.sh TARGET_DIR}/tools
CARGO=${CARGO:-cargo}
version=0.19.0
PATH=$tools/bin:$tools/conda/bin:$PATH

. tests/skip.sh
installed() { $CARGO deny --version >/dev/null 2>&1; }

if ! installed && command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$tools/conda" --channel conda-forge "cargo-deny=$version" ||
        echo "conda-forge has no cargo-deny $version for this machine; compiling it" >&2
fi
if ! installed; then
    if ! (cd / && $CARGO info --quiet "cargo-deny@$version") >/dev/null 2>&1; then
        skipped "all checks of cargo-deny, which is not installed and cannot be fetched (offline)"
        exit 0
    fi
    CARGO_PROFILE_DEV_DEBUG=false $CARGO install --quiet --locked --debug "cargo-deny@$version" --root "$tools"
fi

$CARGO deny --locked check bans licenses sources
# The advisory database is fetched from the network. Without it, only this check is skipped.
if output=$($CARGO deny --locked fetch db 2>&1); then
    $CARGO deny --offline check advisories
else
    skipped "the advisories, whose database cannot be fetched (offline): ${output##*$'\n'}"
fi
