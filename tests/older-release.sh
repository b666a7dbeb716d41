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
    select=(-p holdfast-node -p holdfast-cli --bins)
    # The selection of tests/run.sh gives the dependencies the same features, so that none is compiled again.
    [ ! -d "$out/source/node/proxy" ] || select=(--workspace --exclude holdfast-simulation --features holdfast-tests/lab
        --test e2e --bin=holdfast{,d,-guard,-proxy} --config=profile.release.package.holdfast-{proxy,schema}.opt-level=1)
    (cd "$out/source" && CARGO_TARGET_DIR=$out/target "${CARGO:-cargo}" build --release --locked --quiet \
        --config profile.release.debug=false --config profile.release.codegen-units=1 \
        --config profile.release.package.holdfast-node.opt-level=0 \
        --config profile.release.package.holdfast-cli.opt-level=0 \
        --config profile.release.package.holdfast-state-store.opt-level=1 \
        "${select[@]}" >&2)
    rm -rf "$bin"/{.fingerprint,build,deps,incremental}
fi
echo "$bin"
