//! Opens the session database in memory if there is room, and continues on the disk if the memory fills up.
//!
//! The database needs as much free memory as its own size, so it never takes more than about half of its file system
//! between compactions. A session group writes a checkpoint after 128 KiB of log plus 1 KiB for each of its sessions,
//! but at most 8 MiB. It usually keeps the log since the previous checkpoint, and a leader keeps up to twice as much
//! for a follower that lags. Obsolete records take further space until they are compacted.
//!
//! The figures in `docs/concepts/sizing.md` are from two cores. The writes are the sectors that the holder's ext4
//! received in 30 s, and the sizes at 5,000 connections a second are from five minutes with 330,000 sessions.

mod files;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::rocks::Rocks;
use super::{Backend, Batch, Database, Rows, storage_error};
use crate::error::StoreError;
pub use files::SessionFiles;

/// The free memory is checked after this many bytes have been written.
const CHECK_BYTES: usize = 1 << 20;

/// A range is read in pages of about this size, so that the database can move between two pages.
const PAGE_BYTES: usize = 64 << 10;

const NO_ROOM: &str = "the memory file system is nearly full";

type Row = (Vec<u8>, Vec<u8>);

/// Opens or creates the session database. Without `memory_dir`, it is on the disk.
pub fn open(files: SessionFiles, memory_dir: Option<&Path>) -> Result<Database, StoreError> {
    if let Some(dir) = memory_dir.filter(|_| !files.are_in_memory())
        && let Err(error) = files.move_to_memory(dir)
    {
        // The link must not be used unless it is known to be on the disk.
        files.move_to_disk()?;
        let dir = dir.display();
        tracing::warn!(%dir, %error, "cannot keep the sessions in memory; writing them to the disk");
    }
    if files.are_in_memory() && !files.have_room() {
        leave_memory(&files, NO_ROOM)?;
    }
    let rocks = match Rocks::open(&files.path()) {
        Err(StoreError::Storage { cause, .. }) if files.are_in_memory() => {
            leave_memory(&files, &cause)?;
            Rocks::open(&files.path())
        }
        other => other,
    };
    let state = State { rocks: Ok(rocks?), is_in_memory: files.are_in_memory() };
    let backend = Movable { files, state: RwLock::new(state), unchecked: AtomicUsize::new(0) };
    Ok(Database::with_backend(Arc::new(backend)))
}

fn leave_memory(files: &SessionFiles, cause: &str) -> Result<(), StoreError> {
    tracing::warn!(cause, "moving the sessions from memory to the disk until the next start");
    files.move_to_disk()
}

struct State {
    /// The open database, or the reason why it could not be opened again after a move.
    rocks: Result<Rocks, String>,
    is_in_memory: bool,
}

/// A database that moves to the disk while it is in use.
struct Movable {
    files: SessionFiles,
    state: RwLock<State>,
    /// The bytes that were written since the last check of the free memory.
    unchecked: AtomicUsize,
}

impl Movable {
    fn rocks<'s>(&self, state: &'s State) -> Result<&'s Rocks, StoreError> {
        state.rocks.as_ref().map_err(|cause| storage_error(self.location(), cause))
    }

    /// Closes the database, moves it to the disk and opens it there, unless another thread has done so.
    fn reopen_on_disk(&self, cause: &str) -> Result<(), StoreError> {
        let mut state = self.state.write();
        if std::mem::take(&mut state.is_in_memory) {
            state.rocks = Err("the database is closed".to_owned());
            let opened =
                leave_memory(&self.files, cause).and_then(|()| Rocks::open(&self.files.path()));
            state.rocks = opened.map_err(|e| e.to_string());
        }
        self.rocks(&state).map(drop)
    }

    fn is_check_due(&self, written: usize) -> bool {
        self.unchecked.fetch_add(written, Ordering::Relaxed) + written >= CHECK_BYTES
            && self.unchecked.swap(0, Ordering::Relaxed) > 0
    }

    /// Reads the first records of a range. Also returns the key at which to continue, unless the range has ended.
    fn page(&self, from: &[u8], to: &[u8]) -> Result<(Vec<Row>, Option<Vec<u8>>), StoreError> {
        let state = self.state.read();
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for row in self.rocks(&state)?.range(from, to) {
            let (key, value) = row?;
            if bytes >= PAGE_BYTES {
                return Ok((rows, Some(key)));
            }
            bytes += key.len() + value.len();
            rows.push((key, value));
        }
        Ok((rows, None))
    }
}

impl Backend for Movable {
    fn location(&self) -> String {
        self.files.path().display().to_string()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.rocks(&self.state.read())?.get(key)
    }

    fn write(&self, batch: &Batch, sync: bool) -> Result<(), StoreError> {
        let state = self.state.read();
        let result = self.rocks(&state)?.write(batch, sync);
        if !state.is_in_memory {
            return result;
        }
        drop(state);
        match result {
            // The failed batch may have reached the log, but a batch has the same effect if it is written twice.
            Err(error) => {
                self.reopen_on_disk(&error.to_string())?;
                self.write(batch, sync)
            }
            Ok(()) if self.is_check_due(batch.bytes()) && !self.files.have_room() => {
                self.reopen_on_disk(NO_ROOM)
            }
            Ok(()) => Ok(()),
        }
    }

    fn range(&self, from: &[u8], to: &[u8]) -> Rows<'_> {
        let (mut next, to) = (Some(from.to_vec()), to.to_vec());
        let pages = std::iter::from_fn(move || {
            Some(match self.page(&next.take()?, &to) {
                Ok((rows, rest)) => {
                    next = rest;
                    rows.into_iter().map(Ok).collect()
                }
                Err(error) => vec![Err(error)],
            })
        });
        Box::new(pages.flatten())
    }
}
