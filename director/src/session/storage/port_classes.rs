//! Counts the local ports in use in each port class: the total, and the numbers of half-open and finished sessions.
//!
//! Classes are hashed into a fixed array of counters, so counting needs no allocation and no lookup. Two classes may
//! share a counter; with 2,560 classes, about one class in 25 does. Such classes share one half-open quota, and their
//! free ports are underestimated, which is safe.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

use ahash::RandomState;
use holdfast_schema::session::ForwardingMode;

use super::key::PackedKey;
use crate::tables::CLASS_PORTS;

const COUNTERS: usize = 1 << 16;

/// The maximum number of half-open sessions in a class, which is a quarter of the class's ports.
pub(in crate::session) const CLASS_HALF_OPEN: u32 = CLASS_PORTS / 4;

/// The counter index for modes other than full NAT. Those sessions use the client's own port, so no quota applies.
const NO_QUOTA: usize = COUNTERS;

/// The mask of the local port's upper ten bits in the last word of a reply key. The lower six bits are the bucket.
const NON_BUCKET_BITS: u64 = 0xffc0 << 16;

pub(in crate::session) struct ClassCounts {
    hasher: RandomState,
    used: Vec<AtomicU32>,
    half_open: Vec<AtomicU32>,
    finished: Vec<AtomicI32>,
    usable: AtomicU32,
}

fn zeros<T: Default>() -> Vec<T> {
    std::iter::repeat_with(T::default).take(COUNTERS).collect()
}

fn decrement(count: &AtomicU32) {
    // The count saturates at zero. Only a decrement without a matching increment could take it lower.
    let outcome = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
    debug_assert!(outcome.is_ok(), "a class count went below zero");
}

impl ClassCounts {
    pub(in crate::session) fn new(hasher: RandomState) -> ClassCounts {
        ClassCounts {
            hasher,
            used: zeros(),
            half_open: zeros(),
            finished: zeros(),
            usable: CLASS_PORTS.into(),
        }
    }

    /// The counter index of a reply key's class. Only the bucket bits of the local port are hashed.
    pub(in crate::session) fn counter_index(&self, reply: &PackedKey) -> usize {
        let mut class = *reply;
        class.0[4] &= !NON_BUCKET_BITS;
        self.hasher.hash_one(class) as usize % COUNTERS
    }

    /// The counter index for a half-open session with this reply key.
    pub(in crate::session) fn half_open_index(
        &self,
        reply: &PackedKey,
        mode: ForwardingMode,
    ) -> usize {
        if mode == ForwardingMode::FullNat { self.counter_index(reply) } else { NO_QUOTA }
    }

    pub(in crate::session) fn used(&self, index: usize) -> u32 {
        self.used[index % COUNTERS].load(Ordering::Relaxed)
    }

    /// The number of used ports whose sessions do not yield them.
    pub(in crate::session) fn live(&self, index: usize) -> u32 {
        let finished = self.finished[index % COUNTERS].load(Ordering::Relaxed);
        self.used(index).saturating_add_signed(-finished)
    }

    pub(in crate::session) fn add_finished(&self, index: usize, change: i32) {
        self.finished[index % COUNTERS].fetch_add(change, Ordering::Relaxed);
    }

    pub(in crate::session) fn set_usable(&self, ports: u32) {
        self.usable.store(ports, Ordering::Relaxed);
    }

    /// Whether live sessions use half of the ports available to new sessions. The result may become true too early,
    /// because the count also includes occupied ports that are unavailable to new sessions. In that case, the director
    /// starts freeing expired sessions and marking new ones as tentative sooner than necessary.
    pub(in crate::session) fn is_half_used(&self, index: usize) -> bool {
        self.live(index) >= self.usable.load(Ordering::Relaxed) / 2
    }

    /// The number of half-open sessions at this counter index.
    pub(in crate::session) fn half_open(&self, index: usize) -> u32 {
        if index == NO_QUOTA { 0 } else { self.half_open[index % COUNTERS].load(Ordering::Relaxed) }
    }

    /// The total numbers of used ports and of half-open sessions, over all classes.
    #[cfg(feature = "simulation")]
    pub(in crate::session) fn totals(&self) -> (u64, u64) {
        let total = |counts: &[AtomicU32]| {
            counts.iter().map(|count| u64::from(count.load(Ordering::Relaxed))).sum()
        };
        (total(&self.used), total(&self.half_open))
    }

    pub(in crate::session) fn occupy(&self, index: usize) {
        self.used[index % COUNTERS].fetch_add(1, Ordering::Relaxed);
    }

    pub(in crate::session) fn release(&self, index: usize) {
        decrement(&self.used[index % COUNTERS]);
    }

    /// Counts a half-open session, unless the class already has `limit` of them. Returns whether the session was
    /// counted.
    pub(in crate::session) fn begin_half_open(&self, index: usize, limit: u32) -> bool {
        if index == NO_QUOTA {
            return true;
        }
        let add = |n: u32| (n < limit).then(|| n + 1);
        self.half_open[index % COUNTERS]
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }

    pub(in crate::session) fn end_half_open(&self, index: usize) {
        if index != NO_QUOTA {
            decrement(&self.half_open[index % COUNTERS]);
        }
    }
}
