#!/usr/bin/env bash
# Compiles RocksDB from the crate librocksdb-sys that Cargo.lock names, without the features that Holdfast does not link.
# Many files are compiled as one unit, because most of the time is spent on headers that they share.
#
# Usage: eval "$(deploy/rocksdb.sh TARGET_DIR [--release | --locate])"
# Prints the variable that cargo needs to link the library. Builds nothing if the library exists, or with --locate.
# --release optimises every file. Otherwise, only the files that run for each write or each key are optimised.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${1:?usage: deploy/rocksdb.sh TARGET_DIR [--release | --locate]}
cxx=${CXX:-clang++}
if [ "${2:-}" = --release ]; then
    hot_level=O2 hot_files=20 cold_level=O2 cold_files=45
else
    hot_level=Os hot_files=30 cold_level=O0 cold_files=90
fi

# Patterns of source files. If the linker reports undefined symbols of RocksDB, `unused` matches too many files.
unused=(tools/ test_util/ util/build_version 'db/(repair|experimental)' 'table/sst_file_(dumper|reader)'
    db/db_impl/db_impl_follower
    'utilities/(agg_merge|backup|blob_db|cache_dump|cassandra|checkpoint|convenience|copy_engine|debug|env_mirror)'
    'utilities/(fault_injection|leveldb|memory|option|persistent_cache|secondary_index|simulator_cache|sorted_run)'
    'utilities/transactions/(lock|optimistic|pessimistic|transaction|write)')
hot=(cache/clock_cache 'db/(arena_wrapped_db_iter|builder|column_family|db_iter|dbformat|flush_scheduler|memtable)'
    'db/(log_reader|log_writer|output_validator|range_.*|table_properties_collector|version_edit)'
    'db/(db_impl/db_impl_write|write_batch|write_controller|write_thread)'
    'db/compaction/(compaction_iterator|compaction_job|compaction_outputs|subcompaction_state)'
    env/io_posix 'file/(.*_file_reader|.*_file_writer|file_prefetch_buffer)' 'memory/.*arena'
    'memtable/(alloc_tracker|skiplistrep)' 'monitoring/(instrumented_mutex|.*_context)' port/port_posix
    'table/(block_fetcher|format|.*merging_iterator|meta_blocks)'
    'table/block_based/(block|block_builder|block_based_table_(builder|iterator|reader)|flush_block_policy|index_builder)'
    'util/(coding|comparator|compression|crc32c.*|hash|random|status|xxhash)')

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

flags=(-std=c++20 -fPIE -ffunction-sections -fdata-sections -fno-omit-frame-pointer -w -include cstdint
    -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate" -I"$lz4/liblz4/lib"
    -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
    -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT)
[ "$(uname -m)" != aarch64 ] || flags+=(-march=armv8-a+crc+aes+crypto)

key=$({ "$cxx" --version; echo "$crate" "$cold_level" "${flags[@]}"; cat deploy/rocksdb.sh; } | sha256sum | cut -c1-16)
out=$(realpath -m "$target/rocksdb/$key")
printf 'export ROCKSDB_LIB_DIR=%q\n' "$out"
if [ -e "$out/librocksdb.a" ] || [ "${2:-}" = --locate ]; then
    exit 0
fi

started=$SECONDS
mkdir -p "$target/rocksdb"
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

any_of() { local IFS='|' && echo "$*"; }
# Writes units of at most COUNT files each. A unit's name begins with its optimisation level.
units() { # NAME COUNT
    sed 's/.*/#include "&"/' | split --numeric-suffixes --lines "$2" --additional-suffix .cc - "$work/$1-"
}
sources=$(sed 's/^ *//' "$crate/rocksdb_lib_sources.txt" | grep -vE "^($(any_of "${unused[@]}"))")
grep -xE "($(any_of "${hot[@]}"))\.cc" <<<"$sources" | units "$hot_level-hot" $hot_files
{ grep -vxE "($(any_of "${hot[@]}"))\.cc" <<<"$sources" && echo build_version.cc; } | units "$cold_level-cold" $cold_files
# The linker reads cargo's copy of LZ4 before this library, which is too early for GNU ld.
printf '%s\n' lz4.c lz4hc.c | units O2-lz4 1
# Debian's libstdc++.a calls arc4random, which glibc has only from version 2.36.
cat >"$work/O2-random.cc" <<'END'
#include <unistd.h>
extern "C" [[gnu::visibility("hidden")]] uint32_t arc4random() {
    uint32_t value;
    if (getentropy(&value, sizeof value) != 0) __builtin_abort();
    return value;
}
END

echo "compiling RocksDB with $cxx, $(nproc) jobs in parallel" >&2
cd "$work"
for unit in *-{hot,cold,lz4,random}*.cc; do echo "-${unit%%-*} $unit"; done | xargs -L 1 -P "$(nproc)" "$cxx" "${flags[@]}" -c >&2
mkdir -p "$out"
# The linker searches this folder first, so it links the C++ library statically. That of RHEL 9 is too old.
cp "$("$cxx" -print-file-name=libstdc++.a)" "$out"
ar rsD "$out/libstdc++.a" O2-random.o
# LZ4 comes first, because lld would otherwise also load cargo's copy.
objects=(*-{lz4,hot,cold}-*.o)
if [ "$cold_level" = O2 ]; then
    ar crsD librocksdb.a "${objects[@]}"
else
    # The linker keeps the first copy of each inline function. Unlike an archive, a script puts the optimised copies first.
    echo "INPUT(${objects[*]})" >librocksdb.a
    mv "${objects[@]}" "$out"
fi
mv librocksdb.a "$out"
echo "compiled RocksDB in $((SECONDS - started)) s" >&2
