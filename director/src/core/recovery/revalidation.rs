//! Revalidates session records that may be stale because the client has reused its port.
//!
//! If this director has seen no recent packet of a session, the session's record counts as remotely learned. The
//! connection may have ended at another director, and a new connection from the same client port may have begun there.
//! This director may not know of the new connection yet, because of a network partition or a delayed update. With the
//! stale record, the new connection's packets would go to a backend that resets the connection. So when a packet does
//! not match a remotely learned record, the director first queries the other directors for a newer incarnation, that
//! is, a later session with the same addresses and ports. These packets cause a query:
//!
//! - A segment whose sequence numbers are far from all known numbers of the connection. Initial sequence numbers come
//!   from a hash and a clock (RFC 6528), so another connection's numbers seldom match. The segments of a
//!   high-throughput session that moves to this director may not match either, which costs that session one query.
//! - For a closed session, a mismatching segment from the client. It causes a query even if this director saw the
//!   session recently, and also if the record has no sequence numbers to compare it with. With `dnat`, a mismatching
//!   SYN-ACK causes a query too.
//! - For a closed, quiet session with full NAT, a datagram or a mismatching segment from the backend. The session may
//!   have yielded its local port to another client, so the packet is dropped unless it is a SYN-ACK.
//! - For a session that one endpoint has closed, a mismatching segment from the client. It causes a query even if this
//!   director saw the session recently, because the other endpoint may have closed through another director.
//! - For an open session, a SYN or SYN-ACK that does not belong to the session's handshake.
//!
//! The other directors' replies may carry newer sequence numbers, which show that the packet matches after all. If no
//! newer incarnation is found or no director is reachable, a packet of an open session is forwarded using the local
//! record, so a partitioned director keeps serving. The exception is a client's segment that contradicts the record
//! ([`contradicts_record`]). Such a segment is not forwarded, because the record's backend would reset the newer
//! connection.
//!
//! A record can also be contradicted falsely, if heavy traffic has advanced the sequence numbers of both directions
//! since the record was written. So in place of a contradicting segment, the director sends the backend a probe, a bare
//! ACK that makes the backend report its sequence numbers ([`super::tcp_probe`]). Backend segments are always
//! forwarded, and their sequence numbers are replicated at once. The client's retransmission then matches the updated
//! record.
//!
//! Packets that match the record are always forwarded, and so are the last segments of a closing connection.

use holdfast_schema::session::ForwardingMode;

use super::kinds::Priority;
use super::miss::MissQuery;
use super::tcp_probe::idle_numbers;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::fast_lane::layout::{DIRECT_TOLERANCE, DIRECT_WINDOW};
use crate::session::{DuplicateVerdict, QUIET_MS, Session, Side, Slot};
use crate::wire::TcpFlags;
use holdfast_schema::flow::FlowKey;

/// A record counts as remotely learned once this director has seen no packet in a direction for this many milliseconds.
/// The segments that close a connection either arrive sooner than this or can afford to wait for a query.
const REMOTELY_LEARNED_AFTER_MS: u64 = 200;

/// The maximum distance between a matching segment's sequence numbers and the known numbers. It exceeds the data in
/// flight on nearly all connections. Another connection's number is this close by chance only once in 128 times.
const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// If one of a segment's sequence and acknowledgement numbers is beyond `MAX_SEQ_DISTANCE`, the other number must be
/// within this tolerance. The tolerance allows for the little data that a bulk transfer sends in the reverse direction.
const REVERSE_TOLERANCE: u32 = 1 << 20;

/// Whether `number` is farther than `distance` from every known number. False if none is known.
pub(in crate::core) fn is_beyond(distance: u32, number: u32, known: [Option<u32>; 2]) -> bool {
    let within =
        |reference: u32| number.wrapping_sub(reference).wrapping_add(distance) <= 2 * distance;
    known != [None, None] && !known.into_iter().flatten().any(within)
}

/// Whether a segment most likely belongs to a different connection than the session does. This is the case if one of
/// its sequence and acknowledgement numbers is beyond `MAX_SEQ_DISTANCE` and the other is beyond `REVERSE_TOLERANCE`.
/// It is also the case if the sequence number is beyond `MAX_SEQ_DISTANCE` and the acknowledgement went backwards.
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
    // A next sequence number of 0 can look like an unknown one. For a FIN, the acknowledgement alone then decides.
    let seq = seq || known.next == [None, None] && segment.flags.has(TcpFlags::FIN);
    far_seq && (ack || ack_decreased) || far_ack && seq
}

/// Whether a backend's reset is meant for a later connection from the same client port. A director with a stale,
/// half-open record of this session probes the backend with that connection's acknowledgement number, and the backend's
/// reset then has exactly the sequence number that the client expects. Only this director's own observation of the
/// backend is reliable enough for the comparison.
#[cold]
pub(in crate::core) fn resets_other_connection(
    session: &Session<'_>,
    now_ms: u64,
    segment: &Segment,
) -> bool {
    session.local_idle_ms(Side::Backend, now_ms) != u64::MAX
        && is_beyond(MAX_SEQ_DISTANCE, segment.seq, idle_numbers(session, Side::Backend).next)
}

/// The maximum distance by which a client's acknowledgement may advance in one step when the backend's sequence numbers
/// are unknown. It is one window, because the network may have lost all but the last of the client's acknowledgements.
const WINDOW: u32 = 1 << 23;

// The fast lane applies the limits of `continues_stream` too.
const _: () = assert!(WINDOW == DIRECT_WINDOW && REVERSE_TOLERANCE == DIRECT_TOLERANCE);

/// Whether a client's segment continues from the client's previous segment, judging by the client's sequence and
/// acknowledgement numbers alone. An attacker guesses both numbers once in a million tries.
pub(in crate::core) fn continues_stream(session: &Session<'_>, segment: &Segment) -> bool {
    let known = session.seq_numbers(Side::Client);
    known.is_none_or(|(end, ack)| {
        let follows = segment.ack.wrapping_sub(ack).wrapping_add(REVERSE_TOLERANCE)
            <= WINDOW + REVERSE_TOLERANCE;
        !is_beyond(REVERSE_TOLERANCE, segment.seq, [Some(end), None]) && (ack == 0 || follows)
    })
}

/// Whether a client's segment starts at or shortly after the initial sequence number `isn`.
pub(in crate::core) fn follows_syn(isn: u32, segment: &Segment) -> bool {
    segment.seq.wrapping_sub(isn) <= REVERSE_TOLERANCE
}

/// The maximum length in sequence space of a SYN with data (RFC 7413), which is one jumbo frame.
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

    /// Whether a record may describe an earlier connection with the same key. This is possible if the record is
    /// remotely learned. It is also possible if an endpoint has closed, because the next connection may just have begun
    /// at another director.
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
            // With `dnat`, the backend's replies do not show which VIP the client used. So this SYN-ACK may belong to a
            // session that another director opened for another VIP.
            let syn_ack = side == Side::Backend && segment.flags.has(TcpFlags::SYN);
            if syn_ack && session.mode() == ForwardingMode::Dnat {
                return is_mismatch(&session, side, segment);
            }
            if side == Side::Backend && session.mode() == ForwardingMode::FullNat {
                return session.cluster_idle_ms(side, now_ms) >= QUIET_MS
                    && if key.protocol == Tcp {
                        is_mismatch(&session, side, segment)
                    } else {
                        !session.accepts_late_replies()
                    };
            }
            let unknown = idle_numbers(&session, side).next == [None, None];
            return client_midstream && (unknown || is_mismatch(&session, side, segment));
        }
        key.protocol == Tcp
            && (client_midstream || self.is_remotely_learned(now_ms, found))
            && !(expiring && meta.opens())
            && is_mismatch(&session, side, segment)
    }

    /// Handles a client's segment that does not match its half-open session. The half-open session may stem from a
    /// forged SYN with the key of an open connection, which a director without the shard does not know. If the segment
    /// matches that hidden connection, this function restores its session.
    #[inline(never)]
    pub(in crate::core) fn restore_hidden_connection(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        slot: Slot,
    ) -> Option<Verdict> {
        let Content::Transport(segment) = &meta.content else { return None };
        let session = self.table.session(slot);
        if !session.may_hide_connection() || follows_syn(session.incarnation().isn, segment) {
            return None;
        }
        // Do not replace a very new session, because its SYN may be real and may have overtaken the last segments of
        // the previous connection. The delay also gives a witness time to report the hidden connection.
        if session.age_ms(ctx.now_ms) < REMOTELY_LEARNED_AFTER_MS {
            return Some(self.drop(DropReason::OtherBackend));
        }
        let is_near = |number, known| !is_beyond(MAX_SEQ_DISTANCE, number, [Some(known), None]);
        match self.table.restore_hidden(slot, ctx.now_ms, |hidden| {
            is_near(segment.seq, hidden.client.seq) || is_near(segment.ack, hidden.client.ack)
        }) {
            DuplicateVerdict::Kept => None,
            DuplicateVerdict::Contended => Some(self.park(ctx, frame, key)),
            DuplicateVerdict::Replaced(_) => {
                self.replaced = self.replaced.wrapping_add(1);
                Some(self.process_flow(ctx, frame, key, meta, None))
            }
        }
    }

    /// Handles a mismatching packet when no newer record was found or no query was possible. If the packet is dropped,
    /// the drop is counted under `reason`.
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
            Content::Transport(segment)
                if session.flags().closing()
                    && (!segment.flags.has(TcpFlags::SYN) || ctx.failure().is_some()) =>
            {
                self.drop(ctx.failure().unwrap_or(reason))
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
                    // Replicate the new sequence numbers soon, because the client's packets may reach another director
                    // whose record is also out of date.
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
        let is_closed = session.flags().closing();
        let query =
            MissQuery { known: Some(session.incarnation()), ..self.lookup_of(ctx, key, meta) };
        match self.query_as(
            ctx,
            frame,
            (key, query),
            if is_closed { Priority::Established } else { Priority::Optional },
        ) {
            Ok(()) => {
                // Stop the kernel's XDP program from forwarding this session, or later packets would overtake the
                // waiting one.
                self.table.pause_fast_lane(found.0);
                Verdict::Parked
            }
            Err(reason) if is_closed => self.drop(reason),
            Err(reason) => self.handle_mismatch(ctx, frame, key, meta, found, reason),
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
