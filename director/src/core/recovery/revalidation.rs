//! Revalidates session records that may be stale because the client has reused its port.
//!
//! If this director has seen no packet of a session for 200 ms, the session's record counts as remotely learned. The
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
//! forwarded, and their sequence numbers are replicated at once. The client's segment waits for that reply, and is forwarded
//! if it matches the updated record.
//!
//! Packets that match the record are always forwarded, and so are the last segments of a closing connection.
//!
//! A record that was used more recently is otherwise not revalidated, so that forged segments cannot delay a busy
//! connection. With direct server return, a backend cannot be probed. An open record therefore forwards even a segment
//! with unexpected sequence numbers, because the same connection may simply have sent more data.
//!
//! # Forged SYNs
//!
//! A director that does not store a shard opens a session for any SYN with an unknown key. However, the key may belong
//! to an open connection that has moved to this director and is not fetched yet. When the director registers the new
//! session, the witnesses return the old connection's record. The client's next segment decides which session remains.
//! During the new session's first 200 ms, the old connection's segments are dropped, because the SYN may be real and
//! may have overtaken them.
//!
//! The old connection cannot be restored once a drain of the director has replicated the new session. Without full NAT,
//! the same is true once the new session has forwarded an ACK, which may be forged too. For 30 s, other directors that
//! fetch the key receive the new session.

use holdfast_schema::session::ForwardingMode;

use super::Recovery;
use super::tcp_probe::probe_on_mismatch;
use crate::core::context::{Context, Found, REMOTELY_LEARNED_AFTER_MS};
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::query::kinds::{MissKind, Priority};
use crate::core::query::miss::MissQuery;
use crate::core::query::tuning::RETRANSMISSION_NS;
use crate::core::sequence::idle::idle_numbers;
use crate::core::sequence::matching::{
    MAX_SEQ_DISTANCE, contradicts_record, follows_syn, is_beyond, is_mismatch,
};
use crate::core::step::Step;
use crate::core::waiting::Waiting;
use crate::core::waiting_room::{Flow, WaitFor};
use crate::drop_reason::DropReason;
use crate::session::{DuplicateVerdict, Lookup, QUIET_MS, Session, Side};
use crate::wire::TcpFlags;

/// Whether a packet may belong to a newer connection than its possibly stale record.
pub(crate) fn needs_revalidation(ctx: &Context, packet: &Packet, found: Found) -> bool {
    if packet.meta.is_icmp_error {
        return false;
    }
    let Found { session, side } = found;
    let segment = &packet.meta.segment;
    let (flags, expiring) = session.flags_and_expiring();
    // SYNs are excluded, because they open a new session.
    let client_midstream = side == Side::Client && packet.meta.is_midstream();
    if flags.closing() {
        // With `dnat`, the backend's replies do not show which VIP the client used. So this SYN-ACK may belong to a session
        // that another director opened for another VIP.
        let syn_ack = side == Side::Backend && segment.flags.has(TcpFlags::SYN);
        if syn_ack && session.mode() == ForwardingMode::Dnat {
            return is_mismatch(&session, side, segment);
        }
        if side == Side::Backend && session.mode() == ForwardingMode::FullNat {
            return session.cluster_idle_ms(side, ctx.now_ms) >= QUIET_MS
                && if packet.is_tcp() {
                    is_mismatch(&session, side, segment)
                } else {
                    !session.accepts_late_replies()
                };
        }
        let next = idle_numbers(&session, side).next;
        // A reset is not repeated, so it must reach the backend of the newer connection.
        let resets_other = side == Side::Client
            && packet.meta.is_reset()
            && is_beyond(MAX_SEQ_DISTANCE, segment.seq, next);
        return resets_other
            || client_midstream && (next == [None, None] || is_mismatch(&session, side, segment));
    }
    packet.is_tcp()
        && (client_midstream || found.is_remotely_learned(ctx.now_ms))
        && !(expiring && packet.meta.opens())
        && is_mismatch(&session, side, segment)
}

impl Recovery {
    /// Queries the other directors for a newer incarnation of a packet's session, unless the packet has already waited.
    #[cold]
    pub(crate) fn revalidate(
        &self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &mut Packet,
        found: Found,
    ) -> Step {
        if ctx.waited.is_some() {
            return handle_mismatch(ctx, waiting, packet, found, DropReason::MissUnknown);
        }
        let is_closed = found.session.flags().closing();
        let priority = if is_closed { Priority::Established } else { Priority::Optional };
        match self.query_newer(ctx, waiting, packet, &found.session, priority) {
            Ok(()) => {
                // Stop the kernel's XDP program from forwarding this session, or later packets would overtake the
                // waiting one.
                ctx.sessions.flow_entries().pause(found.slot());
                Verdict::Parked.into()
            }
            Err(reason) if is_closed => ctx.drop(reason).into(),
            Err(reason) => handle_mismatch(ctx, waiting, packet, found, reason),
        }
    }

    /// Holds a packet while the other directors are queried for a newer record than that of `session`.
    pub(crate) fn query_newer(
        &self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &Packet,
        session: &Session<'_>,
        priority: Priority,
    ) -> Result<(), DropReason> {
        let query = MissQuery { known: Some(session.incarnation()), ..self.lookup_of(ctx, packet) };
        waiting.query_as(ctx, packet, query, priority)
    }
}

/// Handles a client's segment that does not match its half-open session. The half-open session may stem from a forged SYN
/// with the key of an open connection, which a director without the shard does not know. If the segment matches that hidden
/// connection, this function restores its session.
#[inline(never)]
pub(crate) fn restore_hidden_connection(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &Packet,
    session: &Session<'_>,
) -> Option<Step> {
    let segment = &packet.meta.segment;
    if !session.may_hide_connection() || follows_syn(session.incarnation().isn, segment) {
        return None;
    }
    // Do not replace a very new session, because its SYN may be real and may have overtaken the last segments of the
    // previous connection. The delay also gives a witness time to report the hidden connection.
    if session.age_ms(ctx.now_ms) < REMOTELY_LEARNED_AFTER_MS {
        return Some(ctx.drop(DropReason::OtherBackend).into());
    }
    let is_near = |number, known| !is_beyond(MAX_SEQ_DISTANCE, number, [Some(known), None]);
    match ctx.sessions.duplicates().restore_hidden(session.slot(), ctx.now_ms, |hidden| {
        is_near(segment.seq, hidden.client.seq) || is_near(segment.ack, hidden.client.ack)
    }) {
        DuplicateVerdict::Kept => None,
        DuplicateVerdict::Contended => Some(waiting.park(ctx, packet).into()),
        DuplicateVerdict::Replaced(_) => {
            ctx.note_replacement();
            Some(Step::LookUp)
        }
    }
}

/// Handles a mismatching packet when no newer record was found or no query was possible. If the packet is dropped, the drop
/// is counted under `reason`.
#[cold]
fn handle_mismatch(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &mut Packet,
    found: Found,
    reason: DropReason,
) -> Step {
    let session = &found.session;
    let segment = packet.meta.segment;
    if session.flags().closing() && (!segment.flags.has(TcpFlags::SYN) || ctx.failure().is_some()) {
        return ctx.drop(ctx.failure().unwrap_or(reason)).into();
    }
    if !found.is_from_client() {
        // The client's packets may reach another director whose record is also out of date.
        return Step::Refresh(found.slot());
    }
    // A backend with direct server return cannot be probed.
    let can_probe = packet.meta.is_midstream() && !session.mode().is_direct();
    if !can_probe || !contradicts_record(session, Side::Client, &segment) {
        return Step::Forward(found.slot(), Side::Client);
    }
    if ctx.waited.is_some_and(|flow| flow.was_kept) {
        return ctx.drop(reason).into();
    }
    // The frame becomes the probe, so a copy of it waits.
    let query = MissQuery {
        known: Some(session.incarnation()),
        ..MissQuery::new(*packet.key, MissKind::Tcp)
    };
    let flow = Flow::new(query, WaitFor::Backend, ctx.now_ns);
    if segment.len > 0 && waiting.enter(ctx, packet.bytes(), &flow).is_ok() {
        ctx.count(Count::SegmentsKept);
    }
    probe_on_mismatch(ctx, packet, session, reason).into()
}

/// Whether a flow has waited long enough for its backend: the reply has arrived, or the client will soon retransmit.
pub(crate) fn has_backend_replied(ctx: &Context, flow: &Flow) -> bool {
    let waited_ns = ctx.now_ns.saturating_sub(flow.since_ns);
    let Lookup::Found(slot, _) = ctx.sessions.lookup(&flow.key) else { return true };
    waited_ns >= RETRANSMISSION_NS
        || ctx.session(slot).cluster_idle_ms(Side::Backend, ctx.now_ms) <= waited_ns / 1_000_000
}
