//! Keeps tombstones, which mark closed sessions that expired recently. A tombstone prevents a late `Create` change from
//! bringing such a session back into its shard.
//!
//! Directors repeat a `Create` until they see it applied. One copy may still be in a queue or a log while the session
//! closes and expires. That copy lacks the closing flags, so without a tombstone the session would return for a whole
//! idle timeout.

use std::collections::{BTreeMap, HashMap};

use holdfast_schema::session::{Incarnation, SessionFlags, TOMBSTONE_MS};

use crate::codec::disk::Tombstone;

/// How long a tombstone is kept, on the shard's clock.
const RETENTION_MS: u64 = TOMBSTONE_MS as u64;

/// Maximum number of tombstones. It must be the same on every replica.
const MAX_TOMBSTONES: usize = 1 << 17;

/// The tombstones, grouped by the second of the shard's clock in which their sessions expired.
#[derive(Default)]
pub struct Tombstones {
    seconds: BTreeMap<u64, Vec<Tombstone>>,
    index: HashMap<Incarnation, (u64, SessionFlags), ahash::RandomState>,
    count: usize,
}

impl Tombstones {
    /// Adds a tombstone for an expired session, if the session had closed. Tombstones are stored in one record per
    /// second of the shard's clock. Returns the second whose record changed.
    pub fn add(
        &mut self,
        incarnation: &Incarnation,
        flags: SessionFlags,
        clock_ms: u64,
    ) -> Option<u64> {
        if !flags.closing() || self.count >= MAX_TOMBSTONES {
            return None;
        }
        let second = clock_ms / 1_000;
        self.put(second, Tombstone { incarnation: *incarnation, flags });
        Some(second)
    }

    fn put(&mut self, second: u64, tombstone: Tombstone) {
        self.index.insert(tombstone.incarnation, (second, tombstone.flags));
        self.seconds.entry(second).or_default().push(tombstone);
        self.count += 1;
    }

    /// Whether a `Create` change must be rejected because it was made before its session closed. Such a change lacks
    /// some of the tombstone's flags. A director that still sees packets of the session sends a change that has the
    /// closing flags, and may therefore re-create the session.
    pub fn blocks_create(&self, incarnation: &Incarnation, flags: SessionFlags) -> bool {
        self.index.get(incarnation).is_some_and(|(_, known)| !flags.has(*known))
    }

    /// Removes expired tombstones, and returns the seconds whose records were removed.
    pub fn expire(&mut self, clock_ms: u64) -> Vec<u64> {
        let oldest = clock_ms.saturating_sub(RETENTION_MS) / 1_000;
        let mut removed = Vec::new();
        while let Some(entry) = self.seconds.first_entry().filter(|e| *e.key() < oldest) {
            let (second, tombstones) = entry.remove_entry();
            self.count -= tombstones.len();
            for tombstone in tombstones {
                // The session may have been re-created and have ended again, in which case its newer tombstone must
                // stay.
                if self.index.get(&tombstone.incarnation).is_some_and(|(s, _)| *s == second) {
                    self.index.remove(&tombstone.incarnation);
                }
            }
            removed.push(second);
        }
        removed
    }

    /// Returns the tombstones of the sessions that expired in the given second.
    pub fn second(&self, second: u64) -> Option<&Vec<Tombstone>> {
        self.seconds.get(&second)
    }

    /// All tombstones, by second.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Vec<Tombstone>)> {
        self.seconds.iter().map(|(second, tombstones)| (*second, tombstones))
    }

    /// Loads the tombstones of one second. Seconds must be loaded in ascending order.
    pub fn load(&mut self, second: u64, tombstones: Vec<Tombstone>) {
        for tombstone in tombstones {
            self.put(second, tombstone);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::DirectorId;

    use super::*;

    fn incarnation(counter: u64) -> Incarnation {
        Incarnation { stamp: 1, creator: DirectorId(1), counter, isn: 7 }
    }

    #[test]
    fn tombstones_are_capped_and_expiry_frees_room() {
        let mut tombstones = Tombstones::default();
        for n in 0..MAX_TOMBSTONES as u64 + 5 {
            tombstones.add(&incarnation(n), SessionFlags::RESET, 1_000);
        }
        assert_eq!((tombstones.count, tombstones.index.len()), (MAX_TOMBSTONES, MAX_TOMBSTONES));
        assert!(tombstones.expire(1_000 + RETENTION_MS).is_empty());
        assert_eq!(tombstones.expire(2_000 + RETENTION_MS), [1]);
        assert_eq!((tombstones.count, tombstones.index.len()), (0, 0));
    }

    #[test]
    fn later_tombstone_of_a_session_wins() {
        let mut tombstones = Tombstones::default();
        let both = SessionFlags::RESET.with(SessionFlags::CLIENT_FIN);
        assert_eq!(tombstones.add(&incarnation(1), SessionFlags::RESET, 1_000), Some(1));
        assert_eq!(tombstones.add(&incarnation(1), both, 9_999), Some(9));
        assert_eq!(tombstones.expire(2_000 + RETENTION_MS), [1]);
        assert!(tombstones.blocks_create(&incarnation(1), SessionFlags::RESET));
        assert!(!tombstones.blocks_create(&incarnation(1), both));
    }
}
