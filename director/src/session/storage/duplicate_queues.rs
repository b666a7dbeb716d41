//! Holds the state for resolving duplicate sessions: the records that are kept aside, and the queues of pending work.
//!
//! A duplicate's record is *kept aside*, outside the session table, until the client's next segment shows which of the
//! two sessions the client uses.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;
use parking_lot::Mutex;

use super::key::PackedKey;
use crate::counter_slots::CounterSlot;
use crate::session::Slot;

/// The capacity of each of the two queues. One holds backend connections to reset, and the other holds sessions to
/// register again with other directors.
pub(in crate::session) const QUEUE_CAPACITY: usize = 1_024;

/// The maximum number of duplicates kept aside. Any further duplicate is discarded, and the local session is kept.
pub(in crate::session) const MAX_CANDIDATES: usize = 1_024;

/// The maximum time for which a duplicate is kept aside, in milliseconds.
pub(in crate::session) const CANDIDATE_TIMEOUT_MS: u64 = 30_000;

/// The backend's side of a half-open connection that is to be reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HalfOpenReset {
    /// The flow key from the backend to the LIP.
    pub reply: FlowKey,
    /// The sequence number to send. A reset uses the number that the backend expects next, and a probe uses the number
    /// of the original SYN.
    pub seq: u32,
    /// Whether to repeat the SYN instead of sending a reset, to learn whether the connection is still half-open.
    pub is_probe: bool,
    /// The index of the counters for the session's listener and backend. `None` if this reset follows a probe that was
    /// already counted.
    pub(crate) counter_slot: Option<CounterSlot>,
}

/// Pending work and counters for duplicate sessions.
pub(in crate::session) struct Duplicates {
    pub(in crate::session) candidates: Mutex<HashMap<PackedKey, (u64, SessionRecord), RandomState>>,
    pub(in crate::session) resets: ArrayQueue<HalfOpenReset>,
    pub(in crate::session) to_reregister: ArrayQueue<Slot>,
    pub(in crate::session) adopted: AtomicU64,
    pub(in crate::session) rejected: AtomicU64,
}

impl Duplicates {
    pub(in crate::session) fn new() -> Duplicates {
        Duplicates {
            // Allocate twice the capacity, so that the map never grows. Workers insert into it and must not allocate.
            candidates: Mutex::new(HashMap::with_capacity_and_hasher(
                2 * MAX_CANDIDATES,
                RandomState::new(),
            )),
            resets: ArrayQueue::new(QUEUE_CAPACITY),
            to_reregister: ArrayQueue::new(QUEUE_CAPACITY),
            adopted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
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
