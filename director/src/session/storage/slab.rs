//! Implements the slab: the memory for all session records, which is allocated once, and the lists of unused slots.
//!
//! A record is [`WORDS`] atomic words on four cache lines of its own. The memory comes zeroed from the kernel and is
//! touched only when a slot is first used, so a large capacity costs only address space. The memory can outlive the
//! process ([`crate::session::replication::restart_recovery`]).
//!
//! Unused slots form two intrusive lists, which need no allocation and cannot overflow. Slots on the *free* list can be
//! reused at once. Slots on the *limbo* list must wait until no worker can still be reading them (`quiescence.rs`).
#![forbid(unsafe_code)]

use std::sync::Arc;

use crossbeam_utils::CachePadded;

use super::changed_slots::ChangedSlots;
use super::quiescence::Epochs;
use super::record::{Record, word};
use super::sync::{AtomicU32, AtomicU64, Mutex, Ordering, SharedWords, dummy_record, zeros};
use crate::memory_hints::{prefer_huge_pages, prefetch};
use crate::session::Slot;

/// The number of words in a record, which fill four cache lines of 64 bytes.
pub(in crate::session) const WORDS: usize = 32;

/// The number of words in the header. The header is one cache line that precedes the first record and describes the
/// memory to a later process.
pub(in crate::session) const HEADER_WORDS: usize = 8;

/// Indexes of the header's words.
#[cfg_attr(feature = "loom", allow(dead_code, reason = "the models recover no memory"))]
pub(in crate::session) mod header {
    /// The high-water mark. Every slot below this index has been used at some time.
    pub const HIGH_WATER: usize = 0;
    /// The layout version. This and the following words belong to `restart_recovery`.
    pub const LAYOUT: usize = 1;
    /// A hash that identifies the director and its cluster.
    pub const IDENTITY: usize = 2;
    /// The start time of the process, in milliseconds of `CLOCK_MONOTONIC`.
    pub const STARTED_AT: usize = 3;
    /// The number of consecutive earlier processes that crashed soon after starting.
    pub const EARLY_CRASHES: usize = 4;
    /// Whether the process shut down cleanly.
    pub const SHUTDOWN: usize = 5;
    /// Two bit masks of local port blocks, for TCP and for UDP. A bit is set if this memory holds every session that
    /// uses the block's ports.
    pub const KNOWN_PORTS: usize = 6;
}

/// The number of records on an ordinary 4 KiB page.
const PAGE_RECORDS: usize = 4_096 / (WORDS * size_of::<u64>());

/// The number of slots that are prefaulted beyond those in use: two huge pages.
const PREFAULT_AHEAD: u32 = 16_384;

/// Slots that were taken out of limbo together, and the epoch that all workers must reach before the slots are reused.
#[derive(Default)]
struct Pending {
    /// The index of the first slot plus one, or 0 if there is none.
    head: u64,
    epoch: u64,
}

pub(in crate::session) struct Slab {
    words: SharedWords,
    /// For each unused slot, the next slot in the same list (free or limbo).
    links: SharedWords,
    capacity: u32,
    /// The memory of all slots below this index has been touched.
    prefaulted: AtomicU32,
    /// The head of the free list. The low half is the first slot's index plus one, and the high half counts changes to
    /// prevent the ABA problem.
    free: CachePadded<AtomicU64>,
    /// The head of the limbo list: the first slot's index plus one.
    limbo: CachePadded<AtomicU64>,
    pending: Mutex<Pending>,
    pub(in crate::session) epochs: Arc<Epochs>,
    /// The slots that the sweep has to visit.
    pub(in crate::session) changed: ChangedSlots,
    /// The slots that a scan for young sessions has to visit.
    pub(in crate::session) maybe_young: ChangedSlots,
}

impl Slab {
    /// Allocates room for `capacity` records. Panics if the address space cannot hold them, which can happen only at
    /// startup.
    pub(in crate::session) fn new(capacity: u32) -> Slab {
        let words = zeros(HEADER_WORDS + capacity as usize * WORDS);
        // This takes effect only if the system allows huge pages for shared memory (`shmem_enabled`).
        let _ = prefer_huge_pages(&words);
        Slab {
            words,
            links: zeros(capacity as usize),
            capacity,
            prefaulted: AtomicU32::new(0),
            free: AtomicU64::new(0).into(),
            limbo: AtomicU64::new(0).into(),
            pending: Mutex::default(),
            epochs: Arc::default(),
            changed: ChangedSlots::new(capacity as usize),
            maybe_young: ChangedSlots::new(capacity as usize),
        }
    }

    pub(in crate::session) fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the high-water mark. Every slot that has ever been used is below this index.
    pub(in crate::session) fn high_water(&self) -> u32 {
        (self.header(header::HIGH_WATER).load(Ordering::Acquire) as u32).min(self.capacity)
    }

    pub(in crate::session) fn header(&self, word: usize) -> &AtomicU64 {
        &self.words[word]
    }

    /// The slab's memory, which can be handed to a later process.
    #[cfg(not(all(test, feature = "loom")))]
    pub(in crate::session) fn words(&self) -> &SharedWords {
        &self.words
    }

    /// Prefaults memory beyond the slots in use, so that the kernel zeroes pages (possibly of 2 MB) on this thread and
    /// not on a worker.
    pub(in crate::session) fn prefault(&self) {
        let end = self.high_water().saturating_add(PREFAULT_AHEAD).min(self.capacity);
        let from = self.prefaulted.load(Ordering::Relaxed);
        for index in (from..end).step_by(PAGE_RECORDS) {
            // This write changes nothing, so it is safe even if another thread is using the slot.
            let version = &self.record(Slot(index)).0[word::VERSION];
            let _ = version.compare_exchange(0, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        self.prefaulted.fetch_max(end, Ordering::Relaxed);
    }

    #[inline]
    pub(in crate::session) fn record(&self, slot: Slot) -> Record<'_> {
        let first = HEADER_WORDS + slot.0 as usize * WORDS;
        let words = self.words.get(first..first + WORDS).and_then(|w| w.try_into().ok());
        match words {
            Some(words) => Record(words),
            None => Record(dummy_record()),
        }
    }

    /// The index of a record's slot. For a record outside the slab, the index is beyond the capacity.
    fn index_of(&self, record: Record<'_>) -> usize {
        let first = self.words.as_ptr().wrapping_add(HEADER_WORDS);
        record.0.as_ptr().addr().wrapping_sub(first.addr()) / size_of_val(record.0)
    }

    pub(in crate::session) fn slot_of(&self, record: Record<'_>) -> Slot {
        Slot(self.index_of(record) as u32)
    }

    /// Makes the sweep's next pass visit a record. Call this method after changing the record.
    pub(in crate::session) fn mark_changed(&self, record: Record<'_>) {
        self.changed.insert(self.index_of(record));
    }

    /// Makes the next scan for young sessions visit a record. Call this method after changing the record's state.
    pub(in crate::session) fn mark_maybe_young(&self, record: Record<'_>) {
        self.maybe_young.insert(self.index_of(record));
    }

    /// Like `mark_changed`, for a change that was written with `SeqCst`. It skips the write if the record is already
    /// marked, to avoid contention on the marks' cache lines, which all workers share.
    pub(in crate::session) fn mark_changed_once(&self, record: Record<'_>) {
        if !self.changed.contains(self.index_of(record)) {
            self.mark_changed(record);
        }
    }

    fn next(&self, slot: Slot) -> &AtomicU64 {
        self.links.get(slot.0 as usize).unwrap_or_else(|| &dummy_record()[word::COOKIE])
    }

    pub(in crate::session) fn take(&self) -> Option<Slot> {
        let mut head = self.free.load(Ordering::Acquire);
        while let Some(index) = (head as u32).checked_sub(1) {
            // If another thread has taken the slot, `next` is arbitrary. The exchange below then fails, because the
            // change counter in `head` is out of date.
            let next = self.next(Slot(index)).load(Ordering::Relaxed);
            let new = (head >> 32).wrapping_add(1) << 32 | (next & u64::from(u32::MAX));
            match self.free.compare_exchange_weak(head, new, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => {
                    self.prefetch((new as u32).wrapping_sub(1));
                    return Some(Slot(index));
                }
                Err(seen) => head = seen,
            }
        }
        self.header(header::HIGH_WATER)
            .try_update(Ordering::AcqRel, Ordering::Relaxed, |n| {
                (n < u64::from(self.capacity)).then(|| n + 1)
            })
            .ok()
            .inspect(|n| self.prefetch(*n as u32 + 1))
            .map(|n| Slot(n as u32))
    }

    /// Prefetches the record with this index, if there is one.
    #[inline]
    pub(in crate::session) fn prefetch(&self, index: u32) {
        let first = HEADER_WORDS + index as usize * WORDS;
        for word in self.words.get(first..first + WORDS).unwrap_or_default().iter().step_by(8) {
            prefetch(word);
        }
    }

    /// Puts a slot on the free list. No thread may still hold it.
    pub(in crate::session) fn release(&self, slot: Slot) {
        let mut head = self.free.load(Ordering::Relaxed);
        loop {
            self.next(slot).store(head & u64::from(u32::MAX), Ordering::Relaxed);
            let new = (head >> 32).wrapping_add(1) << 32 | u64::from(slot.0 + 1);
            match self.free.compare_exchange_weak(head, new, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => return,
                Err(seen) => head = seen,
            }
        }
    }

    /// Puts a slot into limbo. The slot's entries in the session index must already have been removed.
    pub(in crate::session) fn retire(&self, slot: Slot) {
        let mut head = self.limbo.load(Ordering::Relaxed);
        loop {
            self.next(slot).store(head, Ordering::Relaxed);
            let new = u64::from(slot.0 + 1);
            match self.limbo.compare_exchange_weak(head, new, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => return,
                Err(seen) => head = seen,
            }
        }
    }

    /// The number of previously used slots that are free or waiting to be reclaimed.
    #[cfg(feature = "simulation")]
    pub(in crate::session) fn unused(&self) -> u64 {
        let pending = self.pending.lock().head;
        let heads =
            [self.free.load(Ordering::Acquire), self.limbo.load(Ordering::Acquire), pending];
        let chain = |head: u64| {
            let next = |slot: &Slot| Some(self.next(*slot).load(Ordering::Relaxed));
            let slot = |head: u64| (head as u32).checked_sub(1).map(Slot);
            std::iter::successors(slot(head), |at| next(at).and_then(slot)).count() as u64
        };
        heads.into_iter().map(chain).sum()
    }

    /// Moves up to `budget` slots from limbo to the free list, provided that all workers have been quiescent. Does
    /// nothing if another thread is reclaiming. Returns the number of slots moved.
    pub(in crate::session) fn reclaim(&self, budget: usize) -> usize {
        let Some(mut pending) = self.pending.try_lock() else { return 0 };
        if pending.head == 0 {
            pending.head = self.limbo.swap(0, Ordering::AcqRel);
            if pending.head == 0 {
                return 0;
            }
            pending.epoch = self.epochs.advance();
        }
        if !self.epochs.passed(pending.epoch) {
            return 0;
        }
        let mut moved = 0;
        while let Some(index) = (pending.head as u32).checked_sub(1)
            && moved < budget
        {
            pending.head = self.next(Slot(index)).load(Ordering::Relaxed);
            self.release(Slot(index));
            moved += 1;
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_aligned_to_cache_lines() {
        let slab = Slab::new(3);
        for i in 0..3 {
            assert_eq!(std::ptr::from_ref(slab.record(Slot(i)).0) as usize % 64, 0);
        }
    }

    #[test]
    fn retired_slot_is_reused_only_after_quiescence() {
        let slab = Slab::new(2);
        let worker = slab.epochs.register();
        let (a, b) = (slab.take().unwrap(), slab.take().unwrap());
        assert!(slab.take().is_none());
        slab.retire(a);
        assert_eq!(slab.reclaim(8), 0);
        slab.retire(b);
        worker.quiescent();
        assert_eq!(slab.reclaim(8), 1, "b was retired after the epoch began");
        assert_eq!(slab.take(), Some(a));
        assert!(slab.take().is_none());
        assert_eq!(slab.reclaim(8), 0);
        worker.quiescent();
        assert_eq!(slab.reclaim(8), 1);
        assert_eq!(slab.take(), Some(b));
    }

    #[test]
    fn threads_never_get_the_same_slot() {
        let slab = Slab::new(64);
        std::thread::scope(|scope| {
            for id in 1..=4u64 {
                let slab = &slab;
                scope.spawn(move || {
                    for _ in 0..20_000 {
                        let Some(slot) = slab.take() else { continue };
                        let cell = &slab.record(slot).0[0];
                        assert_eq!(cell.swap(id, Ordering::AcqRel), 0);
                        assert_eq!(cell.swap(0, Ordering::AcqRel), id);
                        slab.release(slot);
                    }
                });
            }
        });
        let all: std::collections::BTreeSet<_> = std::iter::from_fn(|| slab.take()).collect();
        assert_eq!(all.len(), 64);
    }
}
