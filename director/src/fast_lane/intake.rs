//! Shares the workers' backlogs with the BPF program, which sheds SYNs (`bpf/shedding.h`), and with the detection of
//! floods, which must allow for the ACKs that the workers have not read.
#![forbid(unsafe_code)]

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::FastLane;
use crate::syn_cookie::Unread;

/// The size of `struct gate`, and the positions of its fields.
pub(super) const GATE_WORDS: usize = 16;
const OFFERED: usize = 0;
const LIMIT: usize = 8;

/// The fields of [`Unread`], summed over all workers.
#[derive(Debug, Default)]
pub(super) struct SharedUnread {
    waiting: AtomicU64,
    lost: AtomicU64,
}

impl FastLane {
    fn gate(&self, socket: u32) -> Option<&[AtomicU64; GATE_WORDS]> {
        self.memory.gates.get().as_chunks().0.get(socket as usize)
    }

    /// The number of frames that the program has redirected to a socket.
    pub(crate) fn offered(&self, socket: u32) -> u64 {
        self.gate(socket).map_or(0, |gate| gate[OFFERED].load(Relaxed))
    }

    /// Makes the program shed a socket's SYNs once [`FastLane::offered`] has reached `limit`.
    pub(crate) fn shed_from(&self, socket: u32, limit: u64) {
        if let Some(gate) = self.gate(socket) {
            gate[LIMIT].store(limit, Relaxed);
        }
    }

    /// Replaces one worker's part of [`Unread::waiting`].
    pub(crate) fn replace_waiting(&self, old: u64, new: u64) {
        self.unread.waiting.fetch_add(new.wrapping_sub(old), Relaxed);
    }

    /// Adds to [`Unread::lost`].
    pub fn count_lost(&self, frames: u64) {
        self.unread.lost.fetch_add(frames, Relaxed);
    }

    pub(crate) fn unread(&self) -> Unread {
        Unread { waiting: self.unread.waiting.load(Relaxed), lost: self.unread.lost.load(Relaxed) }
    }
}
