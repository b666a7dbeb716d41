//! Forwards a packet by its flow entry in Rust. This is the counterpart of `forward` in `bpf/fast_lane.h`.
//!
//! The *fast lane* forwards a packet of an established session by using only the packet's *flow entry*, which holds the
//! key to match and the rewrite to apply for one direction of the session. Normally the XDP program does so inside the
//! kernel. A packet is *eligible* if it may be forwarded like this. The XDP program may pass some or even all eligible
//! packets to the workers, which then forward them with this module.
//!
//! As in the XDP program, all steps are inlined, and the code is compiled twice for each address family: once for NAT
//! within that family, and once for the general case. The compiler then omits unused branches, and builds neither the
//! headers nor the rewrite in memory.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use holdfast_schema::flow::Protocol;

use super::entries::{FlowEntry, is_nat};
use super::layout::{DIRECT_TOLERANCE, DIRECT_WINDOW, MAX_SEQ_DISTANCE, word};
use super::parse::{flow_key, is_v6};
use super::progress::Step;
use super::{FastLane, ParsedHeaders};
use crate::counter_slots::CounterSlot;
use crate::rewrite::{Action, Rewrite, Shape, has_checksum};
use crate::wire::ethernet;
use crate::wire::frame::Frame;
use crate::wire::tcp::has_usual_options;

/// The length to which a sender may have padded a short frame.
const MAX_PADDED_FRAME: usize = 64;

/// The result of a worker's attempt to forward a packet by its flow entry.
pub(crate) enum WorkerOutcome {
    /// The packet was rewritten.
    Forwarded { from_backend: bool, counter_slot: CounterSlot },
    /// The packet is unchanged. `may_close` is set for a segment that may end its connection.
    Ineligible { may_close: bool },
}

/// Whether a segment has no TCP options other than timestamps. Such a segment has no SACK blocks, whose sequence
/// numbers would have to be translated.
#[inline]
fn has_only_timestamps(segment: &[u8]) -> bool {
    match segment.get(12).map(|offset| offset >> 4) {
        Some(5) => true,
        Some(8) => segment.get(20..24) == Some(&[1, 1, 8, 10]),
        _ => false,
    }
}

/// Whether a client's segment has only the usual options. A client may forge the client-address option (TOA), which the
/// slow path must remove.
#[inline]
pub(super) fn has_plain_options(segment: &[u8]) -> bool {
    has_only_timestamps(segment) || has_usual_options(segment)
}

/// Returns a segment's sequence and acknowledgement numbers as the client sees them.
#[inline(always)]
pub(super) fn numbers(headers: &ParsedHeaders, rewrite: &Rewrite) -> (u32, u32) {
    let splice = rewrite.splice.filter(|_| rewrite.from_backend);
    let shift = rewrite.shift.filter(|_| rewrite.from_backend && !headers.is_syn);
    (
        splice.map_or(headers.seq, |splice| headers.seq.wrapping_add(splice.delta)),
        shift.map_or(headers.ack, |shift| shift.for_client(headers.ack)),
    )
}

/// Whether a segment needs no decision of the worker. `last` holds the numbers of the direction's last segment.
#[inline(always)]
pub(super) fn is_plain_segment(
    headers: &ParsedHeaders,
    rewrite: &Rewrite,
    segment: &[u8],
    last: u64,
) -> bool {
    let (tolerance, window, has_plain_options) = match (rewrite.action, rewrite.from_backend) {
        (Action::Translate, false) => {
            (MAX_SEQ_DISTANCE, MAX_SEQ_DISTANCE, has_plain_options(segment))
        }
        (Action::Translate, true) => (
            MAX_SEQ_DISTANCE,
            MAX_SEQ_DISTANCE,
            rewrite.shift.is_none() || has_only_timestamps(segment),
        ),
        _ => (DIRECT_TOLERANCE, DIRECT_WINDOW, true),
    };
    let is_within = |number: u32, last: u32, after: u32| {
        number.wrapping_sub(last).wrapping_add(tolerance) <= tolerance + after
    };
    let (seq, ack) = numbers(headers, rewrite);
    has_plain_options
        && is_within(seq, last as u32, tolerance)
        && is_within(ack, (last >> 32) as u32, window)
}

/// Whether a packet can get a new IP header in the fast lane. Only the slow path removes bytes after the packet, and
/// sums a payload.
#[inline(always)]
fn can_push(rewrite: &Rewrite, frame: &Frame<'_>, packet: &Shape, l4: &[u8]) -> bool {
    let needs_checksum =
        !rewrite.dst.is_v4() && matches!(rewrite.action, Action::Translate | Action::Gue);
    frame.len() <= MAX_PADDED_FRAME.max(ethernet::HEADER_LEN + packet.total_len)
        && frame.offset() + packet.total_len >= rewrite.new_len(packet)
        && (!needs_checksum || has_checksum(packet.protocol, l4))
}

impl FastLane {
    /// Returns the effects of a packet besides its rewrite, or `None` if the packet is not eligible for the fast lane.
    #[inline(always)]
    pub(super) fn admit(
        &self,
        headers: &ParsedHeaders,
        entry: &FlowEntry<'_>,
        frame: &Frame<'_>,
        is_tc: bool,
    ) -> Option<Step> {
        let rewrite = &entry.rewrite;
        let packet = headers.packet();
        let range =
            ethernet::HEADER_LEN + packet.header_len..ethernet::HEADER_LEN + packet.total_len;
        let l4 = frame.packet().get(range)?;
        if !headers.eligible
            || rewrite.new_len(&packet) > rewrite.mtu(headers.is_fragmentable)
            || rewrite.pushes_header(packet.is_v6) && !can_push(rewrite, frame, &packet, l4)
        {
            return None;
        }
        let is_guarded = rewrite.shift.is_some() && !rewrite.from_backend;
        if entry.is_opening() || headers.is_fin || headers.is_syn || is_guarded {
            return self.progress(entry.slot())?.step(headers, entry, l4, is_tc);
        }
        let last = entry.words[word::SEQ_ACK].load(Ordering::Relaxed);
        #[cfg(feature = "simulation")]
        let last = if self.skip_sequence_check.load(Ordering::Relaxed) {
            u64::from(numbers(headers, rewrite).0) | u64::from(headers.ack) << 32
        } else {
            last
        };
        (packet.protocol != Protocol::Tcp || is_plain_segment(headers, rewrite, l4, last))
            .then(Step::default)
    }

    /// Rewrites an eligible packet and updates its flow entry. Returns the number that follows the segment. The checks
    /// of eligibility exclude every error of the rewrite.
    #[inline(always)]
    pub(super) fn forward_eligible(
        headers: &ParsedHeaders,
        entry: &FlowEntry<'_>,
        frame: &mut Frame<'_>,
        now_ms: u64,
    ) -> Option<u32> {
        entry.rewrite.apply(frame, &headers.packet()).ok()?;
        let (seq, ack) = numbers(headers, &entry.rewrite);
        let end = seq.wrapping_add(headers.end.wrapping_sub(headers.seq));
        if headers.key.protocol == Protocol::Tcp {
            entry.words[word::SEQ_ACK]
                .store(u64::from(end) | u64::from(ack) << 32, Ordering::Relaxed);
        }
        entry.set_seen(now_ms);
        if let Some(bytes) = entry.bytes {
            bytes.fetch_add(headers.payload_len().into(), Ordering::Relaxed);
        }
        Some(end)
    }

    /// Prefetches a frame's flow entry, and returns the hash for [`FastLane::forward`].
    #[inline]
    pub(crate) fn prefetch(&self, frame: &[u8]) -> Option<u32> {
        if is_v6(frame) {
            self.prefetch_key(&flow_key(frame, true)?.0)
        } else {
            self.prefetch_key(&flow_key(frame, false)?.0)
        }
    }

    /// Rewrites a packet if it is eligible for the fast lane.
    #[inline]
    pub(crate) fn forward(
        &self,
        frame: &mut Frame<'_>,
        hash: u32,
        generation: u32,
        now_ms: u64,
    ) -> WorkerOutcome {
        if is_v6(frame.packet()) {
            self.forward_family::<true>(frame, hash, generation, now_ms)
        } else {
            self.forward_family::<false>(frame, hash, generation, now_ms)
        }
    }

    #[inline(never)]
    fn forward_family<const IS_V6: bool>(
        &self,
        frame: &mut Frame<'_>,
        hash: u32,
        generation: u32,
        now_ms: u64,
    ) -> WorkerOutcome {
        let Some(headers) = ParsedHeaders::parse_family(frame.packet(), IS_V6) else {
            return WorkerOutcome::Ineligible { may_close: false };
        };
        let forwarded = match self.find(&headers.key, hash) {
            Some(found) if is_nat(found.1, IS_V6) => {
                self.forward_by::<true>(found, &headers, frame, generation, now_ms)
            }
            Some(found) => self.forward_by::<false>(found, &headers, frame, generation, now_ms),
            None => None,
        };
        forwarded.unwrap_or_else(|| WorkerOutcome::Ineligible { may_close: headers.may_close() })
    }

    #[inline(always)]
    fn forward_by<const IS_NAT: bool>(
        &self,
        found: (u32, u64),
        headers: &ParsedHeaders,
        frame: &mut Frame<'_>,
        generation: u32,
        now_ms: u64,
    ) -> Option<WorkerOutcome> {
        let entry = self.read::<IS_NAT>(found, &headers.key)?;
        // A worker sends the steps of a handshake through all stages.
        if headers.is_fin
            || !entry.has_generation(generation)
            || self.admit(headers, &entry, frame, false)?.events != 0
        {
            return None;
        }
        FastLane::forward_eligible(headers, &entry, frame, now_ms)?;
        Some(WorkerOutcome::Forwarded {
            from_backend: entry.rewrite.from_backend,
            counter_slot: entry.counter_slot,
        })
    }
}
