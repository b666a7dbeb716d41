//! Opens the session of a connection whose SYN was [forwarded without one](super::hashed_syn).
//!
//! The director keeps a *note* of each such SYN, which records the backend that the hash selected.
//!
//! - A segment that matches a note opens a session with the noted backend. If the hash mapping has just changed, the
//!   segment first waits for a query, because another copy of the SYN may have a session with another backend.
//! - A segment without a note waits for a query, because the note may have been overwritten or be on another director.
//!   If no session with another backend can exist, the segment goes to the backend that the hash selects. The segment
//!   may be forged, so the session opens only when a later segment shows progress.
//!
//! A director has about `max-sessions` notes. A connection without a note fails if the group changes during the
//! handshake, or if the client has sent no data by 30 s after the defence ends. A connection can also fail if it reuses
//! the client port of an open session that has a different backend and is outside the fast lane.
//!
//! With `dnat`, the backends' SYN-ACKs are translated without a session, so only health checks detect a silent backend
//! during a flood.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Admission;
use super::allocation::OpenOutcome;
use super::choice::{Chooser, Method, hash};
use super::hashed_syn::fingerprint;
use super::open_session::{Request, check_first_packet};
use crate::core::context::Context;
use crate::core::evidence::count_stateless_ack;
use crate::core::packet::Packet;
use crate::core::packet::packet_meta::Segment;
use crate::core::query::outcome::Outcome;
use crate::core::sequence::matching::{contradicts_record, is_beyond};
use crate::core::step::Step;
use crate::core::support::Support;
use crate::session::{Session, Side, Slot};
use crate::tables::ListenerEntry;

/// Limits how far a new connection may advance between two client segments. The increases of the sequence number and
/// the acknowledgement number are added together.
const MAX_PROGRESS: u32 = 1 << 16;

/// The connection to which a client's segment may belong: one whose SYN was forwarded without a session.
#[derive(Clone, Copy)]
struct Candidate<'c> {
    key: &'c FlowKey,
    listener: &'c ListenerEntry,
    /// The fingerprint of the SYN.
    syn: u64,
    replaces: Option<Slot>,
}

impl<'c> Candidate<'c> {
    fn new(
        ctx: &Context,
        packet: &Packet<'c, '_>,
        listener: &'c ListenerEntry,
        replaces: Option<Slot>,
    ) -> Candidate<'c> {
        let syn = fingerprint(ctx, listener, packet.key, packet.meta.opening_segment().seq);
        Candidate { key: packet.key, listener, syn, replaces }
    }

    fn noted_backend(&self, ctx: &Context) -> Option<BackendId> {
        ctx.sessions.fast_lane()?.note(self.syn).map(BackendId)
    }

    /// Whether every copy of the SYN went to `backend`, whichever director received it.
    fn is_undisputed(&self, ctx: &Context, backend: BackendId) -> bool {
        let hashed = || Chooser::new(ctx, self.listener, self.key).hashed();
        self.listener.hashing.is_agreed(ctx.now_ms)
            && (self.replaces.is_some() || !ctx.sessions.registrations().was_registered(self.key))
            && hashed().is_some_and(|hashed| hashed.id == backend)
    }
}

impl Admission {
    /// Handles a client segment that has no session because its SYN was forwarded statelessly, by hash.
    pub(crate) fn accept_hashed(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        listener: &ListenerEntry,
        denied: bool,
    ) -> Option<Step> {
        if !packet.meta.is_midstream() || !listener.expects_hashed_handshakes(ctx.now_ms) {
            return None;
        }
        let candidate = &Candidate::new(ctx, packet, listener, None);
        let Some(backend) = candidate.noted_backend(ctx) else {
            return self.accept_unnoted(ctx, support, packet, candidate, denied);
        };
        (denied || ctx.is_unfound() || candidate.is_undisputed(ctx, backend))
            .then(|| self.open_hashed(ctx, support, packet, candidate, backend))
    }

    /// Like `accept_hashed`, for a key whose session is half-open, ending or idle. Here an ACK is as easy to forge as a
    /// SYN, so the ACK may replace the session only if a SYN could.
    pub(crate) fn accept_hashed_over(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        session: &Session<'_>,
    ) -> Option<Step> {
        let (flags, expiring) = session.flags_and_expiring();
        if session.mode() == ForwardingMode::FullNat && !flags.closing() {
            return None;
        }
        let listener =
            ctx.listener_at(packet.key).filter(|l| l.expects_hashed_handshakes(ctx.now_ms))?;
        let candidate = &Candidate::new(ctx, packet, listener, Some(session.slot()));
        let segment = packet.meta.segment;
        let old = session.backend();
        let is_own_syn = segment.seq == session.incarnation().isn.wrapping_add(1);
        let is_lost =
            ctx.tables.is_dead(old) || ctx.tables.ends_sessions(listener.id, old, ctx.now_ms);
        let has_ended = !is_own_syn && (flags.closing() || expiring);
        // A session whose SYN is unanswered may be replaced by a session with the noted backend. The client retransmits
        // such a SYN, and the retransmission goes to another backend if the hash mapping has changed. If both backends
        // have answered, the ACK shows which answer the client has accepted.
        let accepts_other = |(end, _)| is_beyond(MAX_PROGRESS, segment.ack, [Some(end), None]);
        let is_unanswered = is_own_syn
            && !flags.established()
            && (!flags.has(SessionFlags::BACKEND_ANSWERED)
                || session.seq_numbers(Side::Backend).is_some_and(accepts_other));
        match candidate.noted_backend(ctx) {
            Some(backend) if has_ended || (is_lost || is_unanswered) && backend != old => {
                if ctx.waited.is_none() && !candidate.is_undisputed(ctx, backend) {
                    return Some(Step::Revalidate(session.slot()));
                }
                return Some(self.open_hashed(ctx, support, packet, candidate, backend));
            }
            _ if is_own_syn => assume_syn_ack(ctx, session, &segment),
            Some(_) => session.note_foreign_syn(ctx.now_ms),
            None if flags.closing() && contradicts_record(session, Side::Client, &segment) => {
                let denied = ctx.outcome == Some(Outcome::Denied);
                return self.accept_unnoted(ctx, support, packet, candidate, denied);
            }
            None => {}
        }
        None
    }

    /// Handles a segment when this director has no record of the connection's SYN. Returns `None` unless the connection
    /// counts as new and the directors agree on the hash. Opens the session if the sequence or acknowledgement number
    /// has advanced since the flow's previous segment, and otherwise forwards the segment without a session.
    fn accept_unnoted(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        candidate: &Candidate<'_>,
        denied: bool,
    ) -> Option<Step> {
        let Candidate { key, listener, .. } = *candidate;
        let is_elsewhere =
            candidate.replaces.is_none() && ctx.sessions.registrations().was_registered(key);
        // The connection may count as new if the lookup ruled out a replicated session, even if it could not rule out a
        // young session. Handshakes move between directors after a failure or a drain, and at those times the witnesses
        // cannot rule out young sessions.
        let is_new = denied || ctx.is_unfound() && listener.hashing.is_settled() && !is_elsewhere;
        if !is_new || !listener.hashing.is_agreed(ctx.now_ms) {
            return None;
        }
        let backend = Chooser::new(ctx, listener, key).hashed()?;
        let notes = ctx.sessions.fast_lane()?;
        let flow = !fingerprint(ctx, listener, key, 0);
        let segment = packet.meta.segment;
        let position = segment.seq.wrapping_add(segment.len).wrapping_add(segment.ack);
        let advances = |last| (1..=MAX_PROGRESS).contains(&position.wrapping_sub(last));
        if notes.note(flow).is_some_and(advances) {
            return Some(self.open_hashed(ctx, support, packet, candidate, backend.id));
        }
        notes.set_note(flow, Some(position));
        let direction = listener.direction(key, backend);
        check_first_packet(ctx, &mut support.egress, packet)
            .or_else(|| support.egress.send_without_session(ctx, packet, listener, &direction))
            .map(Step::Done)
    }

    /// Opens the session that the SYN would have opened.
    fn open_hashed(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        candidate: &Candidate<'_>,
        backend: BackendId,
    ) -> Step {
        let Candidate { key, listener, replaces, .. } = *candidate;
        if let Some(verdict) = check_first_packet(ctx, &mut support.egress, packet) {
            return verdict.into();
        }
        let method = Method::Bound(backend, hash(ctx.tables, listener, key));
        let request = &Request { replaces, ..Request::new(packet, listener, method) };
        let slot = match self.allocate_session(ctx, request) {
            OpenOutcome::Opened(slot) => {
                self.note_opened(ctx, packet, request, slot);
                support.protection.register(ctx, slot);
                assume_syn_ack(ctx, &ctx.session(slot), &packet.meta.segment);
                listener.flood.count_accepted();
                slot
            }
            OpenOutcome::Exists(slot) => slot,
            OpenOutcome::Contended => return support.waiting.park(ctx, packet).into(),
            OpenOutcome::Refused(reason, _) => {
                count_stateless_ack(ctx, listener, key, packet.meta.segment.ack);
                return ctx.drop(reason).into();
            }
        };
        // Erase the record of the statelessly forwarded SYN, so that a late copy of this segment cannot open another
        // session.
        if let Some(notes) = ctx.sessions.fast_lane() {
            notes.set_note(candidate.syn, None);
        }
        Step::Forward(slot, Side::Client)
    }
}

/// Infers from a `dnat` client's ACK that the backend has answered. The session has no record of the SYN-ACK if a director
/// forwarded the SYN-ACK statelessly.
fn assume_syn_ack(ctx: &Context, session: &Session<'_>, ack: &Segment) {
    let flags = session.flags();
    let is_unanswered = !flags.has(SessionFlags::BACKEND_ANSWERED) && !flags.closing();
    if session.mode() == ForwardingMode::Dnat && is_unanswered && !session.has_duplicate() {
        session.note_unverified();
        session.touch(Side::Backend, ctx.now_ms, ack.ack, ack.seq);
        session.set_flags(SessionFlags::BACKEND_ANSWERED);
    }
}
