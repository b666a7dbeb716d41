#!/usr/bin/env bash
# Builds the programs of a release that upgrades are tested with, and prints their folder.
#
# docs/compatibility.md names each release's commit. The default is the first release. A release shares most
# dependencies with the current version, so their compiled artifacts are reused.
#
# Usage: tests/older-release.sh TARGET_DIR [VERSION]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${1:?usage: tests/older-release.sh TARGET_DIR [VERSION]}")
version=${2:-0.1.0}
commit=$(sed -n "s/^| [0-9].*\`\([0-9a-f]*\)\` ($version).*/\1/p" docs/compatibility.md)
[ -n "$commit" ] || { echo "error: docs/compatibility.md names no commit for release $version" >&2; exit 1; }
out=$target/older/$commit
bin=$out/target/release
# tests/run.sh starts this script in the background, and again when it needs the programs.
mkdir -p "$target/older"
exec {lock}<"$target/older"
flock "$lock"
if [ ! -x "$bin/holdfastd" ] || [ ! -x "$bin/holdfast-guard" ] || [ ! -x "$bin/holdfast" ]; then
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "error: this clone has no commit $commit: fetch the whole history, or set HOLDFAST_OLD_BIN and" \
            "HOLDFAST_PREVIOUS_BIN to folders with the programs of the first and the previous release" >&2
        exit 1
    fi
    echo "building release $version ($commit), from which upgrades are tested" >&2
    rm -rf "$out"
    mkdir -p "$out/source" "$bin"
    git archive "$commit" | tar -x -C "$out/source"
    if [ -d "$target/release/.fingerprint" ]; then
        cp -a "$target"/release/{.fingerprint,build,deps} "$bin/"
        rm -rf "$bin"/.fingerprint/holdfast* "$bin"/deps/*holdfast*
    fi
    rocksdb=$(deploy/rocksdb.sh "$target")
    eval "$rocksdb"
    # The current profile, and the selection of tests/run.sh, which determines the features, make the dependencies
    # reusable. The first release uses other features, so it compiles most dependencies again. Those that handle
    # no sessions are not optimised.
    sed -n '/^\[profile/,$p' Cargo.toml >"$out/profile.toml"
    profile=--config=profile.release.package
    if [ -d "$out/source/node/proxy" ]; then
        select=(--workspace --exclude holdfast-simulation --features holdfast-tests/lab
            --test e2e --bin=holdfast{,d,-guard,-proxy} "$profile".{regex-automata,tracing-subscriber}.opt-level=0)
    else
        select=(-p holdfast-node -p holdfast-cli --bins
            "$profile".{aya,aya-obj,netlink-packet-route,netlink-proto,nix,prometheus,rustix,toml}.opt-level=0
            "$profile".{asn1-rs,der-parser,oid-registry,rustls,rustls-webpki,x509-parser}.opt-level=0
            "$profile".{futures-util,hyper,hyper-util,regex-automata,regex-syntax,tower,tracing-subscriber}.opt-level=0)
    fi
    (cd "$out/source" && CARGO_TARGET_DIR=$out/target "${CARGO:-cargo}" build --release --locked --quiet \
        --config "$out/profile.toml" "$profile".holdfast-director.codegen-units=1 \
        "$profile".holdfast-{cli,node,proxy}.opt-level=0 "$profile".holdfast-{director,schema,state-store}.opt-level='"s"' \
        "${select[@]}" >&2 {lock}<&-)
    rm -rf "$bin"/{.fingerprint,build,deps,incremental}
fi
echo "$bin"
