//! Implements a director's session table, which stores, looks up and replicates sessions.
//!
//! - [`SessionTable`] consists of the *slab* and *L2*. The slab is a preallocated array with one record per session.
//!   L2 is the index shared by all threads. It maps the keys of both directions to a [`Slot`], an index into the slab.
//! - The table itself only finds and frees sessions. Every other job has a borrowed *view*, such as
//!   [`SessionTable::half_open`] or [`SessionTable::copies`]. `views.rs` lists them.
//! - [`FlowCache`] is L1, one worker's private index over the same slab.
//! - [`Sweeper`] scans the slab, frees ended sessions, and collects the changes to propose to the store.
//! - `impl SessionSink for SessionTable` receives the changes that the store has applied.
//!
//! # Slot validity
//!
//! A [`Slot`] is only an index, so it can outlive its session. Three rules make such a stale slot harmless:
//! 1. Before a slot found in L1 is used, the full key is compared with the record. The comparison never sees a
//!    half-written record, because the record's words are atomics protected by a sequence lock.
//! 2. A freed slot is reused only after every [`WorkerHandle`] has passed a *quiescent point*, at which the worker
//!    holds no slot. A worker marks that point by calling [`WorkerHandle::quiescent`] between batches of packets. A
//!    slot that is kept across batches must be looked up again or checked with [`SessionTable::verify`].
//! 3. Threads without a handle, such as those of the store and the admin API, register as *guests* while they access
//!    records. A registered guest delays the reuse of slots, like a worker that has not reached a quiescent point.
//!
//! A slot is therefore never given to another session while a thread is using the slot. The session may end meanwhile,
//! but the effect is the same as if the current packet had arrived just before the end.
//!
//! # How a worker uses the table
//!
//! ```text
//! table.tick(now_ms);                                       once a batch
//! cache.lookup_batch(&table, &keys, &mut found);            L1
//! match table.lookup(&key) { Found(slot, side) => .. }      L2, then cache.insert(&key, slot, side)
//! let session = table.session(slot);                        a Copy handle with accessor methods
//! session.reply(); session.touch(Side::Client, now_ms, seq_end, ack); session.set_flags(..);
//! table.opener().open(NewSession { .. }, now_ms)            ReplyTaken: next port; ClassFull: next LIP
//! table.remote().install(&record, now_ms)                   the answer to a query
//! handle.quiescent();                                       between batches
//! ```
//!
//! # Time
//!
//! `now_ms` is CLOCK_MONOTONIC in milliseconds, and is always passed in by the caller. The store passes no time when it
//! calls the table, so the table keeps the latest time that any thread passed to [`SessionTable::tick`].
//! That method must be called before the store first calls the table.

// Only `storage::shared_memory` needs unsafe code. Every other file forbids it.
#![deny(unsafe_code)]

mod access_log;
mod backend_counters;
mod commits;
mod copies;
mod flow_cache;
mod flow_entries;
mod fragment_table;
mod handle;
mod inspection;
#[cfg(feature = "simulation")]
mod leak_check;
mod lifecycle;
mod registration_times;
mod replication;
mod shards;
mod state;
mod stats;
mod storage;
mod table;
mod tenure;
#[cfg(test)]
mod tests;
mod udp_replies;
mod views;

pub use access_log::{AccessLog, EndReason, EndedSession};
pub use backend_counters::BackendCounters;
pub use commits::Commits;
pub(crate) use commits::{Inbox, MAX_ACKNOWLEDGEMENTS};
pub use copies::Copies;
pub use flow_cache::{CacheStats, FlowCache};
pub use flow_entries::FlowEntries;
pub(crate) use flow_entries::LaneRequest;
pub use fragment_table::Fragments;
pub use handle::Session;
pub use inspection::Inspection;
#[cfg(feature = "simulation")]
pub use leak_check::HeldResources;
pub(crate) use lifecycle::binding::resolve_client;
pub(crate) use lifecycle::finished::QUIET_MS;
pub use lifecycle::forced_removal::Removal;
pub use lifecycle::idle_expiry::{Expiry, PROBES_PER_SECOND, Probe};
pub use lifecycle::open::{NewSession, OpenError, Opener};
pub use lifecycle::room::Room;
pub use lifecycle::sweep::{SweepPolicy, SweepProgress, Sweeper};
pub use lifecycle::syn_flood::HalfOpen;
pub use lifecycle::tentative::Tentative;
pub use registration_times::Registrations;
pub(crate) use replication::duplicate::MIN_UNANSWERED_SYN_MS;
pub use replication::duplicate::{DuplicateVerdict, Duplicates};
pub use replication::flush::Flush;
pub use replication::remote_records::Remote;
#[cfg(not(all(test, feature = "loom")))]
pub use replication::restart_recovery::{PreviousSlab, RecoveryError, Restart};
pub use replication::young_sessions::YoungScan;
pub use shards::Shards;
pub use stats::{PassCounts, TableStats};
pub use storage::half_open_reset::HalfOpenReset;
pub use storage::quiescence::WorkerHandle;
pub use table::{Lookup, SessionTable, TableHooks};
pub(crate) use tenure::Tenure;

/// The index of a session's record in the slab. A slot may outlive its session; see the module's documentation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Slot(u32);

impl Slot {
    pub(crate) fn from_index(index: u32) -> Slot {
        Slot(index)
    }

    /// The index as a number, below the table's capacity.
    pub fn index(self) -> u32 {
        self.0
    }
}

/// The direction of a session that a key belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Side {
    /// From the client to the VIP.
    Client,
    /// From the backend to the LIP.
    Backend,
}
