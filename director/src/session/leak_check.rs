//! Counts the resources that a session table holds apart from its sessions. The simulation uses the counts to detect
//! leaks after all sessions have ended. The code inspects the data structures directly, without relying on statistics.
#![forbid(unsafe_code)]

use crate::session::Inspection;

/// The remaining resources, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HeldResources {
    /// The number of keys, of either direction, in the shared session index. A local port is in use as long as the
    /// index contains the key of the backend's replies to that port.
    pub keys: u64,
    /// The number of local ports that the port classes count as used.
    pub ports: u64,
    /// The number of half-open sessions that the port classes count.
    pub half_open: u64,
    /// The number of slots in the array of session records that are neither in use, free nor waiting to be reclaimed.
    pub lost_slots: u64,
    /// The number of replicated session records that the table could not insert and that are kept for a retry.
    pub refused: u64,
    /// The number of duplicate sessions (second sessions for one connection) that are kept until a client's segment
    /// shows which session is in use. Expired duplicates are not counted, because they hold no resources and are
    /// overwritten when room is needed.
    pub duplicates: u64,
    /// The number of queued resets of half-open backend connections, plus the number of sessions that are queued to be
    /// registered again with other directors.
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

impl Inspection<'_> {
    /// Counts the resources held apart from sessions. The table must not change during the call.
    pub fn held_resources(self) -> HeldResources {
        let (ports, half_open) = self.table.classes.totals();
        let (duplicates, queued) = self.table.duplicates.pending_counts(self.table.now());
        let unused = self.table.slab.unused() + u64::from(self.table.sessions());
        HeldResources {
            keys: self.table.l2.len() as u64,
            ports,
            half_open,
            lost_slots: u64::from(self.table.slab.high_water()).saturating_sub(unused),
            refused: self.table.refused.len() as u64,
            duplicates,
            queued,
        }
    }
}
