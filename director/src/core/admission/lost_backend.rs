//! Applies a session's [`Tenure`] to its packets: moves new connections and datagrams to another backend, and resets
//! the connections that must end.
//!
//! A SYN can be forged, so it replaces an established connection to a dead backend only after a probe of the client. A
//! client that is connecting answers with a reset, and repeats its SYN at once. Behind a firewall that drops the probe,
//! its next SYN passes after 0.9 s of silence. A packet without a next hop is still recorded in its session, so such a
//! reset counts although it reaches no backend.
//!
//! A port unreachable error ends a UDP flow only if its backend is draining, so a forged error can move no other flow.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use super::choice::Chooser;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::egress::resets::write_reset;
use crate::core::outcomes::note_dead_backend;
use crate::core::packet::frame::Verdict;
use crate::core::packet::{Packet, local_reply};
use crate::core::protection::Protection;
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::session::{EndReason, MIN_UNANSWERED_SYN_MS, Session, Side, Tenure};
use crate::tables::ListenerEntry;

/// The precision, in milliseconds, with which a session records the time of a SYN.
const SYN_TIME_PRECISION_MS: u64 = 128;

/// Checks that a packet may still pass between its session's client and backend.
#[inline(never)]
pub(crate) fn check_tenure(ctx: &Context, packet: &Packet, found: Found) -> Result<(), Obstacle> {
    let session = &found.session;
    let is_udp = !packet.is_tcp();
    let tenure = session.tenure(ctx.tables, ctx.now_ms);
    if tenure == Tenure::Suspended {
        return Err(Obstacle::Drop(DropReason::NoLease));
    }
    if found.is_from_client() && (is_udp || packet.meta.opens()) {
        return check_opening(ctx, packet, session, tenure);
    }
    match tenure {
        Tenure::Fenced { .. } if is_udp => Err(Obstacle::Drop(DropReason::SessionEnded)),
        Tenure::Fenced { .. } => Err(Obstacle::Fenced),
        Tenure::Abandoned { .. } if found.is_from_client() && !packet.meta.is_reset() => {
            Err(Obstacle::DeadBackend)
        }
        _ => Ok(()),
    }
}

/// Checks a client's SYN or datagram, which could open another session.
fn check_opening(
    ctx: &Context,
    packet: &Packet,
    session: &Session<'_>,
    tenure: Tenure,
) -> Result<(), Obstacle> {
    let is_udp = !packet.is_tcp();
    // A session that was just opened stays, or its first packet could open sessions without end.
    let alternatives = || {
        let is_new = ctx.has_created(session) && session.age_ms(ctx.now_ms) == 0;
        let listener = ctx.listener_at(packet.key)?;
        (listener.has_backend() && !is_new && !session.is_detached()).then_some(listener)
    };
    let has_room = |listener| {
        let excluded = |id| {
            let backend = ctx.tables.backend(id);
            backend.is_none_or(|backend| ctx.tables.routes().next_hops(&backend.addr).is_empty())
        };
        let chooser = Chooser { excluded: &excluded, ..Chooser::new(ctx, listener, packet.key) };
        chooser.hashed().is_some()
    };
    let moves = match tenure {
        Tenure::Fenced { .. } => true,
        _ if is_udp && session.flags().closing() => can_reopen(ctx, session),
        Tenure::Kept | Tenure::Suspended => false,
        Tenure::Displaced if ctx.listener_at(packet.key).is_none() => {
            return Err(Obstacle::Drop(DropReason::NoListener));
        }
        _ if is_udp => alternatives().is_some_and(has_room),
        _ => alternatives().is_some() && syn_moves(ctx, packet, session, tenure)?,
    };
    if moves { Err(Obstacle::Reopen) } else { Ok(()) }
}

fn can_reopen(ctx: &Context, session: &Session<'_>) -> bool {
    !session.is_detached() && ctx.listener_of(session).is_some_and(ListenerEntry::has_backend)
}

/// Whether a SYN replaces a session with a dead backend.
///
/// The health check may be wrong and the SYN forged, so an established connection must first prove to be gone. The
/// client is probed, as the backend would do (RFC 5961 section 4). A client that is connecting answers with a reset, which
/// closes the session. If a firewall drops the probe, the client's silence lets its next SYN pass.
#[cold]
fn syn_moves(
    ctx: &Context,
    packet: &Packet,
    session: &Session<'_>,
    tenure: Tenure,
) -> Result<bool, Obstacle> {
    let (flags, expiring) = session.flags_and_expiring();
    let silent_ms = |side| session.cluster_idle_ms(side, ctx.now_ms);
    if packet.meta.segment.seq == session.incarnation().isn {
        let awaits_syn_ack = !flags.has(SessionFlags::BACKEND_ANSWERED)
            || !flags.is_verified() && silent_ms(Side::Backend) >= MIN_UNANSWERED_SYN_MS;
        return Ok(!flags.established() && awaits_syn_ack);
    }
    if !flags.is_ongoing() || expiring || tenure != Tenure::Dead {
        return Ok(true);
    }
    let silent_ms = silent_ms(Side::Client).min(silent_ms(Side::Backend));
    let unanswered_ms = session
        .foreign_syn_age_ms(ctx.now_ms)
        .filter(|age_ms| silent_ms > age_ms + SYN_TIME_PRECISION_MS);
    match unanswered_ms {
        Some(MIN_UNANSWERED_SYN_MS..) => return Ok(true),
        Some(_) => {}
        None => session.note_foreign_syn(ctx.now_ms),
    }
    Err(Obstacle::ProbeClient)
}

/// Whether a dead backend has left a half-open session's SYN unanswered. A client that is connected nevertheless has reached
/// another backend with a repeated SYN, through another director.
#[inline]
pub(crate) fn is_dead_end(ctx: &Context, session: &Session<'_>) -> bool {
    ctx.tables.has_endings()
        && ctx.tables.is_dead(session.backend())
        && session.age_ms(ctx.now_ms) >= MIN_UNANSWERED_SYN_MS
        && !session.flags().is_verified()
        && !session.flags().has(SessionFlags::BACKEND_ANSWERED)
}

/// Ends a UDP session after a "port unreachable" error, if its backend is draining. The `RESET` flag is replicated,
/// because the error and the client's datagrams may reach different directors.
#[cold]
pub(crate) fn end_refused_flow(ctx: &Context, protection: &mut Protection, session: &Session<'_>) {
    let is_draining = ctx.tables.backend(session.backend()).is_some_and(|b| b.draining);
    if is_draining && !session.flags().closing() && can_reopen(ctx, session) {
        session.reset(EndReason::Refused);
        protection.register(ctx, session.slot());
    }
}

/// Resets a client whose backend is dead, so that the client reconnects.
#[cold]
pub(crate) fn reset_dead_connection(
    ctx: &Context,
    packet: &mut Packet,
    session: &Session<'_>,
) -> Verdict {
    if let Err(reason) = write_reset(ctx, packet, DropReason::SessionDenied) {
        return ctx.drop(reason);
    }
    note_dead_backend(ctx, session);
    session.reset(EndReason::BackendDead);
    ctx.count_own_reset(session.slot());
    ctx.answer(Count::AnsweredDead)
}

/// Answers a segment of a fenced session with a reset, whether the client or the backend sent the segment.
#[cold]
pub(crate) fn reset_fenced(
    ctx: &Context,
    protection: &mut Protection,
    packet: &mut Packet,
    found: Found,
) -> Verdict {
    let Some(hop) = ctx.tables.routes().reply_hop(packet.key) else {
        return ctx.drop(DropReason::NoRoute);
    };
    let session = &found.session;
    // Restart the idle timers and mark the session as reset. The session then remains for a few more seconds, during which
    // the sweep probes both ends.
    if found.is_from_client() && !session.flags().has(SessionFlags::RESET) {
        session.restart_idle_timers(ctx.now_ms);
        session.reset(EndReason::Killed);
        protection.register(ctx, found.slot());
    }
    if local_reply::reset(packet.frame, &hop).is_none() {
        // The segment is itself a reset, so it gets no reply. Record the reset, so that the sweep stops probing this
        // endpoint. Only the endpoint's reset stops the probes, because a reset that the director sends may be lost.
        session.note_reset(found.side);
        return ctx.drop(DropReason::SessionEnded);
    }
    ctx.count_own_reset(found.slot());
    ctx.answer(Count::AnsweredDead)
}
