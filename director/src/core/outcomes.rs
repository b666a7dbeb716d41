//! Counts what clients get, for the verdict on each listener.
//!
//! A completed handshake proves little, because the backend's kernel completes it even if the server hangs. The number
//! of the backend's first byte is therefore kept, and shows at the connection's end whether the server has sent anything.
//!
//! Scanners and protocols without replies get no data either. Such a failure is therefore counted with the client's standing:
//! a *regular* was served before, a *stranger* fails for the first time, and a *suspect* has only failed since then.
//! Anyone can forge the source of a datagram, so only regulars count with UDP.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::BackendId;
use holdfast_schema::session::SessionFlags;

use super::context::Context;
use crate::counter_slots::{Event, Failure};
use crate::drop_reason::DropReason;
use crate::fast_lane::event;
use crate::session::{Session, Side};
use crate::tables::ListenerEntry;

/// A client that closes sooner has not waited for a reply, and a backend that closes later may have found the
/// connection idle.
const PATIENCE_MS: u64 = 1_000;

/// The reset of an older connection is no failed attempt. Servers reset idle connections, and a restart ends all at once.
const YOUNG_MS: u64 = 10_000;

/// Counts an event of a session.
#[inline]
pub(crate) fn count(ctx: &Context, session: &Session<'_>, event: Event) {
    let counters = ctx.sessions.counters();
    counters.slots().count_event(counters.slot_of(session.slot()), event);
}

/// Counts a first packet that opens no session.
#[cold]
pub(crate) fn count_refusal(
    ctx: &Context,
    listener: &ListenerEntry,
    backend: Option<BackendId>,
    reason: DropReason,
) {
    let slots = ctx.sessions.counters().slots();
    let slot = slots.slot_for(listener.id, backend);
    slots.count_failure(slot, Failure::from_drop_reason(reason));
    if matches!(reason, DropReason::ClientConnectionLimit | DropReason::ClientRateLimit) {
        slots.count_event(slot, Event::ClientLimited);
    }
}

/// Keeps the sequence number that follows a SYN-ACK which the worker forwards. The fast lane keeps it for the others.
#[inline]
pub(crate) fn note_answer(ctx: &Context, session: &Session<'_>, first: Option<u32>) {
    ctx.sessions.counters().slots().clients.set_first_number(session.slot().index(), first);
}

/// Identifies a session's client address and listener. The hash need not resist attacks, because a collision only makes
/// a client a regular.
#[inline]
fn client_of(session: &Session<'_>) -> u64 {
    let address = u128::from_le_bytes(session.key().src.0);
    let folded = (address >> 64) as u64 ^ address as u64;
    (folded.rotate_left(32) ^ u64::from(session.listener().0) << 40 ^ folded >> 29)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Prefetches the standing of a session's client.
#[inline]
pub(crate) fn prefetch_standing(ctx: &Context, session: &Session<'_>) {
    ctx.sessions.counters().slots().clients.prefetch(client_of(session));
}

/// Whether the listener has served the session's client before.
#[inline]
pub(crate) fn is_regular(ctx: &Context, session: &Session<'_>) -> bool {
    ctx.sessions.counters().slots().clients.is_regular(client_of(session))
}

/// Counts a new UDP flow if its client can expect a reply.
#[inline]
pub(crate) fn note_flow(ctx: &Context, session: &Session<'_>) {
    if is_regular(ctx, session) {
        count(ctx, session, Event::Expected);
    }
}

/// Counts the first reply of a UDP flow.
#[inline]
pub(crate) fn note_reply(ctx: &Context, session: &Session<'_>) {
    if ctx.sessions.counters().slots().clients.serve(client_of(session)) {
        count(ctx, session, Event::Replied);
    }
}

/// Whether the client has got any data. This is unknown if another director has forwarded the SYN-ACK.
#[inline]
fn has_data(ctx: &Context, session: &Session<'_>, closer: Side) -> Option<bool> {
    let progress = ctx.sessions.flow_entries().progress(session.slot());
    let first = match progress.map(|progress| (progress.end(), progress.events())) {
        Some((first, events)) if events & event::ANSWERED != 0 => {
            if events & event::CLIENT_FIN != 0 {
                return Some(events & event::NO_DATA == 0);
            }
            first
        }
        _ => ctx.sessions.counters().slots().clients.take_first_number(session.slot().index())?,
    };
    let (end, ack) = session.seq_numbers(closer)?;
    // A client's acknowledgement also reveals a reply that was lost on its way. A reset may lack one.
    let reached = Some(if closer == Side::Client { ack } else { end }).filter(|n| *n != 0)?;
    Some(reached.wrapping_sub(first) > u32::from(session.flags().has(SessionFlags::BACKEND_FIN)))
}

/// Judges an established connection at its first FIN or reset, which `closer` has sent.
#[inline]
pub(crate) fn note_end(ctx: &Context, session: &Session<'_>, closer: Side) {
    let Some(has_data) = has_data(ctx, session, closer) else { return };
    if !has_data {
        count_silence(ctx, session, closer);
    } else if closer == Side::Backend
        && session.flags().has(SessionFlags::RESET)
        && session.age_ms(ctx.now_ms) < YOUNG_MS
    {
        count_failure(ctx, session, Event::Reset);
    } else {
        ctx.sessions.counters().slots().clients.serve(client_of(session));
    }
}

#[cold]
fn count_silence(ctx: &Context, session: &Session<'_>, closer: Side) {
    let controls = 1 + u32::from(session.flags().has(SessionFlags::CLIENT_FIN));
    let has_request = session
        .seq_numbers(Side::Client)
        .is_some_and(|(end, _)| end.wrapping_sub(session.incarnation().isn) > controls);
    let has_waited = session.age_ms(ctx.now_ms) >= PATIENCE_MS;
    let has_failed = match closer {
        Side::Client => has_request && has_waited,
        Side::Backend => has_request || !has_waited,
    };
    if has_failed {
        count_failure(ctx, session, Event::NoReply);
    }
}

/// Counts a connection that the director resets because its backend is dead.
pub(crate) fn note_dead_backend(ctx: &Context, session: &Session<'_>) {
    if !session.flags().ending() && session.age_ms(ctx.now_ms) < YOUNG_MS {
        count_failure(ctx, session, Event::Reset);
    }
}

#[cold]
fn count_failure(ctx: &Context, session: &Session<'_>, failure: Event) {
    count(ctx, session, failure);
    if let Some(standing) = ctx.sessions.counters().slots().clients.fail(client_of(session)) {
        count(ctx, session, standing);
    }
}
