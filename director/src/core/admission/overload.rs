//! Drops flood packets while the worker cannot keep up. Otherwise the receive ring would fill, and the packets of real
//! connections would be delayed or lost too.
//!
//! A worker is overloaded if its receive rings have not been empty for 25 ms. A SYN flood must have lasted two seconds
//! before the worker acts. With full NAT, the flood then counts as heavy until it ends. A UDP listener's datagrams are
//! dropped once its flows are tentative, which also affects an existing flow that has moved to a director without its
//! shard. A director remembers about as many dropped flows as it has half-open slots, so in a fast flood it can forget
//! a client's attempt and drop the retry too.

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::context::Context;
use crate::core::evidence::is_known_client;
use crate::core::query::outcome::CookieOutcome;
use crate::core::query::tuning::LIFETIME_NS;
use crate::core::waiting::Waiting;
use crate::session::Session;
use crate::tables::ListenerEntry;

/// Whether a connection's new segments may use the fast lane, and so overtake earlier segments that are still in the
/// receive ring. This is allowed during an overload, because sending every segment through the ring would prolong the
/// overload. New connections are excluded, because the last ACK of the handshake may not have been forwarded yet.
pub(crate) fn sheds_order(ctx: &Context, session: &Session<'_>) -> bool {
    ctx.is_overloaded()
        && session.key().protocol == Protocol::Tcp
        && !matches!(ctx.claim, Some(CookieOutcome::Committed(_)))
        && (!ctx.has_created(session) || session.age_ms(ctx.now_ms) >= LIFETIME_NS / 1_000_000)
}

/// Whether to drop a datagram without a session because the worker is overloaded and the listener is flooded. Only one
/// datagram of each flow is dropped, so a retry passes.
pub(crate) fn sheds_datagram(
    ctx: &Context,
    waiting: &Waiting,
    key: &FlowKey,
    listener: &ListenerEntry,
) -> bool {
    ctx.is_overloaded()
        && ctx.sessions.tentative().contributes_to_flood(listener.id)
        && sheds(ctx, waiting, key)
}

/// Like `sheds_datagram`, for a `dnat` backend's SYN-ACK. The backend sends the SYN-ACK again when a real client
/// retransmits its SYN. `key` is the SYN's key.
pub(super) fn sheds_syn_ack(
    ctx: &Context,
    waiting: &Waiting,
    key: &FlowKey,
    listener: &ListenerEntry,
) -> bool {
    ctx.is_overloaded() && listener.flood.is_confirmed() && sheds(ctx, waiting, key)
}

fn sheds(ctx: &Context, waiting: &Waiting, key: &FlowKey) -> bool {
    ctx.waited.is_none()
        && !waiting.room().contains(key)
        && !ctx.sessions.registrations().was_registered(key)
        && !is_known_client(ctx, &key.src)
        && ctx.sessions.tentative().shed_once(key)
}
