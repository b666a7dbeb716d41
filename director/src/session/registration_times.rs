//! Records when a session was last registered for a flow key. A registration invalidates earlier denials ("no such
//! session" answers) for that key.
//!
//! A witness is a director that keeps a copy of another director's session until the session is replicated.
//!
//! A witness keeps registered sessions outside its session table, so a lookup does not find them. A worker that has
//! cached a denial for such a session must therefore query again. Keys with the same hash share a timestamp, which
//! causes an occasional needless query.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

use super::table::SessionTable;

/// The number of timestamps.
const TIMESTAMPS: usize = 8_192;

/// Timestamps (in table time), indexed by the hash of a key.
pub(super) struct RegistrationTimes {
    timestamps: Box<[AtomicU64]>,
    hasher: RandomState,
}

impl RegistrationTimes {
    pub(super) fn new(hasher: RandomState) -> RegistrationTimes {
        RegistrationTimes {
            timestamps: (0..TIMESTAMPS).map(|_| AtomicU64::new(0)).collect(),
            hasher,
        }
    }

    fn timestamp(&self, key: &FlowKey) -> Option<&AtomicU64> {
        self.timestamps.get(self.hasher.hash_one(key) as usize % TIMESTAMPS)
    }
}

impl SessionTable {
    /// Records that a session was registered for this key, which may be that of either direction.
    pub(super) fn note_registration(&self, key: &FlowKey) {
        if let Some(timestamp) = self.registrations.timestamp(key) {
            timestamp.store(self.now(), Ordering::Relaxed);
        }
    }

    /// Whether a session may have been registered for this key since `since_ms`.
    #[inline]
    pub fn registered_since(&self, key: &FlowKey, since_ms: u64) -> bool {
        let since = since_ms + crate::session::storage::record::TIME_BASE_MS;
        self.registrations.timestamp(key).is_some_and(|at| at.load(Ordering::Relaxed) >= since)
    }
}
