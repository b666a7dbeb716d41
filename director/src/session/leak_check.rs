//! Counts the resources that a table holds apart from its sessions. The simulation uses this to detect leaks after all
//! sessions have ended. The data structures are inspected directly, without relying on the statistics.
//!
//! L2 is the index from flow keys to sessions that all threads share. A port class is the set of local ports for one
//! local IP (LIP), backend and hash bucket.
#![forbid(unsafe_code)]

use super::table::SessionTable;

/// The remaining resources, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HeldResources {
    /// Keys in L2, of either direction. A local port is free when its reply key is not in L2.
    pub keys: u64,
    /// The number of local ports that the port classes count as used.
    pub ports: u64,
    /// The number of half-open sessions that the port classes count.
    pub half_open: u64,
    /// Slots of the slab that are not in use, not free and not waiting to be reclaimed.
    pub lost_slots: u64,
    /// Store records that the table refused and that are kept aside.
    pub refused: u64,
    /// Duplicate sessions that are kept aside until a client's segment selects one of the two sessions. Expired ones
    /// are not counted: they hold no resources and are overwritten when room is needed.
    pub duplicates: u64,
    /// Queued resets of half-open backend connections, and sessions queued to be registered again.
    pub queued: u64,
}

impl HeldResources {
    /// All counts with their names.
    pub fn named(&self) -> [(u64, &'static str); 7] {
        [
            (self.keys, "keys in the index"),
            (self.ports, "local ports in use"),
            (self.half_open, "half-open sessions in the quotas of port classes"),
            (self.lost_slots, "leaked slots"),
            (self.refused, "refused store records"),
            (self.duplicates, "duplicate sessions kept aside"),
            (self.queued, "queued resets or registrations"),
        ]
    }
}

impl SessionTable {
    /// Counts the resources held apart from sessions. The table must not change during the call.
    pub fn held_resources(&self) -> HeldResources {
        let (ports, half_open) = self.classes.totals();
        let (duplicates, queued) = self.duplicates.pending_counts(self.now());
        let unused = self.slab.unused() + u64::from(self.sessions());
        HeldResources {
            keys: self.l2.len() as u64,
            ports,
            half_open,
            lost_slots: u64::from(self.slab.high_water()).saturating_sub(unused),
            refused: self.refused.len() as u64,
            duplicates,
            queued,
        }
    }
}
