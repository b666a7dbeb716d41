//! Intervenes in the TCP handshake of a session: retries a failed SYN with another
//! backend, and delays the completion of a handshake that would exceed a connection limit.
//!
//! The limits do not count incomplete handshakes, because forged SYNs could otherwise use them up. Many simultaneous
//! handshakes can therefore all be admitted. Handshakes beyond the limit wait, as they do when a server's accept queue
//! is full. The director holds the client's ACK and eventually drops it. The client repeats the ACK when the backend
//! retransmits its SYN-ACK.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::Addr;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::choice::{Chooser, Method};
use super::open_session::Request;
use crate::core::cookies::write_syn;
use crate::core::counters::Count;
use crate::core::forwarding::forward::Obstacle;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Class, Content, Segment, classify};
use crate::core::{BatchContext, Core};
use crate::counter_slots::Failure;
use crate::drop_reason::DropReason;
use crate::load::Counted;
use crate::session::{MIN_UNANSWERED_SYN_MS, Session, Side, Slot};
use crate::tables::{ListenerEntry, Refusals, SynCopy};
use crate::wire::TcpFlags;

impl Core {
    /// Checks a segment of a TCP session whose handshake is incomplete.
    #[cold]
    #[inline(never)]
    pub(in crate::core) fn check_handshake(
        &self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        segment: &Segment,
    ) -> Result<(), Obstacle> {
        let (session, flags) = (self.table.session(slot), segment.flags);
        let incarnation = session.incarnation();
        if incarnation.creator != self.table.me() {
            return Ok(());
        }
        let Some(listener) = ctx.tables.listener_by_id(session.listener()) else { return Ok(()) };
        // Silence may only mean a lost packet, which must not separate a client from its backend.
        let keeps_clients =
            listener.affinity.is_some() || listener.options.scheduler == Scheduler::SourceHash;
        if side == Side::Client && flags.opens() && !segment.has_data && !keeps_clients {
            let stamp = self.config.unix_ms_at_zero.wrapping_add(ctx.now_ms);
            let age_ms = stamp.saturating_sub(incarnation.stamp);
            if age_ms >= MIN_UNANSWERED_SYN_MS && self.can_retry(ctx, (slot, side), segment.seq) {
                return Err(Obstacle::Refused);
            }
        }
        let is_reset = flags.has(TcpFlags::RST);
        if flags.has(TcpFlags::SYN)
            || !flags.has(TcpFlags::ACK)
            || is_reset != (side == Side::Backend)
        {
            return Ok(());
        }
        if is_reset {
            let retries = self.can_retry(ctx, (slot, side), segment.ack.wrapping_sub(1));
            return if retries { Err(Obstacle::Refused) } else { Ok(()) };
        }
        // If the client acknowledges more than the SYN-ACK, another director has seen the handshake complete. If the
        // SYN-ACK passed through another director, the session stays half-open here after its ACK has been admitted.
        let completes = || match session.seq_numbers(Side::Backend) {
            Some((end, _)) => end == segment.ack,
            None => {
                session.mode().is_direct()
                    || session.seq_numbers(Side::Client).is_none_or(|(_, ack)| ack == 0)
            }
        };
        if !(listener.has_limits || listener.limits_backends) || !completes() {
            return Ok(());
        }
        match self.handshake_limit(ctx, listener, &session.key().src, session.backend()) {
            Some(DropReason::BackendLimit) if self.keeps_place(ctx, listener, &session) => Ok(()),
            reached => reached.map_or(Ok(()), |reason| Err(Obstacle::Limit(reason))),
        }
    }

    /// Whether a handshake may complete although its backend is full. It may if only the other directors' sessions have
    /// taken its place, and another backend has room. A handshake cannot move to that backend, and the scheduler may
    /// have chosen the full one merely because a report was still under way.
    fn keeps_place(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        session: &Session<'_>,
    ) -> bool {
        let (tables, load, key) = (ctx.tables, self.table.load(), &session.key());
        let chooser = Chooser { tables, load, listener, key, excluded: &|_| false };
        !load.is_overbooked_since(session.backend(), session.incarnation().counter)
            && !chooser.all_are_full(Counted::Connected)
    }

    /// Records whether a new session exceeds its backend's limit, counting incomplete handshakes.
    pub(super) fn note_if_overbooked(&self, ctx: &BatchContext<'_>, slot: Slot) {
        let (session, load) = (self.table.session(slot), self.table.load());
        let limit =
            ctx.tables.backend(session.backend()).and_then(|backend| backend.max_connections);
        if limit
            .is_some_and(|limit| load.backend_sessions(session.backend(), Counted::Open) > limit)
        {
            load.note_overbooked(session.backend(), session.incarnation().counter);
        }
    }

    /// The limit that a client would exceed by completing its handshake with `backend`, if any.
    pub(super) fn handshake_limit(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        client: &Addr,
        backend: BackendId,
    ) -> Option<DropReason> {
        let backend_is_full = || {
            let limit = ctx
                .tables
                .backend(backend)?
                .max_connections
                .filter(|_| listener.affinity.is_none())?;
            let sessions = self.table.load().backend_sessions(backend, Counted::Connected);
            (sessions >= limit).then_some(DropReason::BackendLimit)
        };
        self.connection_limit_reached(listener, client, Counted::Connected).or_else(backend_is_full)
    }

    /// Whether `seq` is the sequence number of the session's unanswered SYN, and another backend can be tried.
    #[cold]
    pub(in crate::core) fn can_retry(
        &self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        seq: u32,
    ) -> bool {
        let session = self.table.session(slot);
        let (incarnation, flags) = (session.incarnation(), session.flags());
        let listener = ctx.tables.listener_by_id(session.listener());
        incarnation.isn == seq
            && !flags.has(SessionFlags::BACKEND_ANSWERED)
            && !flags.established()
            && !session.is_detached()
            && listener.is_some_and(|listener| {
                self.next_attempt(ctx, (&session, side), listener).is_some()
            })
    }

    /// If the session's SYN can be sent to another backend, returns the saved copy of the SYN and the backends that
    /// have refused it. Only the director that created the session may retry, because it receives the backend's packets:
    /// after another director's retry, it could still forward the first backend's SYN-ACK.
    fn next_attempt(
        &self,
        ctx: &BatchContext<'_>,
        (session, side): (&Session<'_>, Side),
        listener: &ListenerEntry,
    ) -> Option<(Option<SynCopy>, Refusals)> {
        let full_nat =
            session.mode() == ForwardingMode::FullNat && listener.mode == ForwardingMode::FullNat;
        let incarnation = session.incarnation();
        let may_retry = full_nat && incarnation.creator == self.table.me();
        let copy = ctx.tables.syn_copies().filter(|_| may_retry)?.get(incarnation.counter);
        let has_syn = side == Side::Client && session.cookie().is_none();
        let refusals = copy.map(|copy| copy.refusals).or(has_syn.then(Refusals::default))?;
        let refusals = refusals.with(session.backend(), listener.options.retries())?;
        let (tables, key) = (ctx.tables, &session.key());
        let excluded = |id| refusals.backends().contains(&id);
        let chooser =
            Chooser { tables, load: self.table.load(), listener, key, excluded: &excluded };
        chooser.choose(Method::hashed(tables, listener, key)).ok().map(|_| (copy, refusals))
    }

    /// Retries a connection with another backend: overwrites `frame` with the saved copy of the client's SYN, and opens
    /// a new session.
    #[cold]
    pub(in crate::core) fn retry_syn(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let session = self.table.session(slot);
        let listener = ctx.tables.listener_by_id(session.listener());
        // Another worker may have overwritten the copy meanwhile. The client then retransmits its SYN.
        let Some((listener, (copy, refusals))) =
            listener.and_then(|l| Some((l, self.next_attempt(ctx, (&session, side), l)?)))
        else {
            return self.drop(DropReason::Contended);
        };
        if let Some(copy) = copy {
            if !frame.resize(copy.frame().len()) {
                return self.drop(DropReason::Internal);
            }
            frame.packet_mut().iter_mut().zip(copy.frame()).for_each(|(to, from)| *to = *from);
        }
        let cookie = session.cookie();
        if cookie.is_some() && write_syn(frame, &session).is_none() {
            return self.drop(DropReason::Internal);
        }
        let Ok(Class::Flow(key, meta)) = classify(frame.packet()) else {
            return self.drop(DropReason::Internal);
        };
        let Content::Transport(segment) = &meta.content else {
            return self.drop(DropReason::Internal);
        };
        self.counters.add(Count::SynsRetried, 1);
        self.table.counter_slots().count_failure(self.table.counter_slot(slot), Failure::Refused);
        // With persistence, a hash sends all retries of a client to the same backend.
        let method = match listener.affinity {
            Some(_) => Method::hashed(ctx.tables, listener, &key),
            None => Method::of(ctx.tables, listener, &key),
        };
        let request = Request {
            key: &key,
            segment,
            listener,
            replaces: Some(slot),
            method,
            refusals,
            cookie,
        };
        self.open_placed(ctx, frame, &meta, &request)
    }
}
