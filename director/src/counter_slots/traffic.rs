//! Counts packets and bytes per counter slot.
//!
//! A *row* is an array with the counters of all slots. Each row has a single writer, which is either a worker thread or
//! the XDP program on one CPU.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use super::{COUNTER_SLOTS, CounterSlot};
use crate::xdp::SharedWords;

/// The number of 64-bit words per slot. The words count packets from clients, bytes from clients, packets from backends
/// and bytes from backends. This constant must match `bpf/flow_table.h`.
pub(crate) const SLOT_WORDS: usize = 4;

/// One or more rows, each with the packet counters of all slots.
#[derive(Debug)]
pub(crate) struct Traffic(SharedWords);

impl Traffic {
    /// Wraps memory that holds [`COUNTER_SLOTS`] times [`SLOT_WORDS`] words per row.
    pub(crate) fn new(words: SharedWords) -> Traffic {
        Traffic(words)
    }

    /// Allocates a single row, for one worker thread.
    pub(super) fn single_row() -> Traffic {
        Traffic(SharedWords::owned(COUNTER_SLOTS * SLOT_WORDS))
    }

    /// Counts a packet in the first row. Only the row's writer may call this method, because the increment is a
    /// separate load and store.
    #[inline]
    pub(crate) fn count(&self, counter_slot: CounterSlot, from_backend: bool, bytes: u64) {
        let first = usize::from(counter_slot.0) * SLOT_WORDS + 2 * usize::from(from_backend);
        let add =
            |cell: &AtomicU64, n| cell.store(cell.load(Ordering::Relaxed) + n, Ordering::Relaxed);
        if let Some([packets, sum]) = self.0.get().get(first..first + 2) {
            add(packets, 1);
            add(sum, bytes);
        }
    }

    fn rows(&self, counter_slot: CounterSlot) -> impl Iterator<Item = &[AtomicU64]> {
        let first = usize::from(counter_slot.0) * SLOT_WORDS;
        let rows = self.0.get().chunks(COUNTER_SLOTS * SLOT_WORDS);
        rows.filter_map(move |row| row.get(first..first + SLOT_WORDS))
    }

    pub(super) fn add_to(&self, counter_slot: CounterSlot, sums: &mut [u64; SLOT_WORDS]) {
        for row in self.rows(counter_slot) {
            for (sum, cell) in sums.iter_mut().zip(row) {
                *sum += cell.load(Ordering::Relaxed);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn totals(&self, counter_slot: CounterSlot) -> [u64; SLOT_WORDS] {
        let mut sums = [0; SLOT_WORDS];
        self.add_to(counter_slot, &mut sums);
        sums
    }

    /// Resets a slot's counters to zero. No thread may be counting in this slot.
    pub(super) fn clear(&self, counter_slot: CounterSlot) {
        self.rows(counter_slot).flatten().for_each(|cell| cell.store(0, Ordering::Relaxed));
    }
}
