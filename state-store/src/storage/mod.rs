//! Stores the replicated state in two RocksDB databases. The first holds this director's identity and the control
//! group, and is always synced to disk. The second holds the Raft groups that store sessions, and is in memory
//! while the daemon runs.

mod batch;
pub mod format;
#[cfg(test)]
pub mod gate;
pub mod identity;
mod rocks;
pub mod sessions;
pub mod spare;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::StoreError;
pub use batch::{Batch, Step};

/// The kinds of record that a Raft group stores. Every key begins with the group's number, followed by a tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Tag {
    /// Log entries, by index.
    Entry = b'e',
    /// The term, vote and commit index.
    HardState = b'h',
    /// [`crate::codec::disk::GroupMeta`], written together with the checkpoint it describes.
    Meta = b'm',
    /// Records of the state machine.
    Record = b'r',
    /// Index and term of the last truncated entry.
    Truncated = b't',
}

/// Builds the key of one of a group's records.
pub fn key(group: u16, tag: Tag, rest: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(3 + rest.len());
    key.extend_from_slice(&group.to_be_bytes());
    key.push(tag as u8);
    key.extend_from_slice(rest);
    key
}

/// The first key after all keys of `tag`.
pub fn end(group: u16, tag: Tag) -> Vec<u8> {
    let mut key = key(group, tag, &[]);
    key[2] += 1;
    key
}

/// An iterator over keys and values in key order. An item is an error if a record cannot be read.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), StoreError>> + 'a>;

/// The storage engine behind a database.
pub trait Backend: Send + Sync {
    /// The location of the records, for use in error messages.
    fn location(&self) -> String;
    /// Reads one record.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;
    /// Writes a batch atomically. With `sync`, the batch and all earlier writes are on disk when this returns.
    fn write(&self, batch: &Batch, sync: bool) -> Result<(), StoreError>;
    /// The records from `from` up to (not including) `to`, in order.
    fn range(&self, from: &[u8], to: &[u8]) -> Rows<'_>;
}

/// A handle to a database. Clones share the same database.
#[derive(Clone)]
pub struct Database {
    backend: Arc<dyn Backend>,
    /// The directory that holds the spare copy of the director's identity.
    spare: Option<Arc<PathBuf>>,
    /// Lets tests stall or fail writes.
    #[cfg(test)]
    pub gate: gate::SharedGate,
}

impl Database {
    /// Opens or creates a database on the disk. Only one process can have it open.
    pub fn open(path: &Path) -> Result<Database, StoreError> {
        Ok(Database::with_backend(Arc::new(rocks::Rocks::open(path)?)))
    }

    /// Opens a database on a disk that may be full or read-only.
    pub fn open_read_only(path: &Path) -> Result<Database, StoreError> {
        Ok(Database::with_backend(Arc::new(rocks::Rocks::open_read_only(path)?)))
    }

    /// Creates a database on top of `backend`.
    pub fn with_backend(backend: Arc<dyn Backend>) -> Database {
        Database {
            backend,
            spare: None,
            #[cfg(test)]
            gate: gate::SharedGate::default(),
        }
    }

    /// Keeps a spare copy of the director's identity in this directory.
    pub fn with_spare(self, folder: &Path) -> Database {
        Database { spare: Some(Arc::new(folder.to_owned())), ..self }
    }

    /// Deletes a database that is not open.
    pub fn destroy(path: &Path) -> Result<(), StoreError> {
        match std::fs::remove_dir_all(path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(storage_error(path.display(), e))
            }
            _ => Ok(()),
        }
    }

    /// Reads one record.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.backend.get(key)
    }

    /// Writes a batch atomically. With `sync`, the batch is on disk when this function returns.
    pub fn write(&self, batch: &Batch, sync: bool) -> Result<(), StoreError> {
        #[cfg(test)]
        self.gate.pass().map_err(|e| storage_error(self.backend.location(), e))?;
        self.backend.write(batch, sync)
    }

    /// The records from `from` up to (not including) `to`, in order.
    pub fn range(&self, from: &[u8], to: &[u8]) -> Rows<'_> {
        self.backend.range(from, to)
    }

    /// Builds the error for corrupt records in this database.
    pub fn corrupt(&self, cause: impl std::fmt::Display) -> StoreError {
        damaged(self.backend.location(), cause)
    }
}

/// Deletes all records of a group.
pub fn wipe_group(batch: &mut Batch, group: u16) {
    let from = group.to_be_bytes().to_vec();
    let mut to = from.clone();
    to.push(u8::MAX);
    batch.delete_range(from, to);
}

pub(crate) fn storage_error(
    location: impl std::fmt::Display,
    cause: impl std::fmt::Display,
) -> StoreError {
    StoreError::Storage { location: location.to_string(), cause: cause.to_string() }
}

pub(crate) fn damaged(
    location: impl std::fmt::Display,
    cause: impl std::fmt::Display,
) -> StoreError {
    StoreError::Damaged { location: location.to_string(), cause: cause.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_database_cannot_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let first = Database::open(dir.path()).unwrap();
        assert!(matches!(Database::open(dir.path()), Err(StoreError::Locked(_))));
        drop(first);
        Database::open(dir.path()).unwrap();
    }

    #[test]
    fn records_of_different_groups_are_isolated() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        let mut batch = Batch::default();
        for group in [1, 2] {
            for index in 1..4u64 {
                batch.put(key(group, Tag::Entry, &index.to_be_bytes()), vec![group as u8]);
            }
            batch.put(key(group, Tag::HardState, &[]), *b"h");
        }
        db.write(&batch, false).unwrap();
        let rows = |group| db.range(&key(group, Tag::Entry, &[]), &end(group, Tag::Entry)).count();
        assert_eq!((rows(1), rows(2)), (3, 3));
        let mut batch = Batch::default();
        wipe_group(&mut batch, 1);
        db.write(&batch, true).unwrap();
        assert_eq!((rows(1), rows(2)), (0, 3));
        assert_eq!(db.get(&key(1, Tag::HardState, &[])).unwrap(), None);
    }
}
