//! Opens the session of a connection whose SYN was [forwarded without one](super::hashed_syn).
//!
//! The director keeps a *note* of each such SYN, which records the backend that the hash selected.
//!
//! - A segment that matches a note opens a session with the noted backend. If the hash mapping has just changed, the
//!   segment first waits for a query, because another copy of the SYN may have a session with another backend.
//! - A segment without a note waits for a query, because the note may have been overwritten or be on another director.
//!   If no session with another backend can exist, the segment goes to the backend that the hash selects. The segment
//!   may be forged, so the session opens only when a later segment shows progress.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::choice::{Method, hash};
use super::hashed_syn::fingerprint;
use super::open_session::{OpenOutcome, Request};
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::recovery::revalidation::{contradicts_record, is_beyond};
use crate::core::recovery::waiting_release::Outcome;
use crate::core::{BatchContext, Core};
use crate::session::{Side, Slot};
use crate::tables::{ListenerEntry, Refusals};
use crate::wire::TcpFlags;

/// Limits how far a new connection may advance between two client segments. The increases of the sequence number and
/// the acknowledgement number are added together.
const MAX_PROGRESS: u32 = 1 << 16;

/// A client's segment that may complete a handshake whose SYN was forwarded without a session.
#[derive(Clone, Copy)]
struct Candidate<'c> {
    key: &'c FlowKey,
    meta: &'c Meta,
    segment: &'c Segment,
    listener: &'c ListenerEntry,
    replaces: Option<Slot>,
}

impl Candidate<'_> {
    fn syn_fingerprint(&self, ctx: &BatchContext<'_>) -> u64 {
        fingerprint(ctx, self.listener, self.key, self.segment.seq.wrapping_sub(1))
    }
}

fn expecting_listener<'t>(ctx: &BatchContext<'t>, key: &FlowKey) -> Option<&'t ListenerEntry> {
    let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
    listener.filter(|listener| listener.expects_hashed_handshakes(ctx.now_ms))
}

impl Core {
    /// Handles a client segment that has no session because its SYN was forwarded statelessly, by hash.
    pub(in crate::core) fn accept_hashed(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        listener: &ListenerEntry,
        denied: bool,
    ) -> Option<Verdict> {
        if !meta.is_midstream() || !listener.expects_hashed_handshakes(ctx.now_ms) {
            return None;
        }
        let candidate = &Candidate { key, meta, segment, listener, replaces: None };
        let Some(backend) = self.noted_backend(ctx, candidate) else {
            return self.accept_unnoted(ctx, frame, candidate, denied);
        };
        (denied || ctx.is_unfound() || self.is_undisputed(ctx, candidate, backend))
            .then(|| self.open_hashed(ctx, frame, candidate, backend))
    }

    /// Like `accept_hashed`, for a key whose session is half-open, ending or idle. Here an ACK is as easy to forge as a
    /// SYN, so the ACK may replace the session only if a SYN could.
    pub(in crate::core) fn accept_hashed_over(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        slot: Slot,
    ) -> Option<Verdict> {
        let (session, found) = (self.table.session(slot), (slot, Side::Client));
        let (flags, expiring) = session.flags_and_expiring();
        let Content::Transport(segment) = &meta.content else { return None };
        if session.mode() == ForwardingMode::FullNat && !flags.closing() {
            return None;
        }
        let listener = expecting_listener(ctx, key)?;
        let candidate = &Candidate { key, meta, segment, listener, replaces: Some(slot) };
        let (noted, old) = (self.noted_backend(ctx, candidate), session.backend());
        let is_own_syn = segment.seq == session.incarnation().isn.wrapping_add(1);
        let is_lost =
            ctx.tables.is_dead(old) || ctx.tables.ends_sessions(listener.id, old, ctx.now_ms);
        let has_ended = !is_own_syn && (flags.closing() || expiring);
        // A session whose SYN is unanswered may be replaced by a session with the backend `noted`. The client
        // retransmits such a SYN, and the retransmission goes to another backend if the hash mapping has changed. If both
        // backends have answered, the ACK shows which answer the client has accepted.
        let accepts_other = |(end, _)| is_beyond(MAX_PROGRESS, segment.ack, [Some(end), None]);
        let is_unanswered = is_own_syn
            && !flags.established()
            && (!flags.has(SessionFlags::BACKEND_ANSWERED)
                || session.seq_numbers(Side::Backend).is_some_and(accepts_other));
        match noted {
            Some(backend) if has_ended || (is_lost || is_unanswered) && backend != old => {
                let is_first = ctx.waited.is_none();
                return Some(match is_first && !self.is_undisputed(ctx, candidate, backend) {
                    true => self.revalidate(ctx, frame, key, meta, found),
                    false => self.open_hashed(ctx, frame, candidate, backend),
                });
            }
            _ if is_own_syn => self.assume_syn_ack(ctx, slot, segment),
            Some(_) => session.note_foreign_syn(ctx.now_ms),
            None if flags.closing() && contradicts_record(&session, Side::Client, segment) => {
                return self.accept_unnoted(
                    ctx,
                    frame,
                    candidate,
                    ctx.outcome == Some(Outcome::Denied),
                );
            }
            None => {}
        }
        None
    }

    fn noted_backend(
        &self,
        ctx: &BatchContext<'_>,
        candidate: &Candidate<'_>,
    ) -> Option<BackendId> {
        self.table.fast_lane()?.note(candidate.syn_fingerprint(ctx)).map(BackendId)
    }

    /// Whether every copy of the SYN went to `backend`, whichever director received it.
    fn is_undisputed(
        &self,
        ctx: &BatchContext<'_>,
        candidate: &Candidate<'_>,
        backend: BackendId,
    ) -> bool {
        let Candidate { listener, key, .. } = *candidate;
        listener.hashing.is_agreed(ctx.now_ms)
            && (candidate.replaces.is_some() || !self.table.was_registered(key))
            && self.hashed_backend(ctx, listener, key).is_some_and(|hashed| hashed.id == backend)
    }

    /// Handles a segment when this director has no record of the connection's SYN. Returns `None` unless the connection
    /// counts as new and the directors agree on the hash. Opens the session if the sequence or acknowledgement number
    /// has advanced since the flow's previous segment, and otherwise forwards the segment without a session.
    fn accept_unnoted(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        candidate: &Candidate<'_>,
        denied: bool,
    ) -> Option<Verdict> {
        let Candidate { key, meta, segment, listener, .. } = *candidate;
        let is_elsewhere = candidate.replaces.is_none() && self.table.was_registered(key);
        // The connection may count as new if the lookup ruled out a replicated session, even if it could not rule out a
        // young session. Handshakes move between directors after a failure or a drain, and at those times the witnesses
        // cannot rule out young sessions.
        let is_new = denied || ctx.is_unfound() && listener.hashing.is_settled() && !is_elsewhere;
        if !is_new || !listener.hashing.is_agreed(ctx.now_ms) {
            return None;
        }
        let (backend, notes) = (self.hashed_backend(ctx, listener, key)?, self.table.fast_lane()?);
        let flow = !fingerprint(ctx, listener, key, 0);
        let position = segment.seq.wrapping_add(segment.len).wrapping_add(segment.ack);
        let advances = |last| (1..=MAX_PROGRESS).contains(&position.wrapping_sub(last));
        if notes.note(flow).is_some_and(advances) {
            return Some(self.open_hashed(ctx, frame, candidate, backend.id));
        }
        notes.set_note(flow, Some(position));
        let direction = listener.direction(key, backend);
        self.check_first_packet(ctx, frame, key, meta).or_else(|| {
            self.send_without_session(ctx, frame, (meta, segment), listener, &direction)
        })
    }

    /// Opens the session that the SYN would have opened, then forwards the segment.
    fn open_hashed(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        candidate: &Candidate<'_>,
        backend: BackendId,
    ) -> Verdict {
        let Candidate { key, meta, segment, listener, replaces } = *candidate;
        if let Some(verdict) = self.check_first_packet(ctx, frame, key, meta) {
            return verdict;
        }
        let seq = segment.seq.wrapping_sub(1);
        let request = &Request {
            key,
            segment: &Segment { flags: TcpFlags::SYN, seq, ack: 0, len: 1, has_data: false },
            listener,
            replaces,
            method: Method::Bound(backend, hash(ctx.tables, listener, key)),
            refusals: Refusals::default(),
            cookie: None,
        };
        let slot = match self.allocate_session(ctx, request) {
            OpenOutcome::Opened(slot) => {
                self.note_opened(ctx, frame, request, slot);
                self.queue_registration(slot);
                self.assume_syn_ack(ctx, slot, segment);
                listener.flood.count_accepted();
                slot
            }
            OpenOutcome::Exists(slot) => slot,
            OpenOutcome::Contended => return self.park(ctx, frame, key),
            OpenOutcome::Refused(reason, _) => {
                self.count_stateless_ack(listener, key, segment.ack);
                return self.drop(reason);
            }
        };
        // Erase the record of the statelessly forwarded SYN, so that a late copy of this segment cannot open another
        // session.
        if let Some(notes) = self.table.fast_lane() {
            notes.set_note(candidate.syn_fingerprint(ctx), None);
        }
        self.process_known(ctx, frame, key, meta, (slot, Side::Client))
    }

    /// Infers from a `dnat` client's ACK that the backend has answered. The session has no record of the SYN-ACK if a
    /// director forwarded the SYN-ACK statelessly.
    fn assume_syn_ack(&self, ctx: &BatchContext<'_>, slot: Slot, ack: &Segment) {
        let session = self.table.session(slot);
        let flags = session.flags();
        let is_unanswered = !flags.has(SessionFlags::BACKEND_ANSWERED) && !flags.closing();
        if session.mode() == ForwardingMode::Dnat && is_unanswered && !session.has_duplicate() {
            session.note_unverified();
            session.touch(Side::Backend, ctx.now_ms, ack.ack, ack.seq);
            session.set_flags(SessionFlags::BACKEND_ANSWERED);
        }
    }
}
