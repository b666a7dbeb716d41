//! Stores the time of the sweep's next visit to each slot, and the earliest such time of each chunk. The sweep can
//! therefore skip records without reading them. Only the sweep's thread uses this structure.
#![forbid(unsafe_code)]

use super::changed_slots::CHUNK_SLOTS;

/// The unit in which deadlines are stored. With this unit, 32 bits cover 34 years. Rounding can only cause an
/// additional, early visit.
const UNIT_MS: u64 = 256;

fn to_units(time: u64) -> u32 {
    u32::try_from(time / UNIT_MS).unwrap_or(u32::MAX)
}

/// When the sweep must next visit a slot, assuming that its record does not change before then.
#[derive(Clone, Copy)]
pub(in crate::session) struct NextVisit {
    /// The time at which the slot becomes due, on the session table's clock. From then on, every pass visits the slot.
    pub at: u64,
    /// Whether the sweep must visit the session before `at` if flows are about to move or a shard has no quorum.
    pub unsettled: bool,
}

#[derive(Clone, Copy, Default)]
struct Chunk {
    earliest: u32,
    unsettled: u64,
}

#[derive(Default)]
pub(in crate::session) struct Deadlines {
    chunks: Vec<Chunk>,
    slots: Vec<[u32; CHUNK_SLOTS]>,
}

impl Deadlines {
    /// Makes room for this number of slots. New slots are immediately due for a visit.
    pub(in crate::session) fn grow(&mut self, slots: usize) {
        let chunks = slots.div_ceil(CHUNK_SLOTS);
        self.chunks.resize(chunks, Chunk::default());
        self.slots.resize(chunks, [0; CHUNK_SLOTS]);
    }

    pub(in crate::session) fn make_all_due(&mut self) {
        self.chunks.fill(Chunk::default());
        self.slots.fill([0; CHUNK_SLOTS]);
    }

    /// Returns a bitmap of the slots in `chunk` that are due.
    pub(in crate::session) fn due(&self, chunk: usize, now: u64) -> u64 {
        let now = to_units(now);
        if now < self.chunks[chunk].earliest {
            return 0;
        }
        self.slots[chunk].iter().rev().fold(0, |set, at| set << 1 | u64::from(now >= *at))
    }

    /// The set of a chunk's slots that are [unsettled](NextVisit::unsettled).
    pub(in crate::session) fn unsettled(&self, chunk: usize) -> u64 {
        self.chunks[chunk].unsettled
    }

    /// Calls `visit` for each slot in the bitmap `slots`, in ascending order, and stores the results. `visit` receives
    /// the slot's index in the slab.
    pub(in crate::session) fn reschedule(
        &mut self,
        chunk: usize,
        mut slots: u64,
        mut visit: impl FnMut(usize) -> NextVisit,
    ) {
        if slots == 0 {
            return;
        }
        let (summary, deadlines) = (&mut self.chunks[chunk], &mut self.slots[chunk]);
        summary.unsettled &= !slots;
        while slots != 0 {
            let position = slots.trailing_zeros() as usize;
            slots &= slots - 1;
            let next = visit(chunk * CHUNK_SLOTS + position);
            deadlines[position] = to_units(next.at);
            summary.unsettled |= u64::from(next.unsettled) << position;
        }
        summary.earliest = deadlines.iter().copied().fold(u32::MAX, u32::min);
    }
}
