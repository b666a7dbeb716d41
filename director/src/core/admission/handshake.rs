//! Intervenes in the TCP handshake of a session: retries a failed SYN with another
//! backend, and delays the completion of a handshake that would exceed a connection limit.
//!
//! The limits do not count incomplete handshakes, because forged SYNs could otherwise use them up. Many simultaneous
//! handshakes can therefore all be admitted. Handshakes beyond the limit wait, as they do when a server's accept queue
//! is full. The director holds the client's ACK and eventually drops it. The client repeats the ACK when the backend
//! retransmits its SYN-ACK.
//!
//! A SYN with data (TCP Fast Open) is not retried, and a SYN from the port of an open session waits for the health
//! check. Only the director that opened the session retries, because only it knows that the backend has not answered.
//! For retries after a reset, each director keeps its last 16,384 SYNs.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::Addr;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Admission;
use super::choice::{Chooser, Method};
use super::limits::connection_limit_reached;
use super::open_session::Request;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::outcomes;
use crate::core::packet::Packet;
use crate::core::packet::cookie_syn::write_syn;
use crate::core::packet::frame::Frame;
use crate::core::packet::packet_meta::Segment;
use crate::core::step::{Obstacle, Step};
use crate::core::support::Support;
use crate::counter_slots::{Event, Failure};
use crate::drop_reason::DropReason;
use crate::load::Counted;
use crate::session::{MIN_UNANSWERED_SYN_MS, Session, Side};
use crate::tables::{ListenerEntry, Refusals, SynCopy};
use crate::wire::TcpFlags;

/// Checks a segment of a TCP session whose handshake is incomplete.
#[cold]
#[inline(never)]
pub(crate) fn check_handshake(
    ctx: &Context,
    found: Found,
    segment: &Segment,
) -> Result<(), Obstacle> {
    let session = &found.session;
    let flags = segment.flags;
    let Some(listener) = ctx.listener_of(session).filter(|_| ctx.has_created(session)) else {
        return Ok(());
    };
    // Silence may only mean a lost packet, which must not separate a client from its backend.
    let keeps_clients =
        listener.affinity.is_some() || listener.options.scheduler == Scheduler::SourceHash;
    if found.is_from_client()
        && flags.opens()
        && ctx.unix_ms.saturating_sub(session.incarnation().stamp) >= MIN_UNANSWERED_SYN_MS
    {
        if !segment.has_data && !keeps_clients && can_retry(ctx, found, segment.seq) {
            return Err(Obstacle::Refused);
        }
        // The backends may filter most ports of a range, and scanners try them all.
        if listener.options.ports.is_none() || outcomes::is_regular(ctx, session) {
            outcomes::count(ctx, session, Event::Repeated);
        }
    }
    let is_reset = flags.has(TcpFlags::RST);
    if flags.has(TcpFlags::SYN) || !flags.has(TcpFlags::ACK) || is_reset == found.is_from_client() {
        return Ok(());
    }
    if is_reset {
        let retries = can_retry(ctx, found, segment.ack.wrapping_sub(1));
        return if retries { Err(Obstacle::Refused) } else { Ok(()) };
    }
    // If the client acknowledges more than the SYN-ACK, another director has seen the handshake complete. If the SYN-ACK
    // passed through another director, the session stays half-open here after its ACK has been admitted.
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
    match handshake_limit(ctx, listener, &session.key().src, session.backend()) {
        Some(DropReason::BackendLimit) if keeps_place(ctx, listener, session) => Ok(()),
        Some(reason) => Err(Obstacle::Limit(reason)),
        None => Ok(()),
    }
}

/// Whether a handshake may complete although its backend is full. It may if only the other directors' sessions have taken
/// its place, and another backend has room. A handshake cannot move to that backend, and the scheduler may have chosen the
/// full one merely because a report was still under way.
fn keeps_place(ctx: &Context, listener: &ListenerEntry, session: &Session<'_>) -> bool {
    !ctx.sessions.load().is_overbooked_since(session.backend(), session.incarnation().counter)
        && !Chooser::new(ctx, listener, &session.key()).all_are_full(Counted::Connected)
}

/// Records whether a new session exceeds its backend's limit, counting incomplete handshakes.
pub(super) fn note_if_overbooked(ctx: &Context, session: &Session<'_>) {
    let load = ctx.sessions.load();
    let limit = ctx.tables.backend(session.backend()).and_then(|backend| backend.max_connections);
    if limit.is_some_and(|limit| load.backend_sessions(session.backend(), Counted::Open) > limit) {
        load.note_overbooked(session.backend(), session.incarnation().counter);
    }
}

/// The limit that a client would exceed by completing its handshake with `backend`, if any.
pub(super) fn handshake_limit(
    ctx: &Context,
    listener: &ListenerEntry,
    client: &Addr,
    backend: BackendId,
) -> Option<DropReason> {
    let backend_is_full = || {
        let limit =
            ctx.tables.backend(backend)?.max_connections.filter(|_| listener.affinity.is_none())?;
        let sessions = ctx.sessions.load().backend_sessions(backend, Counted::Connected);
        (sessions >= limit).then_some(DropReason::BackendLimit)
    };
    connection_limit_reached(ctx, listener, client, Counted::Connected).or_else(backend_is_full)
}

/// Whether `seq` is the sequence number of the session's unanswered SYN, and another backend can be tried.
#[cold]
pub(crate) fn can_retry(ctx: &Context, found: Found, seq: u32) -> bool {
    let flags = found.session.flags();
    found.session.incarnation().isn == seq
        && !flags.has(SessionFlags::BACKEND_ANSWERED)
        && !flags.established()
        && !found.session.is_detached()
        && Retry::of(ctx, found).is_some()
}

/// The attempt to send a session's SYN to another backend.
pub(crate) struct Retry<'c> {
    session: Session<'c>,
    listener: &'c ListenerEntry,
    /// The saved copy of the SYN.
    copy: Option<SynCopy>,
    /// The backends that have refused the SYN.
    refusals: Refusals,
}

impl<'c> Retry<'c> {
    /// Returns `None` if no further attempt is possible. Only the director that created the session may retry, because it
    /// receives the backend's packets: after another director's retry, it could still forward the first backend's SYN-ACK.
    pub(crate) fn of(ctx: &Context<'c>, found: Found<'c>) -> Option<Retry<'c>> {
        let session = found.session;
        let listener = ctx.listener_of(&session)?;
        let full_nat =
            session.mode() == ForwardingMode::FullNat && listener.mode == ForwardingMode::FullNat;
        let copies = ctx.tables.syn_copies().filter(|_| full_nat && ctx.has_created(&session))?;
        let copy = copies.get(session.incarnation().counter);
        let has_syn = found.is_from_client() && session.cookie().is_none();
        let refusals = copy.map(|copy| copy.refusals).or(has_syn.then(Refusals::default))?;
        let refusals = refusals.with(session.backend(), listener.options.retries())?;
        let excluded = |id| refusals.backends().contains(&id);
        Chooser { excluded: &excluded, ..Chooser::new(ctx, listener, &session.key()) }.hashed()?;
        Some(Retry { session, listener, copy, refusals })
    }

    /// Overwrites a frame with the client's SYN.
    pub(crate) fn restore_syn(&self, frame: &mut Frame<'_>) -> Option<()> {
        if let Some(copy) = &self.copy {
            frame.assign(copy.frame())?;
        }
        if self.session.cookie().is_some() {
            write_syn(frame, &self.session)?;
        }
        Some(())
    }
}

impl Admission {
    /// Opens a session with another backend for a restored SYN.
    #[cold]
    pub(crate) fn retry(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        syn: &mut Packet,
        retry: &Retry<'_>,
    ) -> Step {
        let Retry { session, listener, refusals, .. } = *retry;
        ctx.count(Count::SynsRetried);
        ctx.count_failure(session.slot(), Failure::Refused);
        outcomes::count(ctx, &session, Event::Retried);
        // With persistence, a hash sends all retries of a client to the same backend.
        let method = match listener.affinity {
            Some(_) => Method::hashed(ctx.tables, listener, syn.key),
            None => Method::of(ctx.tables, listener, syn.key),
        };
        let request = Request {
            replaces: Some(session.slot()),
            refusals,
            cookie: session.cookie(),
            ..Request::new(syn, listener, method)
        };
        self.open_placed(ctx, support, syn, &request)
    }
}
