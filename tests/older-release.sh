#!/usr/bin/env bash
# Builds the programs of a release that upgrades are tested with, and prints their folder.
#
# docs/reference/compatibility.md names each release's commit. The default is the first release. With --exact, the release
# is optimised as it is for users. Exits with status 3 if the commit is missing, as in a source archive.
#
# Usage: tests/older-release.sh TARGET_DIR [VERSION [--exact]]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${1:?usage: tests/older-release.sh TARGET_DIR [VERSION [--exact]]}")
version=${2:-0.1.0}
commit=$(sed -n "s/^| [0-9].*\`\([0-9a-f]*\)\` ($version).*/\1/p" docs/reference/compatibility.md)
[ -n "$commit" ] || { echo "error: docs/reference/compatibility.md names no commit for release $version" >&2; exit 1; }
exact=${3:-}
out=$target/older/$commit$exact
if [ -x "$out/holdfastd" ] && [ -x "$out/holdfast-guard" ] && [ -x "$out/holdfast" ]; then
    exec echo "$out"
fi
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "error: these sources lack release $version ($commit): use a clone with the whole history, or put its programs into $out" >&2
    exit 3
fi

echo "building release $version ($commit), from which upgrades are tested" >&2
mkdir -p "$target/older"
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT
git archive "$commit" | tar -x -C "$work"
unset ROCKSDB_LIB_DIR
if cmp -s <(grep -A1 '^name = "librocksdb-sys"' Cargo.lock) <(grep -A1 '^name = "librocksdb-sys"' "$work/Cargo.lock"); then
    rocksdb=$(tests/rocksdb.sh "$target" ${exact:+--release})
    eval "$rocksdb"
fi

cd "$work"
profile=release options=(--package=holdfast-{node,cli} --bin=holdfast{,d,-guard})
[ ! -d node/proxy ] || options+=(--package=holdfast-proxy --bin=holdfast-proxy)
if [ -z "$exact" ]; then
    ! grep -qxF '[profile.lab]' Cargo.toml || profile=lab
    options+=(--config=profile."$profile".{opt-level='"s"',codegen-units=1,debug=false}
        --config=profile."$profile".package.holdfast-{{cli,node,proxy}.opt-level=0,director.{codegen-units=1,debug-assertions=false}})
fi
HOLDFAST_COMMIT=$commit CARGO_INCREMENTAL=0 "${CARGO:-cargo}" build --quiet --locked --target-dir target --profile $profile "${options[@]}" >&2
rm -rf "$out" && mkdir programs
find "target/$profile" -maxdepth 1 -name 'holdfast*' -executable -exec mv -t programs {} +
mv -T programs "$out"
echo "$out"
