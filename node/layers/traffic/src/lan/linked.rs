//! Determines which peers have been reachable for long enough that addresses may move to or from them. This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::cluster::DirectorId;

/// The time for which the store must have reached a director before addresses move to or from that director. After a
/// partition, the two directors use this time to register and replicate the sessions that only one of them has.
const LINKED_MS: u64 = 2_000;

/// For each director, the time since which it has been reachable by the store.
#[derive(Debug, Default)]
pub struct Linked(BTreeMap<DirectorId, u64>);

impl Linked {
    /// Records the directors that the store can reach now (`up`). Returns the directors that have been reachable for at
    /// least `LINKED_MS`.
    pub fn observe(
        &mut self,
        up: impl Iterator<Item = DirectorId>,
        now_ms: u64,
    ) -> BTreeSet<DirectorId> {
        self.0 = up.map(|id| (id, self.0.get(&id).copied().unwrap_or(now_ms))).collect();
        self.0
            .iter()
            .filter(|(_, since)| now_ms >= **since + LINKED_MS)
            .map(|(id, _)| *id)
            .collect()
    }
}
