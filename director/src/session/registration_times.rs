//! Records when another director last registered a session with this director, for each flow key.
//!
//! A director registers each new session with other directors, its *witnesses*, which keep a copy until the session is
//! replicated. A worker's lookup does not find these copies.
//!
//! The worker may have cached a "no such session" answer to an earlier query for the key. If a session has been
//! registered since then, that answer is outdated and the worker must query again. Keys with the same hash share a
//! timestamp, which causes an occasional needless query.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

use super::storage::fingerprints::Fingerprints;
use super::table::SessionTable;

const TIMESTAMPS: usize = 8_192;

/// Timestamps from the session table's clock, indexed by the hash of a key.
pub(super) struct RegistrationTimes {
    timestamps: Box<[AtomicU64]>,
    /// Hashes of the most recently registered keys. Unlike the timestamps, the hashes distinguish a registered key from
    /// a forged key.
    fingerprints: Fingerprints,
    hasher: RandomState,
}

impl RegistrationTimes {
    pub(super) fn new(max_sessions: u32, hasher: RandomState) -> RegistrationTimes {
        RegistrationTimes {
            timestamps: (0..TIMESTAMPS).map(|_| AtomicU64::new(0)).collect(),
            fingerprints: Fingerprints::new(max_sessions, hasher.clone()),
            hasher,
        }
    }

    fn timestamp(&self, key: &FlowKey) -> Option<&AtomicU64> {
        self.timestamps.get(self.hasher.hash_one(key) as usize % TIMESTAMPS)
    }
}

/// The registrations of young sessions: those to send, and those that have arrived.
#[derive(Clone, Copy)]
pub struct Registrations<'t> {
    pub(super) table: &'t SessionTable,
}

impl Registrations<'_> {
    /// Records that a session was registered for this key. The key may belong to either direction of the session.
    pub(crate) fn note(self, key: &FlowKey) {
        self.table.registrations.fingerprints.insert(key);
        if let Some(timestamp) = self.table.registrations.timestamp(key) {
            timestamp.store(self.table.now(), Ordering::Relaxed);
        }
    }

    /// Forgets that a flow key was registered. Called when a query has been answered without finding the session. The
    /// registration would otherwise cause further queries for the key.
    pub(crate) fn forget(self, key: &FlowKey) {
        self.table.registrations.fingerprints.remove(key);
    }

    /// Whether a session was registered for this key. False negatives are possible, because registering another key may
    /// overwrite this key's fingerprint.
    pub fn was_registered(self, key: &FlowKey) -> bool {
        self.table.registrations.fingerprints.contains(key)
    }

    /// Whether a session may have been registered for this key since `since_ms`.
    #[inline]
    pub fn registered_since(self, key: &FlowKey, since_ms: u64) -> bool {
        let since = since_ms + crate::session::storage::record::TIME_BASE_MS;
        self.table
            .registrations
            .timestamp(key)
            .is_some_and(|at| at.load(Ordering::Relaxed) >= since)
    }
}
