//! Implements a lock-free set of fixed size, in which a new value may replace any older value.
#![forbid(unsafe_code)]

use std::hash::Hash;
use std::sync::atomic::{AtomicU32, Ordering};

use ahash::RandomState;

/// The hashes of recently inserted values. The probability of a false positive is 1 in 2^31.
pub(in crate::session) struct Fingerprints {
    entries: Box<[AtomicU32]>,
    hasher: RandomState,
}

impl Fingerprints {
    /// Creates a set with one entry for each session, but with at least 2^12 and at most 2^20 entries.
    pub(in crate::session) fn new(sessions: u32, hasher: RandomState) -> Fingerprints {
        let entries = (0..sessions.clamp(1 << 12, 1 << 20)).map(|_| AtomicU32::new(0)).collect();
        Fingerprints { entries, hasher }
    }

    fn locate(&self, value: &impl Hash) -> (&AtomicU32, u32) {
        let hash = self.hasher.hash_one(value);
        (&self.entries[hash as u32 as usize % self.entries.len()], (hash >> 32) as u32 | 1)
    }

    pub(in crate::session) fn insert(&self, value: &impl Hash) {
        let (entry, fingerprint) = self.locate(value);
        entry.store(fingerprint, Ordering::Relaxed);
    }

    pub(in crate::session) fn remove(&self, value: &impl Hash) {
        let (entry, fingerprint) = self.locate(value);
        let _ = entry.compare_exchange(fingerprint, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(in crate::session) fn contains(&self, value: &impl Hash) -> bool {
        let (entry, fingerprint) = self.locate(value);
        entry.load(Ordering::Relaxed) == fingerprint
    }
}
