//! Revalidates session records that may be stale because the client has reused its port.
//!
//! If this director has seen no recent packet of a session, the record counts as remotely learned. Its connection may
//! have ended at another director, and a new connection from the same client port may have begun there. This director
//! does not learn of the new connection if it was partitioned, or if the update has not arrived yet. The stale record
//! would send the new connection's packets to a backend that resets it. So when a packet does not match a remotely
//! learned record, the director first queries the others for a newer incarnation, that is, a later session with the
//! same addresses and ports. These packets cause a query:
//!
//! - A segment whose sequence numbers are far from all known numbers of the connection. Initial sequence numbers come
//!   from a hash and a clock (RFC 6528), so those of another connection seldom match. A high-throughput session that
//!   moves to this director may not match either, which costs it one query.
//! - For a closed session, only a mismatching segment from the client (with one exception for `dnat`). Such segments
//!   cause a query even if the session was seen here recently, and also if no sequence numbers are known.
//! - For a session that one end has closed, a client's mismatching segment even if the session was seen here
//!   recently, because the other end may have closed through another director.
//! - For an open session, a SYN or SYN-ACK that does not belong to the session's handshake.
//!
//! The replies may carry newer sequence numbers, which show that the packet matches after all. Otherwise, if no newer
//! incarnation is found or no director is reachable, a packet of an open session is forwarded by the local record, so a
//! partitioned director keeps serving. The exception is a client's segment that contradicts the record
//! ([`contradicts_record`]), because the record's backend would reset the newer connection.
//!
//! Heavy traffic in one direction does not contradict a record, but heavy traffic in both can. The director then sends
//! the backend a probe, which makes it report its sequence numbers, in place of the segment ([`super::tcp_probe`]).
//! Backend segments are always forwarded, and their sequence numbers are replicated at once, so the client's
//! retransmission matches.
//!
//! Packets that match the record are always forwarded, and so are the last segments of a closing connection.

use holdfast_schema::session::{ForwardingMode, Incarnation};

use super::tcp_probe::idle_numbers;
use super::waiting_room::WaitFor;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::{BatchContext, Core, Release};
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Session, Side, Slot};
use crate::wire::TcpFlags;
use holdfast_schema::flow::FlowKey;

/// How long (ms) a direction must have been idle at this director before its record counts as remotely learned. A
/// connection's own closing segments arrive sooner than this, or can wait for a query.
const REMOTELY_LEARNED_AFTER_MS: u64 = 200;

/// How far a segment's sequence numbers may be from the known ones. This exceeds the data in flight on nearly all
/// connections, and a number of another connection is this close only once in 128 times.
const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// The possibly stale record that is used for a flow's packets unless a query finds a newer one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) struct StaleRecord {
    pub(in crate::core) slot: Slot,
    pub(in crate::core) incarnation: Incarnation,
}

/// The tolerance for one of a segment's two numbers when the other is beyond `MAX_SEQ_DISTANCE`. It allows for the little data
/// that a bulk transfer sends in the reverse direction.
const REVERSE_TOLERANCE: u32 = 1 << 20;

/// Whether `number` is farther than `distance` from every known number. False if none is known.
fn is_beyond(distance: u32, number: u32, known: [Option<u32>; 2]) -> bool {
    let within =
        |reference: u32| number.wrapping_sub(reference).wrapping_add(distance) <= 2 * distance;
    known != [None, None] && !known.into_iter().flatten().any(within)
}

/// Whether a segment most likely belongs to another connection than the session's. One of its numbers must be beyond
/// `MAX_SEQ_DISTANCE` and the other beyond `REVERSE_TOLERANCE`. A far sequence number also suffices if the acknowledgement went
/// backwards.
pub(in crate::core) fn contradicts_record(
    session: &Session<'_>,
    side: Side,
    segment: &Segment,
) -> bool {
    let known = idle_numbers(session, side);
    let apart = |distance| {
        (
            is_beyond(distance, segment.seq, known.next),
            is_beyond(distance, segment.ack, known.expected),
        )
    };
    let ((far_seq, far_ack), (seq, ack)) = (apart(MAX_SEQ_DISTANCE), apart(REVERSE_TOLERANCE));
    let [_, acked] = known.expected;
    let ack_decreased = acked.is_some_and(|acked| segment.ack.wrapping_sub(acked) > 1 << 31);
    far_seq && (ack || ack_decreased) || far_ack && seq
}

/// How far a client's acknowledgement may advance in one step when the backend's numbers are unknown: one window,
/// because the network may have lost all of its acknowledgements but the last.
const WINDOW: u32 = 1 << 23;

/// Whether a client's segment continues from its previous one, based on the client's numbers alone. An attacker
/// guesses both numbers once in a million tries.
pub(in crate::core) fn continues_stream(session: &Session<'_>, segment: &Segment) -> bool {
    let known = session.seq_numbers(Side::Client);
    known.is_none_or(|(end, ack)| {
        let follows = segment.ack.wrapping_sub(ack).wrapping_add(REVERSE_TOLERANCE)
            <= WINDOW + REVERSE_TOLERANCE;
        !is_beyond(REVERSE_TOLERANCE, segment.seq, [Some(end), None]) && (ack == 0 || follows)
    })
}

/// The most sequence space that a SYN with data (RFC 7413) can take: one jumbo frame.
const MAX_SYN_LEN: u32 = 9_000;

/// Whether a SYN-ACK's `ack` acknowledges the SYN that opened the session, with or without the SYN's data.
pub(in crate::core) fn acknowledges_syn(session: &Session<'_>, ack: u32) -> bool {
    let isn = session.incarnation().isn;
    let sent = session.seq_numbers(Side::Client).map_or(1, |(end, _)| end.wrapping_sub(isn));
    (1..=sent.clamp(1, MAX_SYN_LEN)).contains(&ack.wrapping_sub(isn))
}

/// Whether a segment does not match the session's connection.
fn is_mismatch(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    if segment.flags.has(TcpFlags::RST) {
        return false;
    }
    if segment.flags.has(TcpFlags::SYN) {
        return match side {
            Side::Client => segment.seq != session.incarnation().isn,
            Side::Backend => !acknowledges_syn(session, segment.ack),
        };
    }
    let known = idle_numbers(session, side);
    segment.flags.has(TcpFlags::ACK)
        && (is_beyond(MAX_SEQ_DISTANCE, segment.seq, known.next)
            || is_beyond(MAX_SEQ_DISTANCE, segment.ack, known.expected))
}

impl Core {
    /// Whether the record counts as remotely learned: this director has seen no recent packet in this direction.
    #[inline]
    pub(in crate::core) fn is_remotely_learned(
        &self,
        now_ms: u64,
        (slot, side): (Slot, Side),
    ) -> bool {
        self.table.session(slot).local_idle_ms(side, now_ms) >= REMOTELY_LEARNED_AFTER_MS
    }

    /// Whether a record may describe an earlier connection on the same key. It may if it is remotely learned, or if an
    /// end has closed, because the next connection may just have begun at another director.
    #[inline]
    pub(in crate::core) fn may_be_stale(&self, now_ms: u64, found: (Slot, Side)) -> bool {
        self.is_remotely_learned(now_ms, found) || self.table.session(found.0).flags().ending()
    }

    /// Whether a packet may belong to a newer connection than its possibly stale record.
    pub(in crate::core) fn needs_revalidation(
        &self,
        now_ms: u64,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
    ) -> bool {
        use holdfast_schema::flow::Protocol::Tcp;
        let Content::Transport(segment) = &meta.content else { return false };
        let (slot, side) = found;
        let session = self.table.session(slot);
        let (flags, expiring) = session.flags_and_expiring();
        // SYNs are excluded, because they open a new session.
        let client_midstream = side == Side::Client && meta.is_midstream();
        if flags.closing() {
            // With `dnat`, a session of another VIP may have taken the reply key at another director.
            let syn_ack = side == Side::Backend && segment.flags.has(TcpFlags::SYN);
            if syn_ack && session.mode() == ForwardingMode::Dnat {
                return is_mismatch(&session, side, segment);
            }
            let unknown = idle_numbers(&session, side).next == [None, None];
            return client_midstream && (unknown || is_mismatch(&session, side, segment));
        }
        key.protocol == Tcp
            && (client_midstream || self.is_remotely_learned(now_ms, found))
            && !(expiring && meta.opens())
            && is_mismatch(&session, side, segment)
    }

    /// Handles a mismatching packet when no newer record was found or no query was possible. `drop_reason` is used if
    /// the packet is dropped.
    #[cold]
    pub(in crate::core) fn handle_mismatch(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
        reason: DropReason,
    ) -> Verdict {
        let session = self.table.session(slot);
        let client_midstream = side == Side::Client && meta.is_midstream();
        match &meta.content {
            Content::Transport(_) if client_midstream && session.flags().closing() => {
                self.drop(reason)
            }
            // A backend with direct server return cannot be probed.
            Content::Transport(segment)
                if client_midstream
                    && !session.mode().is_direct()
                    && contradicts_record(&session, side, segment) =>
            {
                self.probe_on_mismatch(ctx, frame, slot, segment, reason)
            }
            _ => {
                let verdict = self.process_known(ctx, frame, key, meta, (slot, side));
                if side == Side::Backend {
                    // The client's packets may reach another director, whose record does not match either.
                    self.table.session(slot).replicate_soon();
                }
                verdict
            }
        }
    }

    /// Queries the other directors for a newer incarnation of this key.
    #[cold]
    pub(in crate::core) fn revalidate(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
    ) -> Verdict {
        let session = self.table.session(found.0);
        let stale = StaleRecord { slot: found.0, incarnation: session.incarnation() };
        if session.flags().closing() {
            let verdict = self.query(ctx, frame, key, meta);
            self.room.set_stale(key, stale);
            return verdict;
        }
        // Leave half of the query budget to packets whose session is entirely unknown.
        let may_query = self.room.contains(key) || self.budget.is_half_full(ctx.now_ns);
        if !may_query || self.charge_query(ctx, key).is_err() {
            return self.handle_mismatch(ctx, frame, key, meta, found, DropReason::AskBudget);
        }
        match self.try_park(ctx, frame, key, meta, WaitFor::Answer) {
            Ok(()) => {
                self.room.set_stale(key, stale);
                // The fast lane must not let later packets overtake the waiting one.
                self.table.pause_fast_lane(found.0);
                Verdict::Parked
            }
            // Forwarding this packet would overtake those of its flow that are waiting.
            Err(reason) if self.room.contains(key) => self.drop(reason),
            Err(reason) => self.handle_mismatch(ctx, frame, key, meta, found, reason),
        }
    }

    /// Ends the wait of a flow whose query found nothing. Its packets are forwarded by the local record if that
    /// session is open, and dropped otherwise.
    pub(in crate::core) fn abandon_query(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        reason: DropReason,
        release: &mut Release<'_>,
    ) {
        let revalidating = self.room.stale_of(key).is_some();
        if revalidating
            && let Lookup::Found(slot, _) = self.table.lookup(key)
            && !self.table.session(slot).flags().closing()
        {
            self.release(ctx, key, false, release);
        } else if let Some(chain) = self.room.detach(key) {
            self.discard_chain(chain, reason, release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_distance_is_symmetric_and_handles_wraparound() {
        for (number, known, expected) in [
            (5, [None, None], false),
            (5, [Some(5), None], false),
            (MAX_SEQ_DISTANCE, [Some(0), None], false),
            (MAX_SEQ_DISTANCE + 1, [Some(0), None], true),
            (MAX_SEQ_DISTANCE + 1, [Some(0), Some(1)], false),
            (0, [None, Some(MAX_SEQ_DISTANCE)], false),
            (0, [None, Some(MAX_SEQ_DISTANCE + 1)], true),
            (3, [Some(u32::MAX), None], false),
            (u32::MAX, [Some(3), None], false),
            (1 << 31, [Some(0), Some(MAX_SEQ_DISTANCE)], true),
        ] {
            assert_eq!(is_beyond(MAX_SEQ_DISTANCE, number, known), expected, "{number} {known:?}");
        }
    }
}
