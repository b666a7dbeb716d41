//! Holds the SYN, or the ACK that completes a handshake, while a limit on open sessions is reached.
//!
//! If a connection closes on another director or another receive queue, this director's count reflects that only after
//! a delay. The client of that connection may reconnect at once, and dropping its packet would delay it for a second.
//! The packet therefore waits in the waiting room until the count of open sessions falls, or until every earlier close
//! has had time to be counted. It is then processed like any other packet, and is not held a second time.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::choice::Chooser;
use super::handshake::handshake_limit;
use super::limits::{connection_limit_reached, limit_reached};
use crate::core::context::Context;
use crate::core::waiting_room::Flow;
use crate::load::Counted;
use crate::session::{Slot, resolve_client};
use crate::tables::{Bound, ListenerEntry};

/// The maximum time for which a packet is held. It is longer than a pass of the sweep, so that a recent close has time
/// to be replicated. It is shorter than the client's SYN retransmission timeout of one second (RFC 6298 section 2).
const MAX_HOLD_NS: u64 = 750_000_000;

/// Whether a limit on open sessions would refuse a SYN. A segment that acknowledges a SYN cookie is also held if a rate
/// limit would refuse it, because the first SYNs of a flood may have exhausted that limit.
pub(super) fn must_hold_syn(
    ctx: &Context,
    key: &FlowKey,
    listener: &ListenerEntry,
    replaces: Option<Slot>,
) -> bool {
    (listener.has_limits || listener.limits_backends)
        && key.protocol == Protocol::Tcp
        && replaces.is_none_or(|old| ctx.session(old).flags().closing())
        && (is_full(ctx, listener, key, Counted::Connected)
            || ctx.claim.is_some() && limit_reached(ctx, listener, &key.src, None).is_some())
}

/// Whether the listener, the client or all backends have reached their limit on open sessions.
fn is_full(ctx: &Context, listener: &ListenerEntry, key: &FlowKey, counted: Counted) -> bool {
    // Full backends do not block a client with a persistence binding, because a backend's limit does not apply to the
    // clients that are bound to it.
    let is_bound = || {
        let resolved = resolve_client(ctx.sessions, ctx.tables, listener, &key.src, ctx.now_ms);
        matches!(resolved, Ok(Some((_, Bound::To(_)))))
    };
    connection_limit_reached(ctx, listener, &key.src, counted).is_some()
        || Chooser::new(ctx, listener, key).all_are_full(counted) && !is_bound()
}

/// The time until which a held flow may still wait. Returns `None` if there is capacity, or if the flow has waited long
/// enough. If a handshake is in progress, `backend` is its backend.
pub(crate) fn held_until_ns(ctx: &Context, flow: &Flow, backend: Option<BackendId>) -> Option<u64> {
    let key = &flow.key;
    let until_ns = flow.since_ns + MAX_HOLD_NS;
    // A held SYN is released as soon as another packet queues behind it. That packet must not be delayed, because it may
    // belong to a connection that another director has admitted.
    if ctx.now_ns >= until_ns || backend.is_none() && flow.claim.is_none() && flow.packets > 1 {
        return None;
    }
    let listener = ctx.listener_at(key)?;
    let is_full = match backend {
        Some(backend) => handshake_limit(ctx, listener, &key.src, backend).is_some(),
        // Count incomplete handshakes too. A SYN then uses up capacity as soon as it is released, so each connection that
        // closes lets only one waiting SYN through.
        None => {
            is_full(ctx, listener, key, Counted::Open)
                || flow.claim.is_some() && limit_reached(ctx, listener, &key.src, None).is_some()
        }
    };
    is_full.then_some(until_ns)
}
