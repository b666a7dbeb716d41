//! Implements a worker's private cache (L1) in front of the session index that all threads share (L2). The cache takes
//! no locks, does not allocate after startup, and performs lookups in batches.
//!
//! The cache uses open addressing. Each bucket is one cache line with eight entries. An entry holds a tag (32 bits of
//! the key's hash), a side (client or backend) and a slot. When a tag matches, the lookup compares the full key with
//! the key in the slab. That comparison also detects entries whose session has ended, and the lookup drops those
//! entries. Evicting an entry is harmless, because it only causes one more lookup in L2.
#![forbid(unsafe_code)]

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

use super::table::SessionTable;
use super::{Side, Slot};
use crate::fast_lane::scale_hash;
use crate::memory_hints::{prefer_huge_pages, prefetch};
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{side_offset, word};

const BUCKET_ENTRIES: usize = 8;

/// The number of lookups whose memory accesses overlap.
const BATCH: usize = 32;

const SIDE: u64 = 1 << 31;
const SLOT: u64 = SIDE - 1;

/// The counters of a [`FlowCache`] since its creation.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CacheStats {
    /// Lookups that found their session.
    pub hits: u64,
    /// Lookups that found nothing.
    pub misses: u64,
    /// Entries dropped because their session was gone.
    pub stale: u64,
    /// Entries evicted to make room for another.
    pub evicted: u64,
}

/// One worker's index of the sessions it forwards.
pub struct FlowCache {
    hasher: RandomState,
    entries: Vec<u64>,
    /// The number of elements to skip at the start of `entries`, so that each bucket begins on a cache line.
    align_offset: usize,
    buckets: u32,
    victim: usize,
    stats: CacheStats,
}

fn entry(hash: u64, slot: Slot, side: Side) -> u64 {
    let side = if side == Side::Backend { SIDE } else { 0 };
    // Store the slot plus one, because zero marks an empty entry.
    hash & !u64::from(u32::MAX) | side | (u64::from(slot.0 + 1) & SLOT)
}

fn target(entry: u64) -> (Slot, Side) {
    let side = if entry & SIDE == 0 { Side::Client } else { Side::Backend };
    (Slot(((entry & SLOT) as u32).wrapping_sub(1)), side)
}

impl FlowCache {
    /// Creates a cache with four entries per session, which is twice as many as the two directions need. The seed must
    /// be random in production, because clients could otherwise choose ports that collide.
    pub fn new(max_sessions: u32, seed: u64) -> FlowCache {
        let buckets = (max_sessions as usize * 4 / BUCKET_ENTRIES).max(16);
        let entries = vec![0u64; (buckets + 1) * BUCKET_ENTRIES];
        prefer_huge_pages(&entries);
        let align_offset = entries.as_ptr().align_offset(64).min(BUCKET_ENTRIES);
        FlowCache {
            hasher: RandomState::with_seeds(
                seed,
                !seed,
                seed.rotate_left(32),
                0x686f_6c64_6661_7374,
            ),
            entries,
            align_offset,
            buckets: buckets as u32,
            victim: 0,
            stats: CacheStats::default(),
        }
    }

    /// The cache's counters.
    pub fn stats(&self) -> CacheStats {
        self.stats
    }

    /// The position of a hash's bucket. The hash's low half selects the bucket, because its high half is the tag.
    #[inline]
    fn first_entry(&self, hash: u64) -> usize {
        self.align_offset + scale_hash(hash as u32, self.buckets) as usize * BUCKET_ENTRIES
    }

    #[inline]
    fn bucket(&self, hash: u64) -> &[u64; BUCKET_ENTRIES] {
        let first = self.first_entry(hash);
        self.entries
            .get(first..)
            .and_then(|rest| rest.first_chunk())
            .unwrap_or(&[0; BUCKET_ENTRIES])
    }

    #[inline]
    fn bucket_mut(&mut self, hash: u64) -> Option<&mut [u64; BUCKET_ENTRIES]> {
        let first = self.first_entry(hash);
        self.entries.get_mut(first..)?.first_chunk_mut()
    }

    /// Looks up a batch of keys. `out` should be as long as `keys`; any excess is ignored.
    ///
    /// The worker must have marked itself as online in the session table, which keeps slots from being reused. The
    /// results are valid until the worker next declares that it holds no slots (its next quiescent point).
    pub fn lookup_batch(
        &mut self,
        table: &SessionTable,
        keys: &[FlowKey],
        out: &mut [Option<(Slot, Side)>],
    ) {
        debug_assert_eq!(keys.len(), out.len());
        for (keys, out) in keys.chunks(BATCH).zip(out.chunks_mut(BATCH)) {
            self.lookup_chunk(table, keys, out);
        }
    }

    fn lookup_chunk(
        &mut self,
        table: &SessionTable,
        keys: &[FlowKey],
        out: &mut [Option<(Slot, Side)>],
    ) {
        // Use three passes, so that the CPU cache misses of all keys overlap. The first pass prefetches the buckets,
        // the second prefetches the records, and the third compares the keys.
        let mut work = [(0u64, PackedKey([0; 5])); BATCH];
        for ((hash, packed), key) in work.iter_mut().zip(keys) {
            *packed = PackedKey::new(key);
            *hash = self.hasher.hash_one(*packed);
            prefetch(&self.bucket(*hash)[0]);
        }
        let work = &work[..keys.len().min(BATCH)];
        for (hash, _) in work {
            if let Some(found) = self.bucket(*hash).iter().find(|e| (*e ^ hash) >> 32 == 0) {
                let (slot, side) = target(*found);
                let words = table.record(slot).0;
                prefetch(&words[word::VERSION]);
                prefetch(&words[word::REPLY]);
                prefetch(&words[side_offset(side)]);
            }
        }
        for ((hash, packed), out) in work.iter().zip(out) {
            *out = self.find(table, *hash, packed);
        }
    }

    #[inline]
    fn find(&mut self, table: &SessionTable, hash: u64, key: &PackedKey) -> Option<(Slot, Side)> {
        let mut stale = 0;
        let mut found = None;
        for entry in self.bucket_mut(hash)? {
            if *entry == 0 || (*entry ^ hash) >> 32 != 0 {
                continue;
            }
            let (slot, side) = target(*entry);
            if table.matches(slot, side, key) {
                found = Some((slot, side));
                break;
            }
            // The entry's session has ended. With a chance of one in four billion, the entry instead belongs to another
            // key with the same tag. Dropping such an entry is harmless, because it can be looked up again.
            *entry = 0;
            stale += 1;
        }
        self.stats.stale += stale;
        match found {
            Some(_) => self.stats.hits += 1,
            None => self.stats.misses += 1,
        }
        found
    }

    /// Caches the slot and side of a key.
    pub fn insert(&mut self, key: &FlowKey, slot: Slot, side: Side) {
        let hash = self.hasher.hash_one(PackedKey::new(key));
        let new = entry(hash, slot, side);
        let victim = self.victim % BUCKET_ENTRIES;
        let Some(bucket) = self.bucket_mut(hash) else { return };
        let same_tag = bucket.iter().position(|e| *e != 0 && (*e ^ hash) >> 32 == 0);
        let position = same_tag.or_else(|| bucket.iter().position(|e| *e == 0));
        if let Some(cell) = bucket.get_mut(position.unwrap_or(victim)) {
            *cell = new;
        }
        if position.is_none() {
            self.victim = self.victim.wrapping_add(1);
            self.stats.evicted += 1;
        }
    }
}
