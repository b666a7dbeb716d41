//! Records which slots have changed since a scan last visited them, with one bit for each slot.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering, fence};

/// The number of consecutive slots that form a *chunk*. A set of a chunk's slots fits into one word.
pub(in crate::session) const CHUNK_SLOTS: usize = u64::BITS as usize;

pub(in crate::session) struct ChangedSlots(Box<[AtomicU64]>);

impl ChangedSlots {
    pub(super) fn new(slots: usize) -> ChangedSlots {
        ChangedSlots((0..slots.div_ceil(CHUNK_SLOTS)).map(|_| AtomicU64::new(0)).collect())
    }

    /// Adds a slot. The caller's earlier writes are visible to the thread that later removes the slot with `take`.
    pub(super) fn insert(&self, slot: usize) {
        if let Some(chunk) = self.0.get(slot / CHUNK_SLOTS) {
            chunk.fetch_or(1 << (slot % CHUNK_SLOTS), Ordering::Release);
        }
    }

    /// Whether a slot is in the set. If it is, the caller's earlier `SeqCst` writes are visible to the thread that
    /// later removes the slot with `take`.
    pub(super) fn contains(&self, slot: usize) -> bool {
        let chunk = self.0.get(slot / CHUNK_SLOTS);
        chunk.is_some_and(|chunk| chunk.load(Ordering::SeqCst) >> (slot % CHUNK_SLOTS) & 1 != 0)
    }

    /// Returns the set's first slot at or after `from`. Searches only the chunk that contains `from`.
    pub(in crate::session) fn next_in_chunk(&self, from: usize) -> Option<usize> {
        let later = self.0.get(from / CHUNK_SLOTS)?.load(Ordering::Relaxed) >> (from % CHUNK_SLOTS);
        (later != 0).then(|| from + later.trailing_zeros() as usize)
    }

    /// Removes from the set the slots of `chunk` that the bit mask `slots` selects. Returns the mask of the slots that
    /// were present.
    pub(in crate::session) fn take(&self, chunk: usize, slots: u64) -> u64 {
        if self.0[chunk].load(Ordering::Relaxed) & slots == 0 {
            return 0;
        }
        let taken = self.0[chunk].fetch_and(!slots, Ordering::Acquire) & slots;
        // Pairs with the load in `contains`.
        fence(Ordering::SeqCst);
        taken
    }
}
