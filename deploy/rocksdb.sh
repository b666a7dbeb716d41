#!/usr/bin/env bash
# Compiles RocksDB, the slowest part of a first build, in half the time that cargo needs for it.
#
# The sources are those of the crate librocksdb-sys that Cargo.lock names, with the same flags. Ten files are
# compiled as one unit, because most of the time is spent on headers that they share. If a unit fails to
# compile, its files are compiled separately.
#
# Usage: eval "$(deploy/rocksdb.sh TARGET_DIR)"
# Prints the environment variables that cargo needs to link the library. Builds nothing if the library exists.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${1:?usage: deploy/rocksdb.sh TARGET_DIR}
cxx=${CXX:-clang++}
files_per_unit=10

source_of() { # the folder that cargo unpacked a crate to
    grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"/]*/Cargo.toml\"" <<<"$metadata" | head -n 1 | cut -d'"' -f4 | xargs -r dirname
}
metadata=$("${CARGO:-cargo}" metadata --locked --format-version 1)
crate=$(source_of librocksdb-sys)
lz4=$(source_of lz4-sys)
if [ -z "$crate" ] || [ -z "$lz4" ]; then
    echo "error: cargo metadata does not list the sources of librocksdb-sys and lz4-sys" >&2
    exit 1
fi

flags=(-O2 -std=c++20 -fPIC -ffunction-sections -fdata-sections -fno-omit-frame-pointer -w -include cstdint
    -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate" -I"$lz4/liblz4/lib"
    -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
    -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT)
[ "$(uname -m)" != aarch64 ] || flags+=(-march=armv8-a+crc+aes+crypto)

key=$({ "$cxx" --version; echo "$crate" "${flags[@]}"; cat "$0"; } | sha256sum | cut -c1-16)
out=$target/rocksdb/$key
if [ ! -e "$out/librocksdb.a" ]; then
    started=$SECONDS
    mkdir -p "$target/rocksdb"
    work=$(mktemp -d "$target/rocksdb/build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    # Files of one folder share the most headers. The folders with the longest files come first, so that no
    # processor is still compiling one of them after the others have finished.
    {
        grep -v '^ *util/build_version.cc' "$crate/rocksdb_lib_sources.txt" | sed "s|^ *|$crate/rocksdb/|"
        echo "$crate/build_version.cc"
    } | awk -v n="$files_per_unit" -v dir="$work" '
        { print "#include \"" $0 "\"" > sprintf("%s/%03d.cc", dir, int((NR - 1) / n)) }'

    # shellcheck disable=SC2016 # the inner shell expands these
    compile='
        unit=$1; shift
        "$@" -c "$unit" -o "${unit%.cc}.o" 2>"$unit.log" && exit 0
        n=0
        while read -r _ file; do
            n=$((n + 1)); file=${file#\"}; file=${file%\"}
            "$@" -c "$file" -o "${unit%.cc}-$n.o" || exit 255
        done <"$unit"'
    jobs=$(nproc)
    echo "compiling RocksDB with $cxx, $jobs jobs in parallel; this takes most of the time of a first build" >&2
    if ! printf '%s\0' "$work"/*.cc |
        xargs -0 -P "$jobs" -I{} bash -c "$compile" unit {} "$cxx" "${flags[@]}" >&2; then
        echo "error: RocksDB could not be compiled (see the output of $cxx above)" >&2
        exit 1
    fi
    [ -z "${KEEP_LOGS:-}" ] || cp "$work"/*.log "$KEEP_LOGS"
    ar crs "$work/librocksdb.a" "$work"/*.o
    mkdir -p "$out"
    mv "$work/librocksdb.a" "$out/librocksdb.a"
    echo "compiled RocksDB in $((SECONDS - started)) s" >&2
fi
printf 'export ROCKSDB_LIB_DIR=%q ROCKSDB_STATIC=1\n' "$out"
