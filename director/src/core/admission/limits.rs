//! Applies a listener's limits on open and new sessions. The limits apply only when a connection is opened, so they
//! never affect a session that this director takes over from another director.
//!
//! Besides the delay of the directors' reports, these effects make the counts inexact:
//!
//! - A closed connection that was replicated can count for about half a second longer.
//! - While a connection is being replicated, a director whose replica lags can miss it.
//! - With more directors than session copies, the sessions of a director that fails or returns can be missed or counted
//!   twice until they are recounted.
//! - With direct server return, a connection is open until the client's FIN, unless it stays half-closed.
//! - With `dnat`, if replies pass through a different director than the client's packets, a connection's start or end
//!   may go uncounted until its session is replicated.
//! - Clients share 524,288 counters, so a client can be refused below its limit if both of its counters have busy
//!   clients.
//!
//! Packets that wait at a limit use at most a quarter of the waiting room, and one client's packets at most a
//! sixteenth. Further packets are dropped at once.

use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::{Addr, Protocol};

use crate::core::context::Context;
use crate::drop_reason::DropReason;
use crate::load::{Cell, Counted, Load};
use crate::session::Slot;
use crate::tables::ListenerEntry;

/// A limit for each client and a limit in total, with their drop reasons.
struct Limits {
    per_client: Option<u32>,
    total: Option<u32>,
    client_reason: DropReason,
    total_reason: DropReason,
}

impl Limits {
    /// The drop reason of the first limit that is reached.
    fn reached(
        &self,
        load: &Load,
        listener: ListenerId,
        client: &Addr,
        is_reached: impl Fn(&Cell, u32) -> bool,
    ) -> Option<DropReason> {
        // A client shares each of its cells with other clients, so the limit must be reached in all of them.
        let by_client = |limit| {
            load.client(listener, client).map(|cell| is_reached(cell, limit)).min() == Some(true)
        };
        if self.per_client.is_some_and(by_client) {
            return Some(self.client_reason);
        }
        let in_total = |limit| load.listener(listener).is_some_and(|cell| is_reached(cell, limit));
        self.total.is_some_and(in_total).then_some(self.total_reason)
    }
}

/// The limit that refuses a new session of this client, if any. Limits per client are checked first, so that the reason
/// names the client that caused the load. `replaces` is the session that the new one would replace.
pub(crate) fn limit_reached(
    ctx: &Context,
    listener: &ListenerEntry,
    client: &Addr,
    replaces: Option<Slot>,
) -> Option<DropReason> {
    // Replacing an open session leaves the number of sessions unchanged. It is a new connection unless the client merely
    // moves away from a dead backend, or a flow moves.
    let open = replaces.map(|old| ctx.session(old)).filter(|old| !old.flags().closing());
    if open
        .is_some_and(|old| listener.protocol == Protocol::Udp || ctx.tables.is_dead(old.backend()))
    {
        return None;
    }
    let rates = Limits {
        per_client: listener.options.max_new_connections_per_client,
        total: listener.options.max_new_connections,
        client_reason: DropReason::ClientRateLimit,
        total_reason: DropReason::RateLimit,
    };
    let is_spent = |cell: &Cell, per_second| !cell.has_budget(per_second, ctx.now_ns);
    connection_limit_reached(ctx, listener, client, Counted::Connected)
        .filter(|_| open.is_none())
        .or_else(|| rates.reached(ctx.sessions.load(), listener.id, client, is_spent))
}

/// The limit on open sessions that has been reached, if any.
pub(super) fn connection_limit_reached(
    ctx: &Context,
    listener: &ListenerEntry,
    client: &Addr,
    counted: Counted,
) -> Option<DropReason> {
    let limits = Limits {
        per_client: listener.options.max_connections_per_client,
        total: listener.options.max_connections,
        client_reason: DropReason::ClientConnectionLimit,
        total_reason: DropReason::ConnectionLimit,
    };
    limits.reached(ctx.sessions.load(), listener.id, client, |cell, limit| {
        cell.sessions(counted) >= limit
    })
}
