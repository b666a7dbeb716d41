//! Applies a listener's limits on open and new sessions. The limits apply only when a connection is opened, so they
//! never affect a session that this director takes over from another director.

use holdfast_schema::flow::Addr;

use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::load::{Cell, Counted};
use crate::session::Slot;
use crate::tables::ListenerEntry;

impl Core {
    /// The limit that refuses a new session of this client, if any. Limits per client are checked first, so that the
    /// reason names the client that caused the load. `replaces` is the session that the new one would replace.
    pub(in crate::core) fn limit_reached(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        client: &Addr,
        replaces: Option<Slot>,
    ) -> Option<DropReason> {
        // Replacing an open session leaves the number of sessions unchanged. It is a new connection unless the client
        // merely moves away from a dead backend.
        let open = replaces.map(|old| self.table.session(old)).filter(|old| !old.flags().closing());
        if open.as_ref().is_some_and(|old| ctx.tables.is_dead(old.backend())) {
            return None;
        }
        let options = &listener.options;
        let is_spent = |cell: &Cell, per_second| !cell.has_budget(per_second, ctx.now_ns);
        let reached = self.connection_limit_reached(listener, client, Counted::Connected);
        reached.filter(|_| open.is_none()).or_else(|| {
            let rates = (options.max_new_connections_per_client, options.max_new_connections);
            self.reached(
                listener,
                client,
                rates,
                is_spent,
                (DropReason::ClientRateLimit, DropReason::RateLimit),
            )
        })
    }

    /// The limit on open sessions that has been reached, if any.
    pub(super) fn connection_limit_reached(
        &self,
        listener: &ListenerEntry,
        client: &Addr,
        counted: Counted,
    ) -> Option<DropReason> {
        let limits =
            (listener.options.max_connections_per_client, listener.options.max_connections);
        let is_full = |cell: &Cell, limit| cell.sessions(counted) >= limit;
        self.reached(
            listener,
            client,
            limits,
            is_full,
            (DropReason::ClientConnectionLimit, DropReason::ConnectionLimit),
        )
    }

    /// Checks a limit per client and a limit in total, and returns the drop reason of the first one that is reached.
    fn reached(
        &self,
        listener: &ListenerEntry,
        client: &Addr,
        (per_client, total): (Option<u32>, Option<u32>),
        is_reached: impl Fn(&Cell, u32) -> bool,
        reasons: (DropReason, DropReason),
    ) -> Option<DropReason> {
        let load = self.table.load();
        // A client shares each of its cells with other clients, so the limit must be reached in all of them.
        let by_client = |limit| {
            load.client(listener.id, client).map(|cell| is_reached(cell, limit)).min() == Some(true)
        };
        if per_client.is_some_and(by_client) {
            return Some(reasons.0);
        }
        total
            .filter(|limit| load.listener(listener.id).is_some_and(|cell| is_reached(cell, *limit)))
            .map(|_| reasons.1)
    }
}
