#!/usr/bin/env bash
# Cargo starts rustc through this script in deploy/build.sh. It delays the programs that link RocksDB until the library
# exists.
if [ "${CARGO_PKG_NAME:-}" = holdfast-node ] && [ -n "${CARGO_BIN_NAME:-}" ]; then
    flock "$ROCKSDB_LIB_DIR" test -e "$ROCKSDB_LIB_DIR/librocksdb.a" || exit
fi
exec ${HOLDFAST_RUSTC_WRAPPER:+"$HOLDFAST_RUSTC_WRAPPER"} "$@"
