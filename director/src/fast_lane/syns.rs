//! Reads and writes the memory in which the XDP program records the SYNs that it handles without a session.
//!
//! A *note* is a 32-bit value that is stored under a fingerprint. The table is lossy: a note replaces any older note at
//! its position, so a flood needs no more memory than a single SYN.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::layout::CPU_STATS_WORDS;
use super::{FastLane, scale_hash};
use crate::memory_hints::prefetch;

/// The size of the table of SYN notes, in notes per group of flow entries. Must match `bpf/syn_defence.h`.
pub(crate) const NOTES_PER_GROUP: usize = 4;

/// The index of the per-CPU counter of SYNs that were answered with a cookie. The next counter holds the bytes of those
/// SYNs.
const COOKIES: usize = 6;

impl FastLane {
    /// The number of SYNs that the XDP program has answered with a cookie, and the bytes of their frames.
    pub(crate) fn answered_syns(&self) -> [u64; 2] {
        let cpus = self.memory.cpu_stats.get().as_chunks::<CPU_STATS_WORDS>().0;
        [COOKIES, COOKIES + 1].map(|at| cpus.iter().map(|cpu| cpu[at].load(Relaxed)).sum())
    }

    fn note_cell(&self, fingerprint: u64) -> Option<&AtomicU64> {
        let cells = self.memory.syn_notes.get();
        cells.get(scale_hash((fingerprint >> 32) as u32, cells.len() as u32) as usize)
    }

    pub(crate) fn prefetch_note(&self, fingerprint: u64) {
        if let Some(cell) = self.note_cell(fingerprint) {
            prefetch(cell);
        }
    }

    pub(crate) fn note(&self, fingerprint: u64) -> Option<u32> {
        let word = self.note_cell(fingerprint)?.load(Relaxed);
        (word != 0 && (word >> 32) as u32 == fingerprint as u32).then_some(word as u32)
    }

    /// Stores `value` under a SYN's fingerprint. `None` clears the entry.
    pub(crate) fn set_note(&self, fingerprint: u64, value: Option<u32>) {
        if let Some(cell) = self.note_cell(fingerprint) {
            cell.store(value.map_or(0, |value| fingerprint << 32 | u64::from(value)), Relaxed);
        }
    }
}
