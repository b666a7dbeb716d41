//! Implements L2, the index that all threads share. It maps a flow key to a session's slot and side (direction).
//!
//! The index is a `DashMap` of four-byte entries, used through the map's raw API. Keys are stored only in the slab,
//! because a lookup has to read the slab's record anyway. Omitting the keys shrinks the index to a tenth of the size
//! and saves one cache miss per lookup. The index is sized at startup and never grows (see [`shard_sizing`]). In this
//! file, a *shard* is a separately locked part of the map.
//!
//! A record's keys cannot change while a caller compares them, for two reasons. An entry is removed before its slot is
//! released, and a released slot is not reused while any caller may still hold it (see `quiescence.rs`).
//!
//! An entry holds a 31-bit slot and a direction bit, so the index addresses at most 2^31 sessions. Only this file
//! depends on dashmap's internals.
#![forbid(unsafe_code)]

use ahash::RandomState;
use dashmap::SharedValue;

use super::key::PackedKey;
use super::slab::Slab;
use super::sync::DashMap;
use crate::memory_hints::{prefetch, prefetch_address};
use crate::session::{Side, Slot};

/// An index entry: the slot, with the side in the top bit.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in crate::session) struct Target(u32);

impl Target {
    pub(in crate::session) fn new(slot: Slot, side: Side) -> Target {
        Target(slot.0 | if side == Side::Backend { 1 << 31 } else { 0 })
    }

    pub(in crate::session) fn slot(self) -> Slot {
        Slot(self.0 & !(1 << 31))
    }

    pub(in crate::session) fn side(self) -> Side {
        if self.0 >> 31 == 0 { Side::Client } else { Side::Backend }
    }

    fn key(self, slab: &Slab) -> PackedKey {
        slab.record(self.slot()).key(self.side())
    }
}

/// Whether a thread may wait while another thread briefly locks a shard. Packet workers normally may not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum Wait {
    Yes,
    No,
}

/// The error returned when another thread has locked the shard and the caller may not wait.
#[derive(Debug)]
pub(in crate::session) struct Busy;

pub(in crate::session) struct Index {
    hasher: RandomState,
    map: DashMap<Target, (), RandomState>,
    /// The position of each shard's memory, which can be prefetched without the shard's lock.
    extents: Box<[Extent]>,
}

/// A shard's control bytes begin at `middle`, and its entries lie below that address in reverse order.
struct Extent {
    middle: usize,
    buckets: usize,
}

/// Returns the number of shards and the capacity of each, chosen so that no shard ever grows. A shard is sized for the
/// mean number of keys per shard plus six standard deviations. That size is then doubled, because a hash table that is
/// more than half full grows once the tombstones of deleted entries have used up its free space.
fn shard_sizing(max_sessions: u32) -> (usize, usize) {
    let keys = max_sessions as usize * 2;
    let shards = (keys / 1024).next_power_of_two().clamp(16, 512);
    let mean = keys / shards + 1;
    let max_keys = mean + 6 * (mean as f64).sqrt().ceil() as usize + 16;
    (shards, max_keys * 2)
}

impl Index {
    pub(in crate::session) fn new(max_sessions: u32, hasher: RandomState) -> Index {
        let (shards, shard_capacity) = shard_sizing(max_sessions);
        let map: DashMap<Target, (), _> = DashMap::with_capacity_and_hasher_and_shard_amount(
            shards * shard_capacity,
            hasher.clone(),
            shards,
        );
        let tables = map.shards().iter().map(|shard| shard.read());
        let extents = tables
            .map(|table| Extent { middle: table.data_end().addr().get(), buckets: table.buckets() })
            .collect();
        Index { hasher, map, extents }
    }

    fn shard_index(&self, hash: u64) -> usize {
        self.map.determine_shard(hash as usize)
    }

    /// Prefetches the memory that the lookup of an absent key reads. Returns the address that its insertion would write.
    #[inline]
    pub(in crate::session) fn prefetch_lookup(&self, key: &PackedKey) -> Option<usize> {
        let hash = self.hasher.hash_one(key);
        let shard = self.shard_index(hash);
        let Extent { middle, buckets } = *self.extents.get(shard)?;
        let bucket = hash as usize & buckets.checked_sub(1)?;
        prefetch(self.map.shards().get(shard)?);
        prefetch_address(middle.wrapping_add(bucket));
        Some(middle.wrapping_sub((bucket + 1) * size_of::<Target>()))
    }

    /// Prefetches the memory that the insertion of a key needs.
    #[inline]
    pub(in crate::session) fn prefetch_insertion(&self, key: &PackedKey) {
        if let Some(entry) = self.prefetch_lookup(key) {
            prefetch_address(entry);
        }
    }

    /// Looks up a key.
    pub(in crate::session) fn get(
        &self,
        slab: &Slab,
        key: &PackedKey,
        wait: Wait,
    ) -> Result<Option<Target>, Busy> {
        let hash = self.hasher.hash_one(key);
        let lock = &self.map.shards()[self.shard_index(hash)];
        let shard = match wait {
            Wait::Yes => lock.read(),
            Wait::No => lock.try_read().ok_or(Busy)?,
        };
        Ok(shard.get(hash, |(target, _)| target.key(slab) == *key).map(|(target, _)| *target))
    }

    /// Inserts `target` under its key. If the key is already present, returns the existing entry and changes nothing.
    pub(in crate::session) fn insert(
        &self,
        slab: &Slab,
        target: Target,
        wait: Wait,
    ) -> Result<Option<Target>, Busy> {
        let key = target.key(slab);
        let hash = self.hasher.hash_one(key);
        let lock = &self.map.shards()[self.shard_index(hash)];
        let mut shard = match wait {
            Wait::Yes => lock.write(),
            Wait::No => lock.try_write().ok_or(Busy)?,
        };
        if let Some((other, _)) = shard.get(hash, |(other, _)| other.key(slab) == key) {
            return Ok(Some(*other));
        }
        let hash_of =
            |(other, _): &(Target, SharedValue<()>)| self.hasher.hash_one(other.key(slab));
        shard.insert(hash, (target, SharedValue::new(())), hash_of);
        Ok(None)
    }

    /// Removes the entry of `target`. Returns false if its key is absent or maps to another target.
    pub(in crate::session) fn remove(
        &self,
        slab: &Slab,
        target: Target,
        wait: Wait,
    ) -> Result<bool, Busy> {
        let hash = self.hasher.hash_one(target.key(slab));
        let lock = &self.map.shards()[self.shard_index(hash)];
        let mut shard = match wait {
            Wait::Yes => lock.write(),
            Wait::No => lock.try_write().ok_or(Busy)?,
        };
        Ok(shard.remove_entry(hash, |(other, _)| *other == target).is_some())
    }

    /// Replaces `old` with `new`, which must have the same key. Returns false if the key does not map to `old`.
    pub(in crate::session) fn replace(
        &self,
        slab: &Slab,
        old: Target,
        new: Target,
        wait: Wait,
    ) -> Result<bool, Busy> {
        debug_assert_eq!(old.key(slab), new.key(slab));
        let hash = self.hasher.hash_one(new.key(slab));
        let lock = &self.map.shards()[self.shard_index(hash)];
        let mut shard = match wait {
            Wait::Yes => lock.write(),
            Wait::No => lock.try_write().ok_or(Busy)?,
        };
        let entry = shard.get_mut(hash, |(target, _)| *target == old);
        Ok(entry.map(|(target, _)| *target = new).is_some())
    }

    #[cfg(feature = "simulation")]
    pub(in crate::session) fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether two keys are in different shards.
    #[cfg(test)]
    pub(in crate::session) fn in_different_shards(
        &self,
        one: &PackedKey,
        other: &PackedKey,
    ) -> bool {
        self.shard_index(self.hasher.hash_one(one)) != self.shard_index(self.hasher.hash_one(other))
    }

    /// Holds a read lock on a key's shard, so that other threads can read the shard but not change it.
    #[cfg(test)]
    pub(in crate::session) fn hold_read_lock(&self, key: &PackedKey) -> impl Sized + '_ {
        self.map.shards()[self.shard_index(self.hasher.hash_one(key))].read()
    }

    /// Keeps the shard of a key locked.
    #[cfg(test)]
    pub(in crate::session) fn hold_write_lock(&self, key: &PackedKey) -> impl Sized + '_ {
        self.map.shards()[self.shard_index(self.hasher.hash_one(key))].write()
    }

    /// The total number of hash buckets in all shards.
    #[cfg(test)]
    fn size(&self) -> usize {
        self.map.shards().iter().map(|shard| shard.read().buckets()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::storage::record::word;

    /// Gives a slot unique keys.
    fn set_keys(slab: &Slab, slot: Slot, n: u64) {
        let record = slab.record(slot);
        record.put(word::KEY, n);
        record.put(word::REPLY, !n);
    }

    #[test]
    fn client_and_backend_keys_are_indexed_separately() {
        let (slab, index) = (Slab::new(4), Index::new(4, RandomState::new()));
        let slot = slab.take().unwrap();
        set_keys(&slab, slot, 7);
        for side in [Side::Client, Side::Backend] {
            let target = Target::new(slot, side);
            assert_eq!((target.slot(), target.side()), (slot, side));
            let key = target.key(&slab);
            assert_eq!(index.get(&slab, &key, Wait::No).unwrap(), None);
            assert_eq!(index.insert(&slab, target, Wait::No).unwrap(), None);
            assert_eq!(index.insert(&slab, target, Wait::No).unwrap(), Some(target));
            assert_eq!(index.get(&slab, &key, Wait::No).unwrap(), Some(target));
        }
        let remove = |side| index.remove(&slab, Target::new(slot, side), Wait::No).unwrap();
        assert!(remove(Side::Client));
        assert!(!remove(Side::Client));
        assert!(remove(Side::Backend));
    }

    /// Invariant: The packet path does not block. Also checked by `packets_wait_and_retry_under_lock_contention`.
    #[test]
    fn locked_shard_returns_busy_to_workers() {
        let (slab, index) = (Slab::new(4), Index::new(4, RandomState::new()));
        let key = PackedKey([1; 5]);
        let lock_guard = index.hold_write_lock(&key);
        assert!(index.get(&slab, &key, Wait::No).is_err());
        drop(lock_guard);
        assert!(index.get(&slab, &key, Wait::No).is_ok());
    }

    #[test]
    fn index_does_not_grow_under_churn_at_capacity() {
        const MAX: u32 = 20_000;
        let (slab, index) = (Slab::new(MAX), Index::new(MAX, RandomState::new()));
        let before = index.size();
        let mut live = std::collections::VecDeque::new();
        for n in 0..u64::from(MAX) * 20 {
            let slot = slab.take().unwrap_or_else(|| {
                let slot: Slot = live.pop_front().unwrap();
                for side in [Side::Client, Side::Backend] {
                    assert!(index.remove(&slab, Target::new(slot, side), Wait::No).unwrap());
                }
                slot
            });
            set_keys(&slab, slot, n);
            for side in [Side::Client, Side::Backend] {
                assert_eq!(index.insert(&slab, Target::new(slot, side), Wait::No).unwrap(), None);
            }
            live.push_back(slot);
        }
        assert_eq!(index.size(), before);
    }
}
