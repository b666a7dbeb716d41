#!/usr/bin/env bash
# Builds the programs of the older release that upgrades are tested with, and prints their folder.
#
# The release is the commit that docs/compatibility.md names for the oldest format. It shares most dependencies
# with the current version, so their compiled artifacts are reused.
#
# Usage: tests/older-release.sh TARGET_DIR
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${1:?usage: tests/older-release.sh TARGET_DIR}")
commit=$(sed -n 's/^| 1 | `\([0-9a-f]*\)`.*/\1/p' docs/compatibility.md)
out=$target/older/$commit
bin=$out/target/release
if [ ! -x "$bin/holdfastd" ] || [ ! -x "$bin/holdfast-guard" ] || [ ! -x "$bin/holdfast" ]; then
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "error: this clone has no commit $commit: fetch the whole history, or set HOLDFAST_OLD_BIN to a" \
            "folder with the programs of an older release" >&2
        exit 1
    fi
    echo "building the release that upgrades are tested with ($commit)" >&2
    rm -rf "$out"
    mkdir -p "$out/source" "$bin"
    git archive "$commit" | tar -x -C "$out/source"
    if [ -d "$target/release/.fingerprint" ]; then
        cp -a "$target"/release/{.fingerprint,build,deps} "$bin/"
        rm -rf "$bin"/.fingerprint/holdfast* "$bin"/deps/*holdfast*
    fi
    rocksdb=$(deploy/rocksdb.sh "$target")
    eval "$rocksdb"
    (cd "$out/source" && CARGO_TARGET_DIR=$out/target "${CARGO:-cargo}" build --release --locked --quiet \
        --config profile.release.debug=false --config profile.release.codegen-units=1 \
        --config profile.release.package.holdfast-node.opt-level=0 \
        --config profile.release.package.holdfast-cli.opt-level=0 \
        --config profile.release.package.holdfast-state-store.opt-level=1 \
        -p holdfast-node -p holdfast-cli --bins >&2)
    rm -rf "$bin"/{.fingerprint,build,deps,incremental}
fi
echo "$bin"
