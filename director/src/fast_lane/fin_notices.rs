//! Carries FIN notices from the XDP program to the workers. This is the counterpart of `bpf/fin_notices.h`.
//!
//! The XDP program forwards the FIN of an established session itself, and writes a *FIN notice* into the ring of the
//! receive queue. The queue's worker reads the ring and updates the session. Each ring has one writer and one reader.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::FastLane;

/// The capacity of a ring. If it is full, the XDP program passes FINs to the worker, which also wakes the worker.
pub(crate) const FIN_NOTICES: usize = 256;

/// The time, in milliseconds, for which a ring accepts notices after the worker has last read it. If the daemon dies,
/// unread notices are lost and their sessions stay until they expire. To limit that loss, this time is only just longer
/// than a worker's short sleep.
const ACCEPT_MS: u64 = 25;

const NOTICE_WORDS: usize = 5;
const WRITTEN: usize = 0;
const TAKEN: usize = 8;
const DEADLINE: usize = 9;
const HEADER_WORDS: usize = 16;

pub(super) const RING_WORDS: usize = HEADER_WORDS + FIN_NOTICES * NOTICE_WORDS;

/// A FIN that the XDP program has forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FinNotice {
    /// The flow key of the segment as it was received.
    pub(crate) key: FlowKey,
    /// The segment's acknowledgement number.
    pub(crate) ack: u32,
}

/// The FIN notices of one receive queue.
#[derive(Clone, Copy)]
pub(crate) struct FinRing<'l>(&'l [AtomicU64; RING_WORDS]);

impl FastLane {
    #[inline]
    pub(crate) fn fin_ring(&self, queue: u32) -> Option<FinRing<'_>> {
        self.memory.fin_rings.get().get(queue as usize * RING_WORDS..)?.first_chunk().map(FinRing)
    }
}

impl FinRing<'_> {
    fn notice(&self, number: u64) -> Option<&[AtomicU64; NOTICE_WORDS]> {
        self.0[HEADER_WORDS..].as_chunks().0.get(number as usize % FIN_NOTICES)
    }

    /// Lets the XDP program write notices for a short time.
    #[inline]
    pub(crate) fn accept(&self, now_ms: u64) {
        self.0[DEADLINE].store(now_ms + ACCEPT_MS, Ordering::Relaxed);
    }

    /// Makes the XDP program pass FINs to the worker. Returns whether the ring is empty.
    pub(crate) fn close(&self) -> bool {
        self.0[DEADLINE].swap(0, Ordering::SeqCst);
        self.peek().is_none()
    }

    /// The oldest notice.
    #[inline]
    pub(crate) fn peek(&self) -> Option<FinNotice> {
        let taken = self.0[TAKEN].load(Ordering::Relaxed);
        if self.0[WRITTEN].load(Ordering::Acquire) == taken {
            return None;
        }
        let words = self.notice(taken)?.each_ref().map(|word| word.load(Ordering::Relaxed));
        let address = |first: usize| {
            let both = u128::from(words[first]) | u128::from(words[first + 1]) << 64;
            Addr(both.to_le_bytes())
        };
        let ports = u32::from_be(words[4] as u32);
        let key = FlowKey {
            src: address(0),
            dst: address(2),
            src_port: (ports >> 16) as u16,
            dst_port: ports as u16,
            protocol: Protocol::Tcp,
        };
        Some(FinNotice { key, ack: (words[4] >> 32) as u32 })
    }

    /// Removes the notice that `peek` has returned.
    pub(crate) fn pop(&self) {
        self.0[TAKEN].store(self.0[TAKEN].load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    /// Writes a notice as the XDP program does. Returns false if the ring does not accept it.
    pub(super) fn push(&self, FinNotice { key, ack }: &FinNotice, now_ms: u64) -> bool {
        let written = self.0[WRITTEN].load(Ordering::Relaxed);
        let has_room = written - self.0[TAKEN].load(Ordering::Acquire) < FIN_NOTICES as u64;
        let accepts = has_room && self.0[DEADLINE].load(Ordering::Relaxed) > now_ms;
        let Some(cells) = self.notice(written).filter(|_| accepts) else { return false };
        let [src, dst] = [key.src, key.dst].map(|address| u128::from_le_bytes(address.0));
        let ports = (u32::from(key.src_port) << 16 | u32::from(key.dst_port)).to_be();
        let rest = u64::from(ports) | u64::from(*ack) << 32;
        let words = [src as u64, (src >> 64) as u64, dst as u64, (dst >> 64) as u64, rest];
        cells.iter().zip(words).for_each(|(cell, word)| cell.store(word, Ordering::Relaxed));
        self.0[WRITTEN].store(written + 1, Ordering::Release);
        true
    }
}
