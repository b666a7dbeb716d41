//! Follows the opening and closing handshakes in the fast lane. This is the counterpart of `bpf/progress.h`.
//!
//! The BPF program records each step of a handshake, an *event*, in the *progress cell* of the session's slot. The cell
//! outlives the session's flow entries, so removing them loses no event.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::flow::Protocol;

use super::entries::FlowEntry;
use super::forward::{has_plain_options, is_plain_segment, numbers};
use super::layout::{MAX_SEQ_DISTANCE, word};
use super::{FastLane, ParsedHeaders};
use crate::rewrite::Action;
use crate::wire::{be16, checksum, tcp};

/// The bits of a set of events.
pub(crate) mod event {
    /// The client has completed the handshake.
    pub const ESTABLISHED: u8 = 0x01;
    pub const CLIENT_FIN: u8 = 0x02;
    /// The client's FIN acknowledges no data. This is valid only after [`ANSWERED`].
    pub const NO_DATA: u8 = 0x40;
    /// The backend has sent its SYN-ACK, or the first reply of a UDP flow.
    pub const ANSWERED: u8 = 0x04;
    /// The backend has received the PROXY header or the TOA option.
    pub const ADDRESS_ACKED: u8 = 0x08;
    pub const BACKEND_FIN: u8 = 0x10;
    /// The backend's FIN preceded any FIN of the client that the program has forwarded.
    pub const CLOSED_FIRST: u8 = 0x20;
    /// After either of these events, the flow entries forward like those of any established session.
    pub const OPENED: u8 = ESTABLISHED | ADDRESS_ACKED;
}

pub(super) const CELL_WORDS: usize = 2;

/// The bit offsets in a cell's second word, whose low half is `end`.
const EVENTS_SHIFT: [u32; 2] = [32, 40];
const REPORTED_SHIFT: u32 = 48;

/// The part of a session's opening that the program handles.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Opening {
    /// The events that need no worker.
    pub(crate) permitted: u8,
    /// The number of the client's first byte. For [`event::ADDRESS_ACKED`], the lowest acknowledgement that counts.
    pub(crate) first: u32,
    /// The MSS of the SYN-ACK is limited to this value, and then reduced by `overhead`.
    pub(crate) mss_limit: u16,
    pub(crate) overhead: u8,
}

/// The effects of a packet besides its rewrite.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Step {
    /// The new events.
    pub(super) events: u8,
    /// The MSS and the window of a SYN-ACK.
    pub(super) offer: (u16, u16),
    pub(super) new_mss: Option<u16>,
}

/// A progress cell.
#[derive(Clone, Copy)]
pub(crate) struct Progress<'l>(&'l [AtomicU64; CELL_WORDS]);

impl FastLane {
    #[inline]
    pub(crate) fn progress(&self, slot: u32) -> Option<Progress<'_>> {
        self.memory.progress.get().as_chunks().0.get(slot as usize).map(Progress)
    }
}

/// Whether a packet's transport checksum covers only the pseudo header.
fn is_unfinished(headers: &ParsedHeaders, l4: &[u8]) -> bool {
    let key = &headers.key;
    let skipped = if key.src.is_v4() { 12 } else { 0 };
    let addresses = [key.src, key.dst].map(|address| checksum::sum(&address.0[skipped..]));
    let rest = [0, key.protocol.number(), (l4.len() >> 8) as u8, l4.len() as u8];
    let at = if key.protocol == Protocol::Tcp { 16 } else { 6 };
    let pseudo = checksum::fold(addresses[0] + addresses[1] + checksum::sum(&rest));
    l4.get(at..at + 2).is_some_and(|field| checksum::fold(checksum::sum(field)) == pseudo)
}

impl Progress<'_> {
    /// Prepares the cell for a new session.
    #[inline]
    pub(crate) fn clear(&self) {
        // Most sessions never had an event here, so avoid the write.
        if self.0[1].load(Ordering::Relaxed) != 0 {
            self.0[1].store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn permit(&self, Opening { permitted, first, mss_limit, overhead }: &Opening) {
        let high = u64::from(*mss_limit) | u64::from(*overhead) << 16 | u64::from(*permitted) << 24;
        self.0[0].store(u64::from(*first) | high << 32, Ordering::Relaxed);
    }

    pub(crate) fn opening(&self) -> Opening {
        let word = self.0[0].load(Ordering::Relaxed);
        Opening {
            first: word as u32,
            mss_limit: (word >> 32) as u16,
            overhead: (word >> 48) as u8,
            permitted: (word >> 56) as u8,
        }
    }

    /// All events so far.
    #[inline]
    pub(crate) fn events(&self) -> u8 {
        let word = self.0[1].load(Ordering::Acquire);
        (word >> EVENTS_SHIFT[0] | word >> EVENTS_SHIFT[1]) as u8
    }

    /// Returns those of `marks` that no thread has claimed before.
    pub(crate) fn claim(&self, marks: u8) -> u8 {
        let unclaimed = |word: u64| marks & !(word >> REPORTED_SHIFT) as u8;
        match unclaimed(self.0[1].load(Ordering::Relaxed)) {
            0 => 0,
            new => {
                unclaimed(self.0[1].fetch_or(u64::from(new) << REPORTED_SHIFT, Ordering::AcqRel))
            }
        }
    }

    /// The number that follows the SYN-ACK, and later the number that follows the client's FIN.
    pub(crate) fn end(&self) -> u32 {
        self.0[1].load(Ordering::Relaxed) as u32
    }

    /// Records events as the program does. `end` is the number that follows their segment.
    pub(super) fn record(&self, events: u8, from_backend: bool, end: u32) {
        let mut word = self.0[1].load(Ordering::Relaxed);
        if events & (event::ANSWERED | event::CLIENT_FIN) != 0 {
            word = word >> 32 << 32 | u64::from(end);
        }
        word |= u64::from(events) << EVENTS_SHIFT[usize::from(from_backend)];
        self.0[1].store(word, Ordering::Release);
    }

    /// Checks a backend's first packet.
    fn answer(&self, headers: &ParsedHeaders, l4: &[u8], is_tc: bool) -> Option<Step> {
        let step = Step { events: event::ANSWERED, ..Step::default() };
        if !is_tc && is_unfinished(headers, l4) {
            return None;
        } else if headers.key.protocol == Protocol::Udp {
            return Some(step);
        }
        let Opening { first, mss_limit, overhead, .. } = self.opening();
        let start: &[u8; tcp::HEADER_LEN + 4] = l4.first_chunk()?;
        let mss = be16!(start, 22);
        let is_answer = headers.is_syn
            && headers.end.wrapping_sub(headers.seq) == 1
            && headers.ack == first
            && be16!(start, 20) == 0x0204;
        let new_mss = Some(mss.min(mss_limit).checked_sub(overhead.into())?).filter(|n| *n != mss);
        is_answer.then_some(Step { offer: (mss, be16!(start, 14)), new_mss, ..step })
    }

    /// Returns the effects of a packet, or `None` if the packet needs a worker.
    #[inline(never)]
    pub(super) fn step(
        &self,
        headers: &ParsedHeaders,
        entry: &FlowEntry<'_>,
        l4: &[u8],
        is_tc: bool,
    ) -> Option<Step> {
        let (rewrite, seen) = (&entry.rewrite, self.events());
        let (_, ack) = numbers(headers, rewrite);
        let only = |events| Step { events, ..Step::default() };
        let mut events = 0;
        if entry.is_opening() && seen & event::OPENED == 0 {
            let Opening { permitted, first, .. } = self.opening();
            let awaits = |event| permitted & !seen & event != 0;
            if !rewrite.from_backend {
                // Only the receiver of the SYN-ACK knows what to acknowledge.
                let completes = awaits(event::ESTABLISHED)
                    && !(headers.is_fin || headers.is_syn)
                    && has_plain_options(l4)
                    && headers.seq == first
                    && (rewrite.action != Action::Translate
                        || seen & event::ANSWERED != 0 && ack == self.end());
                return completes.then(|| only(event::ESTABLISHED));
            } else if awaits(event::ANSWERED) {
                return self.answer(headers, l4, is_tc);
            } else if !awaits(event::ADDRESS_ACKED) || ack.wrapping_sub(first) >= MAX_SEQ_DISTANCE {
                return None;
            }
            events = event::ADDRESS_ACKED;
        }
        let last = entry.words[word::SEQ_ACK].load(Ordering::Relaxed);
        if headers.is_syn || !is_plain_segment(headers, rewrite, l4, last) {
            return None;
        }
        let (is_proxied, client_closed) = (rewrite.shift.is_some(), seen & event::CLIENT_FIN != 0);
        if !rewrite.from_backend {
            // After its FIN, the client of a PROXY session may only acknowledge (`core/forwarding/proxy_guard.rs`).
            if is_proxied && client_closed && [headers.seq, headers.end] != [self.end(); 2] {
                return None;
            }
            if headers.is_fin && !client_closed {
                let has_data =
                    ack.wrapping_sub(self.end()) > u32::from(seen & event::BACKEND_FIN != 0);
                events = event::CLIENT_FIN | if has_data { 0 } else { event::NO_DATA };
            }
        } else if headers.is_fin && seen & event::BACKEND_FIN == 0 {
            let is_first =
                !client_closed || is_proxied && ack.wrapping_sub(self.end()).cast_signed() < 0;
            events |= event::BACKEND_FIN | if is_first { event::CLOSED_FIRST } else { 0 };
        }
        Some(only(events))
    }
}
