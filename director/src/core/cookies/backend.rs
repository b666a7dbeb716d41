//! Connects a session that began with a SYN cookie to its backend.
//!
//! The client's segments wait while the director sends and retransmits a SYN in the client's place. The backend's
//! SYN-ACK determines the session's [`Splice`](crate::rewrite::Splice). The waiting segments then complete the
//! backend's handshake as in any other session, with a TOA option or a PROXY header if the listener has one.
//!
//! If the waiting room is crowded, the client's segments are dropped. The sweep then probes the session's client, whose
//! ACK resumes the handshake.

use super::CONNECT_TIMEOUT_MS;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::resets::repeat_reset;
use crate::core::packet::Packet;
use crate::core::query::kinds::MissKind;
use crate::core::query::miss::MissQuery;
use crate::core::query::outcome::CookieOutcome;
use crate::core::query::tuning::{HOLD_NS, MARGIN_NS, REGISTRATION_NS};
use crate::core::step::Step;
use crate::core::waiting::Waiting;
use crate::core::waiting_room::{Flow, WaitFor};
use crate::counter_slots::Failure;
use crate::drop_reason::DropReason;
use crate::session::EndReason;
use crate::session::{Lookup, Session, Slot};

/// The shortest and the longest interval between two SYNs. In between, the interval equals the time waited so far.
const MIN_SYN_INTERVAL_NS: u64 = 250_000_000;
const MAX_SYN_INTERVAL_NS: u64 = 2_000_000_000;

/// Once a session is this old, no more SYNs are sent to its backend. The limit exists because another director may have
/// completed the handshake and then failed. If that connection has since ended, a late SYN would open a second
/// connection and deliver the client's request again.
const SYN_TIMEOUT_MS: u64 = 15_000;

/// For a session that another director created, how long to wait for an updated record that shows the backend's
/// SYN-ACK. The client is then reset. The session's creator uses `SYN_TIMEOUT_MS` instead.
const TAKEOVER_TIMEOUT_MS: u64 = 40_000;

/// The time limit for held segments while the waiting room is at least half full. It keeps segments for an unresponsive
/// backend from filling the room.
const CROWDED_WAIT_NS: u64 = 100_000_000;

/// Holds a client's segment until the backend has answered. A new session sends its SYN at once. An existing session first
/// queries whether another director has received the SYN-ACK. If the waiting room is too full, the director discards the
/// segment and sends the backend a SYN instead.
pub(crate) fn await_backend(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &mut Packet,
    session: &Session<'_>,
    is_new: bool,
) -> Step {
    if !waiting.has_room_for(ctx, packet.key, MissKind::Connect.row().priority) {
        if end_if_overdue(ctx, session) {
            return repeat_reset(ctx, packet).into();
        }
        if session.age_ms(ctx.now_ms) >= SYN_TIMEOUT_MS {
            return ctx.drop(DropReason::CookieHandshake).into();
        }
        return Step::SendSyn(session.slot());
    }
    let query = MissQuery {
        known: Some(session.incarnation()),
        ..MissQuery::new(*packet.key, MissKind::Connect)
    };
    let mut flow = Flow::new(query, WaitFor::Answer, ctx.now_ns);
    flow.claim = ctx.claim.map(CookieOutcome::used);
    flow.next_syn_ns = is_new.then_some(0);
    let entered = waiting.enter(ctx, packet.bytes(), &flow);
    if is_new && let Ok(Some(id)) = entered {
        waiting.query_at(id, ctx.now_ns + REGISTRATION_NS);
    }
    ctx.park_or_drop(entered).into()
}

/// Schedules the next query and the next SYN of a flow that waits for its backend.
pub(crate) fn continue_connecting(ctx: &Context, waiting: &mut Waiting, flow: &Flow) {
    let pause_ns = MARGIN_NS.max(ctx.now_ns.saturating_sub(flow.since_ns) / 2);
    waiting.query_at(flow.query.id, ctx.now_ns + pause_ns);
    waiting.schedule_syn(flow, flow.next_syn_ns.unwrap_or(ctx.now_ns));
}

/// Ends a cookie session whose handshake with the backend has taken too long. Returns whether it did.
pub(crate) fn end_if_overdue(ctx: &Context, session: &Session<'_>) -> bool {
    let timeout_ms = if session.flags().awaits_backend() {
        if ctx.has_created(session) { SYN_TIMEOUT_MS } else { TAKEOVER_TIMEOUT_MS }
    } else if ctx.sessions.half_open().is_crowded() {
        // A session opened by a cookie cannot be evicted while it waits at a connection limit, so it times out sooner.
        SYN_TIMEOUT_MS
    } else {
        CONNECT_TIMEOUT_MS
    };
    let is_overdue = session.cookie().is_some() && session.age_ms(ctx.now_ms) >= timeout_ms;
    if is_overdue {
        let (reason, failure) = if session.flags().awaits_backend() {
            (EndReason::Unanswered, Failure::Unanswered)
        } else {
            (EndReason::Evicted, Failure::Limit)
        };
        session.reset(reason);
        ctx.count_failure(session.slot(), failure);
    }
    is_overdue
}

/// What to do for a flow that waits for its backend.
pub(crate) enum Connecting {
    Wait,
    /// The session no longer waits for its backend.
    Release,
    Discard,
    /// Send the SYN of this session.
    SendSyn(Slot),
}

/// Checks a flow that waits for its backend, and schedules its next check.
pub(crate) fn check_connecting(ctx: &Context, waiting: &mut Waiting, flow: &Flow) -> Connecting {
    let session = match ctx.sessions.lookup(&flow.key) {
        Lookup::Contended => return Connecting::Wait,
        Lookup::Found(slot, _) => ctx.session(slot),
        Lookup::Absent => return Connecting::Release,
    };
    if !session.flags().awaits_backend() || session.flags().closing() {
        return Connecting::Release;
    }
    let waited_ns = ctx.now_ns.saturating_sub(flow.since_ns);
    let due_ns = flow.next_syn_ns.unwrap_or(flow.since_ns + HOLD_NS);
    if ctx.now_ns < due_ns {
        if waited_ns >= CROWDED_WAIT_NS && waiting.room().is_filled(2) {
            return Connecting::Discard;
        }
        waiting.check_by(flow, due_ns);
        return Connecting::Wait;
    }
    if end_if_overdue(ctx, &session) {
        // Wake the flow, so that the next check releases its segments, which are then answered with resets.
        waiting.wake(&flow.key);
        return Connecting::Wait;
    }
    if session.age_ms(ctx.now_ms) >= SYN_TIMEOUT_MS {
        return Connecting::Discard;
    }
    waiting
        .schedule_syn(flow, ctx.now_ns + waited_ns.clamp(MIN_SYN_INTERVAL_NS, MAX_SYN_INTERVAL_NS));
    ctx.count(Count::CookieSyns);
    Connecting::SendSyn(session.slot())
}
