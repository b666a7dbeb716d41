//! Implements [`super::Backend`] with RocksDB.

use std::path::{Path, PathBuf};

use rocksdb::{
    DB, DBCompressionType, DBRecoveryMode, Direction, ErrorKind, IteratorMode, Options, WriteBatch,
    WriteOptions,
};

use super::batch::{Batch, Step};
use super::{Backend, Rows, damaged, storage_error};
use crate::error::StoreError;

/// The size of a memtable, which holds recent writes until they are flushed to a file.
const MEMTABLE_BYTES: usize = 8 << 20;

/// The maximum number of memtables. More than two exist only while flushes lag behind the writes.
const MAX_MEMTABLES: i32 = 12;

/// The size of the block cache. It is small because a block is rarely read twice. With the default of 32 MiB, the
/// daemon's memory would grow for hours without benefit.
const CACHE_BYTES: usize = 1 << 20;

/// The version of RocksDB's table files. A newer RocksDB may have other defaults for this version and for the checksum.
/// After a downgrade, the previous release would treat such files as damaged.
const TABLE_FORMAT: i32 = 7;

/// An open database.
pub struct Rocks {
    db: DB,
    path: PathBuf,
}

impl Rocks {
    /// Opens or creates a database. Only one process can have it open.
    pub fn open(path: &Path) -> Result<Rocks, StoreError> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compression_type(DBCompressionType::Lz4);
        // The database is hardly read while the daemon runs, so large memtables would only occupy memory. The limits
        // of level 0 are raised to match, so that a compaction still merges 128 MiB at once.
        options.set_write_buffer_size(MEMTABLE_BYTES);
        options.set_max_write_buffer_number(MAX_MEMTABLES);
        options.set_level_zero_file_num_compaction_trigger(16);
        options.set_level_zero_slowdown_writes_trigger(96);
        options.set_level_zero_stop_writes_trigger(128);
        options.set_max_background_jobs(2);
        options.set_max_total_wal_size(256 << 20);
        options.set_keep_log_file_num(2);
        // Periodic statistics would be an idle director's only writes.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_max_open_files(256);
        let mut tables = rocksdb::BlockBasedOptions::default();
        tables.set_format_version(TABLE_FORMAT);
        tables.set_checksum_type(rocksdb::ChecksumType::XXH3);
        tables.set_block_cache(&rocksdb::Cache::new_lru_cache(CACHE_BYTES));
        options.set_block_based_table_factory(&tables);
        // A truncated write at the end of the write-ahead log was never acknowledged, so it can be dropped. Corruption
        // earlier in that log must be an error. By default, RocksDB would silently drop everything after the corrupt
        // record.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        let db = DB::open(&options, path).map_err(|e| {
            if e.kind() == ErrorKind::IOError && e.as_ref().contains("/LOCK: ") {
                StoreError::Locked(path.to_owned())
            } else {
                error(path, e)
            }
        })?;
        Ok(Rocks { db, path: path.to_owned() })
    }

    /// Opens a database without writing to its directory.
    pub fn open_read_only(path: &Path) -> Result<Rocks, StoreError> {
        let db = DB::open_for_read_only(&Options::default(), path, false);
        Ok(Rocks { db: db.map_err(|e| error(path, e))?, path: path.to_owned() })
    }

    fn error(&self, cause: rocksdb::Error) -> StoreError {
        error(&self.path, cause)
    }
}

/// Converts a RocksDB error. An error that indicates lost records becomes `Damaged`. Any other failure, such as a full
/// disk or a missing permission, becomes `Storage`.
fn error(path: &Path, cause: rocksdb::Error) -> StoreError {
    let is_data_loss = |text: &str| {
        text.contains("Input/output error") || text.contains("No such file or directory")
    };
    match cause.kind() {
        ErrorKind::Corruption => damaged(path.display(), cause),
        ErrorKind::IOError if is_data_loss(cause.as_ref()) => damaged(path.display(), cause),
        _ => storage_error(path.display(), cause),
    }
}

impl Backend for Rocks {
    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get(key).map_err(|e| self.error(e))
    }

    fn write(&self, batch: &Batch, sync: bool) -> Result<(), StoreError> {
        let mut all = WriteBatch::default();
        for step in batch.steps() {
            match step {
                Step::Put(key, value) => all.put(key, value),
                Step::Delete(key) => all.delete(key),
                Step::DeleteRange(from, to) => all.delete_range(from, to),
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        self.db.write_opt(all, &options).map_err(|e| self.error(e))
    }

    fn range(&self, from: &[u8], to: &[u8]) -> Rows<'_> {
        let mut options = rocksdb::ReadOptions::default();
        options.set_iterate_upper_bound(to.to_vec());
        let rows = self.db.iterator_opt(IteratorMode::From(from, Direction::Forward), options);
        Box::new(rows.map(|row| match row {
            Ok((key, value)) => Ok((key.into_vec(), value.into_vec())),
            Err(e) => Err(self.error(e)),
        }))
    }
}
