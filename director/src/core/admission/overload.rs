//! Sheds a flood's packets while the worker cannot keep up. They would otherwise fill its receive ring, which delays and
//! drops the packets of real connections too.

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::cookies::CookieOutcome;
use crate::core::tuning::{BULK_NS, LIFETIME_NS};
use crate::core::{BATCH, BatchContext, Core};
use crate::session::Slot;
use crate::tables::ListenerEntry;

impl Core {
    /// Records the number of frames that a worker's iteration has received. Less than a batch has emptied the rings.
    pub fn note_received(&mut self, now_ns: u64, frames: usize) {
        self.backlog_since_ns = (frames >= BATCH).then(|| self.backlog_since_ns.unwrap_or(now_ns));
    }

    /// Whether the receive rings have a standing queue, as opposed to a burst.
    pub(in crate::core) fn is_overloaded(&self, now_ns: u64) -> bool {
        self.backlog_since_ns.is_some_and(|since_ns| now_ns >= since_ns + BULK_NS)
    }

    /// Whether a connection may use the fast lane ahead of its segments in the ring. Each segment would otherwise follow
    /// its predecessor into the ring, and prolong the overload. A new connection keeps its order, because the last
    /// ACK of its handshake may not have left yet.
    pub(in crate::core) fn sheds_order(&self, ctx: &BatchContext<'_>, slot: Slot) -> bool {
        let session = self.table.session(slot);
        self.is_overloaded(ctx.now_ns)
            && session.key().protocol == Protocol::Tcp
            && !matches!(ctx.claim, Some(CookieOutcome::Committed(_)))
            && (session.incarnation().creator != self.table.me()
                || session.age_ms(ctx.now_ms) >= LIFETIME_NS / 1_000_000)
    }

    /// Whether to drop a datagram without a session, because nothing distinguishes it from its listener's flood. The
    /// flow's next datagram passes.
    pub(in crate::core) fn sheds_datagram(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
    ) -> bool {
        self.is_overloaded(ctx.now_ns)
            && self.table.contributes_to_flood(listener.id)
            && self.sheds(ctx, key)
    }

    /// The same for a `dnat` backend's SYN-ACK, which the client's next SYN repeats. `key` is that of the SYN.
    pub(super) fn sheds_syn_ack(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
    ) -> bool {
        self.is_overloaded(ctx.now_ns) && listener.flood.is_confirmed() && self.sheds(ctx, key)
    }

    fn sheds(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        ctx.waited.is_none()
            && !self.room.contains(key)
            && !self.table.was_registered(key)
            && !self.is_known_client(ctx, &key.src)
            && self.table.shed_once(key)
    }
}
