//! Determines which peers have been reachable for long enough that addresses may move to or from them. This module does
//! no I/O.
//!
//! During a partition, each side holds all addresses. Hosts may still reach both sides, for example if port isolation
//! separates only the directors. New connections then work, although some need a retransmission when one side announces
//! the other side's LIPs. When the partition heals, both holders of an address forward for two to eight seconds while
//! they exchange sessions.
//!
//! If only the traffic between directors is blocked, and no member can relay it, a holder that has lost the majority
//! gives its addresses to a director that has not. New connections wait meanwhile, and succeed when the client repeats
//! its SYN.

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
