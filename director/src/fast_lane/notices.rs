//! Carries notices from the BPF program to the workers. This is the counterpart of `bpf/notices.h`.
//!
//! A *notice* names a session whose [progress cell](super::progress) has a new event. Each processor has a ring for each
//! worker, so a ring has one writer and one reader.
//!
//! Both the cell and the ring are needed. With a ring alone, a packet could overtake a notice in another worker's ring,
//! and find its session out of date. With a cell alone, the periodic sweep of the sessions could take minutes to read
//! the event, which is too late for limits, drains and scheduling.
//!
//! The rings are not shared, because the kernel's ring buffer takes a lock for each record, and Linux 5.10 has no
//! fetching atomics.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use super::FastLane;

/// The capacity of a ring. If it is full, the program passes the packets with events to the worker, which wakes it.
pub const NOTICES: usize = 2_048;

/// The time, in milliseconds, for which a ring accepts notices after the worker has last read it. If the daemon dies,
/// the witnesses never learn the unread events. This time is therefore only just longer than a worker's short sleep.
const ACCEPT_MS: u64 = 25;

const WRITTEN: usize = 0;
const TAKEN: usize = 8;
const DEADLINE: usize = 9;
const HEADER_WORDS: usize = 16;

pub(super) const RING_WORDS: usize = HEADER_WORDS + NOTICES;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Notice {
    /// The index of the session's slot.
    pub(crate) slot: u32,
    /// The MSS and the window of a SYN-ACK as the backend sent it. Both are 0 for any other packet.
    pub(crate) offer: (u16, u16),
}

#[derive(Clone, Copy)]
pub(crate) struct NoticeRing<'l>(&'l [AtomicU64; RING_WORDS]);

impl FastLane {
    /// A worker's rings, one for each processor.
    pub(crate) fn notice_rings(&self, worker: u32) -> impl Iterator<Item = NoticeRing<'_>> {
        let rings = self.memory.notice_rings.get().as_chunks().0.iter();
        rings.skip(worker as usize).step_by(self.workers().max(1) as usize).map(NoticeRing)
    }

    /// Makes the program pass a worker all packets with events. Returns whether its rings are empty.
    pub(crate) fn close_notice_rings(&self, worker: u32) -> bool {
        self.notice_rings(worker).all(|ring| {
            ring.0[DEADLINE].swap(0, Ordering::SeqCst);
            ring.len() == 0
        })
    }
}

impl NoticeRing<'_> {
    fn cell(&self, number: u64) -> &AtomicU64 {
        &self.0[HEADER_WORDS + number as usize % NOTICES]
    }

    fn len(&self) -> u64 {
        self.0[WRITTEN].load(Ordering::Acquire) - self.0[TAKEN].load(Ordering::Acquire)
    }

    /// Lets the program write notices for a short time.
    pub(crate) fn accept(&self, now_ms: u64) {
        self.0[DEADLINE].store(now_ms + ACCEPT_MS, Ordering::Relaxed);
    }

    /// Moves the oldest notices to the unused capacity of `notices`.
    pub(crate) fn take(&self, notices: &mut Vec<Notice>) {
        let count = self.len().min((notices.capacity() - notices.len()) as u64);
        if count == 0 {
            return;
        }
        let first = self.0[TAKEN].load(Ordering::Relaxed);
        notices.extend((first..first + count).map(|number| {
            let word = self.cell(number).load(Ordering::Relaxed);
            Notice { slot: word as u32, offer: ((word >> 32) as u16, (word >> 48) as u16) }
        }));
        self.0[TAKEN].store(first + count, Ordering::Release);
    }

    pub(super) fn has_room(&self, now_ms: u64) -> bool {
        self.len() < NOTICES as u64 && self.0[DEADLINE].load(Ordering::Relaxed) > now_ms
    }

    /// Makes the ring appear to hold `count` further notices, which must be skipped before the next one is taken.
    #[cfg(test)]
    pub(super) fn pad(&self, count: usize) {
        self.0[WRITTEN].fetch_add(count as u64, Ordering::Release);
    }

    #[cfg(test)]
    pub(super) fn skip(&self, count: usize) {
        self.0[TAKEN].fetch_add(count as u64, Ordering::Release);
    }

    /// Writes a notice as the program does. The ring must have room.
    pub(super) fn write(&self, Notice { slot, offer: (mss, window) }: Notice) {
        let written = self.0[WRITTEN].load(Ordering::Relaxed);
        let word = u64::from(slot) | u64::from(mss) << 32 | u64::from(window) << 48;
        self.cell(written).store(word, Ordering::Relaxed);
        self.0[WRITTEN].store(written + 1, Ordering::Release);
    }
}
