#!/usr/bin/env bash
# Builds the programs of a release that upgrades are tested with, and prints their folder.
#
# docs/reference/compatibility.md names each release's commit. The default is the first release. With --exact, the release
# is built with its own lock file and profile. Otherwise it reuses the compiled dependencies of the current version.
#
# Usage: tests/older-release.sh TARGET_DIR [VERSION [--exact]]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${1:?usage: tests/older-release.sh TARGET_DIR [VERSION [--exact]]}")
version=${2:-0.1.0}
commit=$(sed -n "s/^| [0-9].*\`\([0-9a-f]*\)\` ($version).*/\1/p" docs/reference/compatibility.md)
[ -n "$commit" ] || { echo "error: docs/reference/compatibility.md names no commit for release $version" >&2; exit 1; }
exact=${3:-}
out=$target/older/$commit$exact
bin=$out/target/$([ -n "$exact" ] && echo release || echo lab)

# Adds a member that enables the dependencies' features as in the build of tests/run.sh. The member is never compiled.
add_feature_crate() { # WORKSPACE
    mkdir -p "$1/features/src"
    touch "$1/features/src/lib.rs"
    sed -i 's/^members = \[/&"features", /' "$1/Cargo.toml"
    {
        printf '%s\n' '[package]' 'name = "features"' 'edition = "2024"' '[dependencies]'
        # test-support is also built for the host, so its dependencies would be listed twice.
        "${CARGO:-cargo}" tree --locked --workspace --exclude=holdfast-{simulation,kubernetes,test-support} --edges normal,dev \
            --depth 1 --no-dedupe --prefix none --format '{p} {f}' | sort -u | awk 'NF && !/^holdfast/ {
                gsub(/[^,]+/, "\"&\"", $3)
                gsub(/^v|\+.*/, "", $2)
                printf "%s = { version = \"%s\", default-features = false, features = [%s] }\n", $1, $2, $3
            }'
        printf '%s\n' '[build-dependencies]' {nix,tempfile}.workspace=true
    } >"$1/features/Cargo.toml"
}

# Gives the release the current profile, versions and features, and a copy of the compiled dependencies.
reuse_dependencies() {
    local profile=--config=profile.lab.package rocksdb
    if [ -d "$target/lab/.fingerprint" ]; then
        flock "$target/lab/.cargo-lock" \
            tar -C "$target/lab" -c --format=posix --exclude={'*holdfast*','*.rcgu.o'} .fingerprint build deps | tar -C "$bin" -x
    fi
    rocksdb=$(tests/rocksdb.sh "$target")
    eval "$rocksdb"
    sed -i '/^\[profile/,$d' "$out/source/Cargo.toml"
    sed -n '/^\[profile/,$p' Cargo.toml >>"$out/source/Cargo.toml"
    cp -r Cargo.lock .cargo "$out/source"
    add_feature_crate "$out/source"
    select+=(--package=features --profile=lab "$profile".holdfast-{node,proxy}.opt-level=0
        "$profile".holdfast-director.debug-assertions=false
        "$profile".holdfast-{director,schema,state-store}.{opt-level='"s"',codegen-units=1})
}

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
    select=(--package=holdfast-{node,cli} --bin=holdfast{,d,-guard})
    [ ! -d "$out/source/node/proxy" ] || select+=(--package=holdfast-proxy --bin=holdfast-proxy)
    if [ -n "$exact" ]; then
        select+=(--release --locked)
        unset ROCKSDB_LIB_DIR
    else
        reuse_dependencies
    fi
    (cd "$out/source" && HOLDFAST_COMMIT=$commit CARGO_TARGET_DIR=$out/target CARGO_INCREMENTAL=0 \
        "${CARGO:-cargo}" build --quiet "${select[@]}" >&2 {lock}<&-)
    rm -rf "$bin"/{.fingerprint,build,deps,incremental}
fi
echo "$bin"
