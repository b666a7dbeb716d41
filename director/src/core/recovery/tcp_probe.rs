//! Probes both endpoints (the client and the backend) of a TCP connection that has been idle too long, and resets an
//! endpoint whose peer is gone.
//!
//! An endpoint accepts a RST only with exactly the sequence number that it expects (RFC 5961 section 3.2), and the
//! director's recorded numbers may be one packet behind. So the director first sends a probe, which is a bare ACK with
//! an old sequence number. The endpoint drops the probe as unacceptable and replies with an ACK that carries its
//! current numbers (RFC 9293 section 3.10.7.4).
//!
//! If the reply's numbers equal the recorded ones, that endpoint is idle: it has sent and received nothing over any
//! path since the numbers were recorded. If the other endpoint is idle too, both still have the connection, and the
//! session is kept. If no director receives a reply from the other endpoint after two probes, the idle endpoint is
//! reset. A reply with any other numbers shows that the connection is in use, and the session is kept.
//!
//! The same probe is sent to a backend when a client's segment is far from the recorded numbers. The reply updates the
//! record, so the client's retransmission matches the record if the segment belongs to the session's connection.
#![forbid(unsafe_code)]

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionFlags;

use super::kinds::MissKind;
use super::miss::MissQuery;
use super::waiting_release::Outcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::{BatchContext, Core, Release};
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{IdleVerdict, Probe, Session, Side, Slot};
use crate::syn_cookie::write_segment;
use crate::tables::ForwardingTables;
use crate::wire::TcpFlags;
use crate::wire::emit::{BARE_FRAME, BareSegment, bare_frame};

/// The timestamp option for the second copy of a probe. Probes are sent with and without it, because a strict endpoint
/// drops a segment without timestamps (RFC 7323 section 3.2), whereas others may drop a segment with an old timestamp.
/// The zeros are harmless, because an endpoint does not record the timestamp of an old segment.
const ZERO_TIMESTAMPS: [[u8; 4]; 3] = [[1, 1, 8, 10], [0; 4], [0; 4]];

/// The end sequence number and the acknowledgement number of one direction's last packet.
type SeqAck = Option<(u32, u32)>;

/// The sequence numbers that an idle endpoint should have. Each number has two candidates, one from each direction.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct IdleNumbers {
    /// The next number that the endpoint sends: the end of its own last packet, and its peer's last acknowledgement.
    pub(in crate::core) next: [Option<u32>; 2],
    /// The next number that the endpoint expects: the end of its peer's last packet, and its own last acknowledgement.
    pub(in crate::core) expected: [Option<u32>; 2],
}

impl IdleNumbers {
    /// Derives an endpoint's numbers from its own last packet (`own`) and its peer's last packet (`peer`).
    fn from_last_packets(own: SeqAck, peer: SeqAck) -> IdleNumbers {
        // Zeros mean that a number is unknown: no director has seen that direction, or the last packet was a SYN, which
        // acknowledges nothing.
        let seen = |numbers: SeqAck| numbers.filter(|numbers| *numbers != (0, 0));
        let end = |numbers: SeqAck| seen(numbers).map(|(end, _)| end);
        let acked = |numbers: SeqAck| seen(numbers).map(|(_, ack)| ack).filter(|ack| *ack != 0);
        IdleNumbers { next: [end(own), acked(peer)], expected: [end(peer), acked(own)] }
    }

    /// Whether a segment is this endpoint's reply to a probe and shows that the endpoint has been idle. A keep-alive
    /// does not match, because its sequence number is one lower.
    fn matches_reply(&self, segment: &Segment) -> bool {
        const CONTROL_FLAGS: u8 = TcpFlags::FIN.0 | TcpFlags::SYN.0 | TcpFlags::RST.0;
        let bare = segment.flags.has(TcpFlags::ACK)
            && segment.flags.0 & CONTROL_FLAGS == 0
            && !segment.has_data;
        bare && self.next.contains(&Some(segment.seq)) && self.expected.contains(&Some(segment.ack))
    }
}

/// The action for a segment of an expiring session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum ExpiryAction {
    /// The segment is forwarded.
    Forward,
    /// The segment's sender is idle. The segment does not count as activity. It is still forwarded, because it may be a
    /// window update or the reply to a keep-alive, and the director cannot distinguish these from the reply to its own
    /// probe.
    Wait,
    /// The segment's sender is idle, and this director has seen no reply from the other endpoint. The other directors
    /// are queried in case they have seen that reply.
    Query,
    /// The segment's sender is reset.
    Reset,
}

/// The later of two sequence numbers (RFC 1982), or the only one.
fn later([one, two]: [Option<u32>; 2]) -> Option<u32> {
    match (one, two) {
        (Some(one), Some(two)) => Some(if two.wrapping_sub(one) < 1 << 31 { two } else { one }),
        (known, None) | (None, known) => known,
    }
}

/// The recorded sequence numbers of one endpoint.
pub(in crate::core) fn idle_numbers(session: &Session<'_>, side: Side) -> IdleNumbers {
    let (client, backend) = (session.seq_numbers(Side::Client), session.seq_numbers(Side::Backend));
    let IdleNumbers { next: [sent, acknowledged], expected: of_backend } =
        IdleNumbers::from_last_packets(client, backend);
    // If the client's initial sequence number is 2^32 - 1, its SYN ends at 0 and the backend acknowledges 0. These
    // zeros are real numbers, although they look like unknown ones.
    let zero = || (session.incarnation().isn == u32::MAX).then_some(0);
    let [backend_sent, _] = of_backend;
    let of_client =
        [sent.or_else(zero), acknowledged.or_else(|| backend_sent.and_then(|_| zero()))];
    match side {
        Side::Client => IdleNumbers { next: of_client, expected: of_backend },
        Side::Backend => IdleNumbers { next: of_backend, expected: of_client },
    }
}

/// Builds the probe that makes one endpoint report its sequence numbers. The probe acknowledges `ack`, or by default
/// the endpoint's next sequence number. Returns `None` if the session's sequence numbers are not even roughly known.
fn build_probe(session: &Session<'_>, side: Side, ack: Option<u32>) -> Option<BareSegment> {
    // With direct server return, only the client's own packets are sent to the backend.
    if side == Side::Backend && session.mode().is_direct() {
        return None;
    }
    // The probe's addresses and ports are the reverse of those in the endpoint's own packets.
    let key = match side {
        Side::Client => session.key(),
        Side::Backend => session.reply(),
    };
    let idle = idle_numbers(session, side);
    let flags = session.flags();
    let unanswered = session.cookie().filter(|cookie| !cookie.is_answered());
    let seq = match (side, flags.has(SessionFlags::PROXY_HEADER)) {
        (Side::Backend, true) if flags.has(SessionFlags::PROXY_HEADER_ACKED) => {
            // Prefer the number that the backend has acknowledged. If client data were lost, the client's last sequence
            // number lies inside the backend's window, so a probe with that number would get no reply.
            let [sent, acknowledged] = idle.expected;
            acknowledged.or(sent)?.wrapping_add(session.shift().header_len().into()).wrapping_sub(1)
        }
        // Use the SYN's sequence number. If the backend uses SYN cookies, a probe with a later number could open a
        // connection whose stream starts after the PROXY header.
        (Side::Backend, true) => session.incarnation().isn,
        // No director knows the backend's numbers, but almost every number lies outside the client's window.
        (Side::Client, _) if !flags.is_verified() && idle.expected == [None; 2] => {
            session.incarnation().isn.wrapping_add(1 << 31)
        }
        _ => unanswered.map(|cookie| cookie.delta).or(later(idle.expected))?.wrapping_sub(1),
    };
    let cookie = session.cookie().filter(|_| side == Side::Backend);
    if cookie.is_some_and(|cookie| !cookie.is_answered()) {
        return None;
    }
    Some(BareSegment {
        src: (key.dst, key.dst_port),
        dst: (key.src, key.src_port),
        seq,
        // If the endpoint no longer has the connection, it replies with a reset whose sequence number is this
        // acknowledgement number.
        ack: ack.or(later(idle.next))?.wrapping_sub(cookie.map_or(0, |cookie| cookie.delta)),
        flags: TcpFlags::ACK,
    })
}

impl Core {
    /// Sends the probes for an expired session, unless the session was revived or freed in the meantime.
    pub fn probe(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        probe: &Probe,
        release: &mut Release<'_>,
    ) {
        let _ = self.begin_batch(tables, now_ns);
        let targets = [
            (probe.client, Side::Client, Count::ProbesToClient),
            (probe.backend, Side::Backend, Count::ProbesToBackend),
        ];
        for (requested, side, count) in targets {
            if !requested {
                continue;
            }
            let segment = self.table.session_to_probe(probe).and_then(|session| {
                let mut segment = build_probe(&session, side, None)?;
                // If a dead backend's last data were lost, their end lies inside the client's window, where a probe
                // gets no reply.
                if side == Side::Client
                    && !probe.is_for_expiry()
                    && session.flags().established()
                    && let [_, Some(acknowledged)] = idle_numbers(&session, side).expected
                {
                    segment.seq = acknowledged.wrapping_sub(1);
                }
                let key = if side == Side::Client { session.key() } else { session.reply() };
                Some((segment, tables.reply_hop(&key)?))
            });
            if let Some((segment, hop)) = segment {
                let (mut bytes, len) = bare_frame(&segment, hop.dst_mac, hop.src_mac);
                self.counters.add(count, 1);
                release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
                let (mut bytes, macs) =
                    ([0; BARE_FRAME + size_of_val(&ZERO_TIMESTAMPS)], [hop.dst_mac, hop.src_mac]);
                let mut stamped = Frame::new(&mut bytes, 0, 0);
                if probe.is_for_expiry()
                    && write_segment(&mut stamped, macs, &segment, 0, &ZERO_TIMESTAMPS).is_some()
                {
                    release(&mut stamped, Verdict::Transmit);
                }
            }
        }
        self.end_batch();
    }

    /// Sends the backend a probe in place of a client's segment that contradicts the recorded sequence numbers, or
    /// that may belong to another backend's connection.
    ///
    /// If no director saw the SYN-ACK, the probe carries the client's acknowledgement number. The backend that sent
    /// the SYN-ACK then replies with its numbers, even if its handshake is incomplete. Any other backend replies with
    /// a reset that the client would accept, so directors never forward that reset
    /// ([`denies_handshake`](crate::core::packet::tcp_state::denies_handshake)). The right backend also sends a reset
    /// if it used a SYN cookie and kept no state (RFC 4987 section 3.6). Such a connection is lost.
    ///
    /// A session's segments that carry no data or FIN cause at most one probe in total. Without this limit, the
    /// client's ACK of the backend's reply would cause another probe, and so on in a loop.
    #[cold]
    pub(in crate::core) fn probe_on_mismatch(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        slot: Slot,
        segment: &Segment,
        drop_reason: DropReason,
    ) -> Verdict {
        let session = self.table.session(slot);
        let established = session.flags().established();
        let may_probe = segment.len > 0 || !session.was_probed();
        let ack = (!established).then_some(segment.ack);
        let probe = build_probe(&session, Side::Backend, ack).filter(|_| may_probe);
        let hop = ctx.tables.reply_hop(&session.reply());
        let sent =
            probe.zip(hop).and_then(|(probe, hop)| local_reply::bare_segment(frame, &probe, &hop));
        if sent.is_none() {
            return self.drop(drop_reason);
        }
        session.note_probed(ctx.now_ms);
        self.counters.add(Count::AnsweredProbe, 1);
        Verdict::Transmit
    }

    /// Sends the backend a probe in place of a client's segment. The probe contains nothing from that segment.
    #[cold]
    pub(in crate::core) fn probe_backend(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        slot: Slot,
        drop_reason: DropReason,
    ) -> Verdict {
        let session = self.table.session(slot);
        let probe = build_probe(&session, Side::Backend, None);
        let hop = ctx.tables.reply_hop(&session.reply());
        if probe
            .zip(hop)
            .and_then(|(probe, hop)| local_reply::bare_segment(frame, &probe, &hop))
            .is_none()
        {
            return self.drop(drop_reason);
        }
        self.counters.add(Count::AnsweredProbe, 1);
        Verdict::Transmit
    }

    /// Decides what to do with a segment of an expiring session. Every segment revives the session, except for a reset
    /// and for an idle endpoint's reply to a probe.
    #[cold]
    pub(in crate::core) fn classify_expiring(
        &mut self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        segment: &Segment,
    ) -> ExpiryAction {
        let session = self.table.session(slot);
        if segment.flags.has(TcpFlags::RST) {
            return ExpiryAction::Forward;
        }
        let answered = session.accepts_probe_replies(ctx.now_ms);
        let is_idle =
            idle_numbers(&session, side).matches_reply(segment) || !self.table.can_cancel_expiry();
        if answered && is_idle {
            let outcome =
                ctx.waited.filter(|flow| flow.query.kind == MissKind::Expiry).and(ctx.outcome);
            return match (session.note_idle_reply(side, ctx.now_ms), outcome) {
                (IdleVerdict::AwaitingPeer, _) => ExpiryAction::Wait,
                (IdleVerdict::PeerSilent, None) => ExpiryAction::Query,
                // Also keep the session if a director has not answered the query, because that director may have
                // received the other endpoint's reply.
                (IdleVerdict::BothIdle, _)
                | (IdleVerdict::PeerSilent, Some(Outcome::Unanswered)) => {
                    self.keep_idle(ctx, slot);
                    ExpiryAction::Wait
                }
                (IdleVerdict::PeerSilent | IdleVerdict::PeerReset, _) => ExpiryAction::Reset,
            };
        }
        self.counters.add(Count::ExpiriesRefuted, 1);
        session.revive();
        ExpiryAction::Forward
    }

    /// Keeps an expiring session for another idle timeout.
    fn keep_idle(&mut self, ctx: &BatchContext<'_>, slot: Slot) {
        self.counters.add(Count::IdleKept, 1);
        let session = self.table.session(slot);
        session.note_both_idle(ctx.now_ms);
        session.revive();
    }

    /// Parks an endpoint's reply to a TCP probe, and queries the other directors about the opposite endpoint. If no
    /// query is possible, the session is kept.
    #[cold]
    pub(in crate::core) fn query_other_end(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let known = Some(self.table.session(slot).incarnation());
        let query = MissQuery { known, ..MissQuery::new(*key, MissKind::Expiry) };
        if self.query(ctx, frame, (key, query)).is_ok() {
            return Verdict::Parked;
        }
        self.keep_idle(ctx, slot);
        self.process_known(ctx, frame, key, meta, (slot, side))
    }

    /// Turns an endpoint's probe reply into a reset for that endpoint.
    #[cold]
    pub(in crate::core) fn reset_end(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let Some(hop) = ctx.tables.reply_hop(key) else {
            return self.drop(DropReason::NoRoute);
        };
        if local_reply::reset(frame, &hop).is_none() {
            return self.drop(DropReason::Internal);
        }
        self.counters.add(
            match side {
                Side::Client => Count::ExpiredClientsReset,
                Side::Backend => Count::ExpiredBackendsReset,
            },
            1,
        );
        self.table.counter_slots().count_reset(self.table.counter_slot(slot), Sender::Director);
        self.table.session(slot).note_reset(side);
        Verdict::Transmit
    }
}
