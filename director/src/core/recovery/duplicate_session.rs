//! Resolves duplicate sessions, which arise when a SYN and its retransmission open sessions on two directors (see
//! [`crate::session`]). The client's next segment decides which session stays, and the other session's backend
//! connection is reset.
//!
//! That segment may arrive before this director has learned of the duplicate. If the segment were forwarded to the
//! wrong backend, that backend would reply with a reset and end the client's connection with the right backend. So the
//! segment waits while the other directors are queried for the session that expects its acknowledgement number. If no
//! director has such a session:
//!
//! - The segment is forwarded if it acknowledges slightly more than the local backend's initial sequence number. The
//!   handshake was then completed at a director that died before it could report the completion.
//! - If the backend's initial sequence number is unknown, the backend is probed with a bare ACK
//!   ([`super::tcp_probe`]). The number is unknown if replies went through another director or the SYN was lost. The
//!   backend that the client is connected to replies with its sequence numbers, and any other backend replies with a
//!   reset. If neither reply reaches this director after two probes and after enough time for SYN-ACK retransmissions,
//!   the local session is assumed to be the right one.
//! - Otherwise the segment is dropped.

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use super::Recovery;
use super::tcp_probe::probe_on_mismatch;
use crate::core::admission::lost_backend::is_dead_end;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, Release, Verdict};
use crate::core::protection::Protection;
use crate::core::query::kinds::Priority;
use crate::core::query::miss::MissQuery;
use crate::core::sequence::handshake::{
    MAX_ACK_LEAD, handshake_ack, has_probed_sequence, may_belong_to_session,
};
use crate::core::step::Step;
use crate::core::support::Support;
use crate::core::waiting_room::Flow;
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{DuplicateVerdict, HalfOpenReset, Session, Side};
use crate::wire::TcpFlags;
use crate::wire::emit::{BareSegment, bare_frame};

impl Recovery {
    /// Finds the session of a client's segment that may belong to a duplicate of the local session.
    #[cold]
    pub(crate) fn resolve_duplicate(
        &self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        session: &Session<'_>,
    ) -> Step {
        let segment = packet.meta.segment;
        let waiting = &mut support.waiting;
        let known = handshake_ack(session).is_some();
        // If the segment acknowledges a number slightly beyond the local backend's sequence number, the segment does
        // not belong to the duplicate.
        let near_local = known && may_belong_to_session(session, ctx.now_ms, &segment);
        let has_result =
            ctx.outcome.is_some() && ctx.waited.is_some_and(|flow| flow.query.ack.is_some());
        if session.has_duplicate() {
            // If the sequence number of the duplicate's backend is unknown, the segment may instead belong to a third
            // session. So such a duplicate is adopted only when the query has found nothing or cannot be sent.
            let last_resort =
                has_result || !waiting.has_room_for(ctx, packet.key, Priority::Optional);
            // A forged segment would also fail to match the local session, and must not cause a switch to the
            // duplicate. So require a sequence number shortly after the client's initial sequence number, which an
            // attacker does not know.
            let follows_syn = segment.seq.wrapping_sub(session.incarnation().isn) <= MAX_ACK_LEAD;
            let excluded = known && !near_local && last_resort && follows_syn;
            match ctx.sessions.duplicates().resolve(
                session.slot(),
                ctx.now_ms,
                excluded,
                segment.ack,
            ) {
                DuplicateVerdict::Replaced(other) => {
                    ctx.note_replacement();
                    return Step::Forward(other, Side::Client);
                }
                DuplicateVerdict::Contended => return waiting.park(ctx, packet).into(),
                DuplicateVerdict::Kept => {}
            }
        }
        let may_belong =
            may_belong_to_session(session, ctx.now_ms, &segment) && !is_dead_end(ctx, session);
        if !(has_result || may_belong && session.was_queried()) {
            let query = MissQuery { ack: Some(segment.ack), ..self.lookup_of(ctx, packet) };
            // A number near the backend's is hardly forged, but a duplicate's backend may have chosen it by chance.
            let priority = if near_local { Priority::Established } else { Priority::Optional };
            let entered = waiting.query_as(ctx, packet, query, priority);
            if entered.is_ok() || !may_belong {
                return ctx.park_or_drop(entered).into();
            }
        }
        if !may_belong && !known {
            return probe_on_mismatch(ctx, packet, session, DropReason::OtherBackend).into();
        }
        if !may_belong {
            return ctx.drop(DropReason::OtherBackend).into();
        }
        session.note_queried();
        if has_probed_sequence(session) {
            mark_established(ctx, &mut support.protection, session);
        }
        Step::Forward(session.slot(), Side::Client)
    }
}

/// Marks a session as established although no director saw its SYN-ACK. The client acknowledges the number that the backend
/// has reported, so the handshake is complete and no SYN-ACK will follow.
fn mark_established(ctx: &Context, protection: &mut Protection, session: &Session<'_>) {
    let slot = session.slot();
    let undecided = session.has_duplicate();
    session.set_flags(
        session.flags().with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED),
    );
    ctx.sessions.counters().slots().count_handshake(ctx.sessions.counters().slot_of(slot));
    protection.register(ctx, slot);
    if undecided {
        ctx.sessions.duplicates().note_won(slot);
    }
}

/// Whether the session is half-open, so that its client's packets may be waiting for a duplicate to be found.
pub(super) fn may_await_duplicate(ctx: &Context, flow: &Flow, found: Found) -> bool {
    let is_decided = |ack| ctx.sessions.duplicates().expects_ack(found.slot(), ack);
    flow.key.protocol == Protocol::Tcp
        && found.is_from_client()
        && !found.session.flags().established()
        && !(found.session.has_duplicate() && flow.query.ack.is_some_and(is_decided))
}

/// Resets the half-open backend connection of a session that was replaced.
pub(crate) fn reset_backend(ctx: &Context, reset: &HalfOpenReset, release: &mut Release<'_>) {
    let reply = &reset.reply;
    let Some(hop) = ctx.tables.routes().reply_hop(reply) else { return };
    let segment = BareSegment {
        src: (reply.dst, reply.dst_port),
        dst: (reply.src, reply.src_port),
        seq: reset.seq,
        ack: 0,
        flags: if reset.is_probe { TcpFlags::SYN } else { TcpFlags::RST },
    };
    let (mut bytes, len) = bare_frame(&segment, hop.dst_mac, hop.src_mac);
    ctx.add(Count::TwinsReset, u64::from(!reset.is_probe));
    if let Some(slot) = reset.counter_slot {
        ctx.sessions.counters().slots().count_reset(slot, Sender::Director);
    }
    release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
}
