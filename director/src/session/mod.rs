//! A director's session table: storage, lookup and replication of sessions.
//!
//! - [`SessionTable`] consists of the slab and L2. The slab has one record per session, in memory that is allocated
//!   once. L2 is the index shared by all threads, and maps the keys of both directions to a [`Slot`].
//! - [`FlowCache`] is L1, one worker's private index over the same slab.
//! - [`Sweeper`] scans the slab, frees ended sessions, and collects the changes to propose to the store.
//! - `impl SessionSink for SessionTable` receives the changes that the store has applied.
//!
//! # Slot validity
//!
//! A [`Slot`] is an index, so it can be stale. Three rules make that harmless:
//! 1. Before a slot found in L1 is used, the full key is compared with the record. The comparison is exact, because
//!    the record's words are atomics protected by a sequence lock.
//! 2. A freed slot is reused only after every [`WorkerHandle`] has passed a quiescent point. So a slot that a worker
//!    looked up keeps its session until that worker calls [`WorkerHandle::quiescent`], which it does between batches,
//!    when it holds no slot. A slot kept across batches must be looked up again or checked with
//!    [`SessionTable::verify`].
//! 3. Threads without a handle, such as those of the store and the admin API, register as *guests* while they access
//!    records. A guest counts like a worker that has not been quiescent.
//!
//! So a slot never changes its session while a thread is using it. The session may have ended, which has the same
//! effect as if its last packet had arrived a moment earlier.
//!
//! # How a worker uses it
//!
//! ```text
//! table.tick(now_ms);                                       once a batch
//! cache.lookup_batch(&table, &keys, &mut found);            L1
//! match table.lookup(&key) { Found(slot, side) => .. }      L2, then cache.insert(&key, slot, side)
//! let session = table.session(slot);                        a Copy handle with accessor methods
//! session.reply(); session.touch(Side::Client, now_ms, seq_end, ack); session.set_flags(..);
//! table.open(NewSession { .. }, now_ms)                     ReplyTaken: next port; ClassFull: next LIP
//! table.install(&record, now_ms)                            the answer to a query
//! handle.quiescent();                                       between batches
//! ```
//!
//! # Time
//!
//! `now_ms` is CLOCK_MONOTONIC in milliseconds, and is always passed in by the caller. The store's calls carry no
//! time, so the table keeps the latest time that workers or the sweep passed to [`SessionTable::tick`]. That method
//! must be called before the store's first call.

// Only `memory` and `mapping` need unsafe code. Every other file forbids it.
#![deny(unsafe_code)]

mod accept;
mod accounts;
mod cache;
mod classes;
mod expiring;
mod flood;
mod flush;
#[cfg(not(all(test, feature = "loom")))]
mod former;
mod fragments;
mod handle;
mod heard;
mod index;
mod key;
mod lane;
#[cfg(feature = "simulation")]
mod leftovers;
#[cfg(not(all(test, feature = "loom")))]
mod mapping;
mod memory;
mod open;
mod quiescence;
mod reborn;
mod record;
mod refused;
mod removal;
mod rest;
mod sink;
mod slab;
mod stats;
mod sweep;
mod sync;
mod table;
#[cfg(test)]
mod tests;
mod transition;
mod twin;
mod young;

pub use cache::{CacheStats, FlowCache};
pub use expiring::{PROBES_PER_SECOND, Probe, Rest};
#[cfg(not(all(test, feature = "loom")))]
pub use former::{Former, Unusable};
pub use handle::Session;
#[cfg(feature = "simulation")]
pub use leftovers::Leftovers;
pub(crate) use memory::prefetch;
pub use open::{NewSession, OpenError};
pub use quiescence::WorkerHandle;
pub use stats::{PassCounts, TableStats};
pub use sweep::{SweepPolicy, SweepProgress, Sweeper};
pub use table::{CLASS_PORTS, Lookup, SessionTable};
pub use twin::{HalfOpenReset, TwinVerdict};
pub use young::YoungWalk;

/// Index of a session's record in the slab. May be stale; see the module's documentation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Slot(u32);

impl Slot {
    /// The index as a number, below the table's capacity.
    pub fn index(self) -> u32 {
        self.0
    }
}

/// Which direction of a session a key belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Side {
    /// From the client to the VIP.
    Client,
    /// From the backend to the LIP.
    Backend,
}
