//! Holds the state for resolving duplicate sessions: the records that are kept aside, and the queues of pending work.
//!
//! A duplicate's record is *kept aside*, outside the session table, until the client's next segment shows which of the
//! two sessions the client uses.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::session::SessionRecord;
use parking_lot::Mutex;

use crate::session::Slot;
use crate::session::storage::half_open_reset::HalfOpenReset;
use crate::session::storage::key::PackedKey;

/// The capacity of each of the two queues. One holds backend connections to reset, and the other holds sessions to
/// register again with other directors.
pub(super) const QUEUE_CAPACITY: usize = 1_024;

/// The maximum number of duplicates kept aside. Any further duplicate is discarded, and the local session is kept.
pub(super) const MAX_CANDIDATES: usize = 1_024;

/// The maximum time for which a duplicate is kept aside, in milliseconds.
pub(super) const CANDIDATE_TIMEOUT_MS: u64 = 30_000;

/// Pending work and counters for duplicate sessions.
pub(in crate::session) struct DuplicateQueues {
    pub(super) candidates: Mutex<HashMap<PackedKey, (u64, SessionRecord), RandomState>>,
    pub(super) resets: ArrayQueue<HalfOpenReset>,
    pub(super) to_reregister: ArrayQueue<Slot>,
    pub(super) adopted: AtomicU64,
    pub(super) rejected: AtomicU64,
    #[cfg(feature = "simulation")]
    pub(super) is_check_disabled: std::sync::atomic::AtomicBool,
}

impl DuplicateQueues {
    pub(in crate::session) fn new() -> DuplicateQueues {
        DuplicateQueues {
            // Allocate twice the capacity, so that the map never grows. Workers insert into it and must not allocate.
            candidates: Mutex::new(HashMap::with_capacity_and_hasher(
                2 * MAX_CANDIDATES,
                RandomState::new(),
            )),
            resets: ArrayQueue::new(QUEUE_CAPACITY),
            to_reregister: ArrayQueue::new(QUEUE_CAPACITY),
            adopted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            #[cfg(feature = "simulation")]
            is_check_disabled: Default::default(),
        }
    }

    /// The number of unexpired duplicates kept aside, and the number of queued items.
    #[cfg(feature = "simulation")]
    pub(in crate::session) fn pending_counts(&self, now: u64) -> (u64, u64) {
        let candidates = self.candidates.lock();
        let candidates =
            candidates.values().filter(|(since, _)| now < since + CANDIDATE_TIMEOUT_MS).count();
        (candidates as u64, (self.resets.len() + self.to_reregister.len()) as u64)
    }

    /// Returns the number of local sessions that were replaced by their duplicate, and the number that were kept.
    pub(in crate::session) fn counts(&self) -> (u64, u64) {
        (self.adopted.load(Ordering::Relaxed), self.rejected.load(Ordering::Relaxed))
    }
}
