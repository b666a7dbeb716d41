#!/usr/bin/env bash
# Builds the programs of a release that upgrades are tested with, and prints their folder.
#
# With --exact, the release has the dependencies and the optimisation that users get.
# Exits with status 3 if the commit is missing, as in a source archive.
#
# Usage: tests/older-release.sh TARGET_DIR VERSION [--exact]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${1:?usage: tests/older-release.sh TARGET_DIR VERSION [--exact]}")
version=${2:?a version is required}
case $version in
0.5.0) commit=d0382b31 ;;
0.6.0) commit=cab29992 ;;
*) echo "error: tests/older-release.sh names no commit for release $version" >&2 && exit 1 ;;
esac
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
    rocksdb=$(deploy/rocksdb.sh "$target" ${exact:+--release})
    eval "$rocksdb"
fi

[ -n "$exact" ] || cp Cargo.lock "$work"
cd "$work"
profile=release options=(${exact:+--locked} --package=holdfast-{node,cli,proxy} --bin=holdfast{,d,-guard,-proxy})
if [ -z "$exact" ]; then
    # With the tests' lock file, profile, features and folder, the dependencies of both releases are compiled only once.
    profile=lab
    options+=(--config="build.build-dir='$target'" --config=profile.lab.package.holdfast-{director.debug-assertions=false,proxy.opt-level=0}
        --config=profile.lab.package.holdfast-{director,schema,state-store,node-{backends,traffic}}.{opt-level='"s"',codegen-units=1})
    [ ! -d tests/features ] || options+=(--package=holdfast-test-features)
fi
HOLDFAST_COMMIT=$commit CARGO_INCREMENTAL=0 "${CARGO:-cargo}" build --quiet --target-dir target --profile $profile "${options[@]}" >&2
rm -rf "$out" && mkdir programs
find "target/$profile" -maxdepth 1 -name 'holdfast*' -executable -exec mv -t programs {} +
mv -T programs "$out"
echo "$out"
