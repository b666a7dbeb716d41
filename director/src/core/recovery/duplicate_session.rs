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

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use super::kinds::Priority;
use super::miss::MissQuery;
use super::tcp_probe::idle_numbers;
use super::waiting_room::Flow;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::{BatchContext, Core, Release};
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{DuplicateVerdict, HalfOpenReset, Session, Side, Slot};
use crate::tables::ForwardingTables;
use crate::wire::TcpFlags;
use crate::wire::emit::{BareSegment, bare_frame};

/// The maximum number of half-open backend connections that are reset per worker iteration.
const MAX_RESETS: usize = 16;

/// The session age, in milliseconds, by which the backend would have retransmitted an unanswered SYN-ACK three times.
/// The retransmissions come after one, three and seven seconds (RFC 6298 section 2). The rest is a margin for network
/// delay.
const SYN_ACK_RETRIES_MS: u64 = 7_500;

/// The time to wait for a backend's reset after a probe, in milliseconds. It is longer than a round trip, but ends
/// shortly before the client's next retransmission (RFC 6298 section 2).
const RESET_WAIT_MS: u64 = 500;

/// The maximum number of bytes that a client is assumed to have received before this director learns that the handshake
/// is complete. Another backend's sequence number falls within this range by chance once in 4,096 times.
const MAX_ACK_LEAD: u32 = 1 << 20;

/// The acknowledgement number that completes the handshake with this session's backend, if the SYN-ACK was seen.
#[inline]
fn handshake_ack(session: &Session<'_>) -> Option<u32> {
    let answered = session.flags().has(SessionFlags::BACKEND_ANSWERED);
    session.seq_numbers(Side::Backend).filter(|_| answered).map(|(end, _)| end)
}

/// Whether a client's segment may belong to a duplicate of this session. This is possible if the segment does not
/// acknowledge the SYN-ACK of this session's backend, or if the SYN-ACK's sequence number is unknown.
#[inline]
pub(in crate::core) fn may_belong_to_duplicate(
    session: &Session<'_>,
    now_ms: u64,
    segment: &Segment,
) -> bool {
    let midstream = segment.flags.has(TcpFlags::ACK) && !segment.flags.has(TcpFlags::SYN);
    midstream
        && handshake_ack(session) != Some(segment.ack)
        && (has_probed_sequence(session)
            || !(session.was_queried() && may_belong_to_session(session, now_ms, segment)))
}

/// Whether the backend's sequence number is known although no director saw its SYN-ACK.
fn has_probed_sequence(session: &Session<'_>) -> bool {
    handshake_ack(session).is_none() && idle_numbers(session, Side::Backend).next[0].is_some()
}

/// Whether a segment that does not acknowledge the SYN-ACK exactly may still belong to this session, provided that no
/// duplicate is found.
fn may_belong_to_session(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    if let Some(number) = handshake_ack(session) {
        return segment.ack.wrapping_sub(number) < MAX_ACK_LEAD;
    }
    match idle_numbers(session, Side::Backend).next {
        // The backend has answered the probe. The backend may have sent more data than the client has received.
        [Some(end), _] => {
            segment.ack.wrapping_sub(end).wrapping_add(MAX_ACK_LEAD) <= 2 * MAX_ACK_LEAD
        }
        _ => is_presumed_connected(session, now_ms, segment),
    }
}

/// Whether the client is most likely connected to this session's backend, although none of the backend's packets reach
/// this director. This is presumed once the backend has had time to retransmit its SYN-ACK and to answer a probe with a
/// reset. A pure ACK is harmless at the wrong backend and is forwarded after one probe; a segment with data is
/// forwarded after two probes.
fn is_presumed_connected(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    session.age_ms(now_ms) >= SYN_ACK_RETRIES_MS
        && session
            .undenied_probe_age_ms(segment.len > 0, now_ms)
            .is_some_and(|since| since >= RESET_WAIT_MS)
}

/// Whether a backend's segment belongs to this half-open session. It does if the backend has sent a SYN-ACK, or if the
/// segment acknowledges a number shortly after the client's SYN. The check is needed because a socket in TIME_WAIT
/// answers a SYN with an acknowledgement that belongs to the previous connection. That connection may also still
/// retransmit its data or its FIN.
pub(in crate::core) fn belongs_to_handshake(
    flags: SessionFlags,
    isn: u32,
    segment: &Segment,
) -> bool {
    flags.has(SessionFlags::BACKEND_ANSWERED)
        || (1..MAX_ACK_LEAD).contains(&segment.ack.wrapping_sub(isn))
}

/// Whether a backend's segment belongs to an earlier connection on the local port of this half-open session.
pub(in crate::core) fn is_of_earlier_connection(session: &Session<'_>, segment: &Segment) -> bool {
    !belongs_to_handshake(session.flags(), session.incarnation().isn, segment)
        && session.seq_numbers(Side::Client).is_none_or(|(_, ack)| ack == 0)
}

/// Whether a client's acknowledgement completes the handshake with the session's backend. Only the receiver of the
/// SYN-ACK knows which number to acknowledge. A slightly higher number means that the handshake was completed at
/// another director.
pub(in crate::core) fn completes_handshake(session: &Session<'_>, ack: u32) -> bool {
    session.seq_numbers(Side::Backend).is_none_or(|(end, _)| {
        end == ack || session.was_queried() && ack.wrapping_sub(end) < MAX_ACK_LEAD
    })
}

impl Core {
    /// Finds the session of a client's segment that may belong to a duplicate of the local session.
    #[cold]
    pub(in crate::core) fn resolve_duplicate(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        slot: Slot,
    ) -> Verdict {
        let Content::Transport(segment) = &meta.content else {
            return self.drop(DropReason::Internal); // only segments get here
        };
        let session = self.table.session(slot);
        let known = handshake_ack(&session).is_some();
        // If the segment acknowledges a number slightly beyond the local backend's sequence number, the segment does
        // not belong to the duplicate.
        let near_local = known && may_belong_to_session(&session, ctx.now_ms, segment);
        let has_result =
            ctx.outcome.is_some() && ctx.waited.is_some_and(|flow| flow.query.ack.is_some());
        if session.has_duplicate() {
            // If the sequence number of the duplicate's backend is unknown, the segment may instead belong to a third
            // session. So such a duplicate is adopted only when the query has found nothing or cannot be sent.
            let last_resort =
                has_result || self.limiter.check(ctx, &self.room, key, Priority::Optional).is_err();
            // A forged segment would also fail to match the local session, and must not cause a switch to the
            // duplicate. So require a sequence number shortly after the client's initial sequence number, which an
            // attacker does not know.
            let follows_syn = segment.seq.wrapping_sub(session.incarnation().isn) <= MAX_ACK_LEAD;
            let excluded = known && !near_local && last_resort && follows_syn;
            match self.table.resolve_duplicate(slot, ctx.now_ms, excluded, segment.ack) {
                DuplicateVerdict::Replaced(other) => {
                    self.replaced = self.replaced.wrapping_add(1);
                    return self.process_known(ctx, frame, key, meta, (other, Side::Client));
                }
                DuplicateVerdict::Contended => {
                    return self.park(ctx, frame, key);
                }
                DuplicateVerdict::Kept => {}
            }
        }
        let may_belong = may_belong_to_session(&session, ctx.now_ms, segment);
        if !(has_result || may_belong && session.was_queried()) {
            let query = MissQuery { ack: Some(segment.ack), ..self.lookup_of(ctx, key, meta) };
            // A number near the backend's is hardly forged, but a duplicate's backend may have chosen it by chance.
            let priority = if near_local { Priority::Established } else { Priority::Optional };
            match self.query_as(ctx, frame, (key, query), priority) {
                Ok(()) => return Verdict::Parked,
                Err(reason) if !may_belong => return self.drop(reason),
                Err(_) => {}
            }
        }
        if !may_belong && !known {
            return self.probe_on_mismatch(ctx, frame, slot, segment, DropReason::OtherBackend);
        }
        if !may_belong {
            return self.drop(DropReason::OtherBackend);
        }
        self.table.session(slot).note_queried();
        if has_probed_sequence(&self.table.session(slot)) {
            self.mark_established(slot);
        }
        self.process_known(ctx, frame, key, meta, (slot, Side::Client))
    }

    /// Marks a session as established although no director saw its SYN-ACK. The client acknowledges the number that the
    /// backend has reported, so the handshake is complete and no SYN-ACK will follow.
    fn mark_established(&mut self, slot: Slot) {
        let session = self.table.session(slot);
        let undecided = session.has_duplicate();
        let answered = SessionFlags::BACKEND_ANSWERED;
        session.set_flags(session.flags().with(answered).with(SessionFlags::ESTABLISHED));
        self.table.counter_slots().count_handshake(self.table.counter_slot(slot));
        self.queue_registration(slot);
        if undecided {
            self.table.note_won_over_duplicate(slot);
        }
    }

    /// Whether the session is half-open, so that its client's packets may be waiting for a duplicate to be found.
    pub(in crate::core) fn is_half_open(&self, flow: &Flow, (slot, side): (Slot, Side)) -> bool {
        let session = self.table.session(slot);
        let is_decided = |ack| self.table.duplicate_expects_ack(slot, ack);
        flow.key.protocol == Protocol::Tcp
            && side == Side::Client
            && !session.flags().established()
            && !(session.has_duplicate() && flow.query.ack.is_some_and(is_decided))
    }

    /// Resets the half-open backend connections of sessions that were replaced by a duplicate. Call this method once
    /// per worker iteration. The call is cheap when there is nothing to reset.
    pub fn reset_half_open(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        for _ in 0..MAX_RESETS {
            let Some(reset) = self.table.next_reset() else { return };
            let _ = self.begin_batch(tables, now_ns);
            if let Some(hop) = tables.reply_hop(&reset.reply) {
                let segment = reset_segment(&reset);
                let (mut bytes, len) = bare_frame(&segment, hop.dst_mac, hop.src_mac);
                self.counters.add(Count::TwinsReset, u64::from(!reset.is_probe));
                if let Some(slot) = reset.counter_slot {
                    self.table.counter_slots().count_reset(slot, Sender::Director);
                }
                release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
            }
            self.end_batch();
        }
    }
}

fn reset_segment(reset: &HalfOpenReset) -> BareSegment {
    let reply = &reset.reply;
    BareSegment {
        src: (reply.dst, reply.dst_port),
        dst: (reply.src, reply.src_port),
        seq: reset.seq,
        ack: 0,
        flags: if reset.is_probe { TcpFlags::SYN } else { TcpFlags::RST },
    }
}
