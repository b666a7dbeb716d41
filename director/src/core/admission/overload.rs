//! Drops flood packets while the worker cannot keep up. Otherwise the receive ring would fill, and the packets of real
//! connections would be delayed or lost too.

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::cookies::CookieOutcome;
use crate::core::tuning::{BULK_NS, LIFETIME_NS};
use crate::core::{BATCH, BatchContext, Core};
use crate::session::Slot;
use crate::tables::ListenerEntry;

impl Core {
    /// Records the number of frames that a worker has received in one iteration. A partial batch means that the receive
    /// rings are now empty.
    pub fn note_received(&mut self, now_ns: u64, frames: usize) {
        self.backlog_since_ns = (frames >= BATCH).then(|| self.backlog_since_ns.unwrap_or(now_ns));
    }

    /// Whether the receive rings have had a backlog for at least `BULK_NS`. A shorter backlog counts as a burst.
    pub(in crate::core) fn is_overloaded(&self, now_ns: u64) -> bool {
        self.backlog_since_ns.is_some_and(|since_ns| now_ns >= since_ns + BULK_NS)
    }

    /// Whether a connection's new segments may use the fast lane, and so overtake earlier segments that are still in
    /// the receive ring. This is allowed during an overload, because sending every segment through the ring would
    /// prolong the overload. New connections are excluded, because the last ACK of the handshake may not have been
    /// forwarded yet.
    pub(in crate::core) fn sheds_order(&self, ctx: &BatchContext<'_>, slot: Slot) -> bool {
        let session = self.table.session(slot);
        self.is_overloaded(ctx.now_ns)
            && session.key().protocol == Protocol::Tcp
            && !matches!(ctx.claim, Some(CookieOutcome::Committed(_)))
            && (session.incarnation().creator != self.table.me()
                || session.age_ms(ctx.now_ms) >= LIFETIME_NS / 1_000_000)
    }

    /// Whether to drop a datagram without a session because the worker is overloaded and the listener is flooded. Only
    /// one datagram of each flow is dropped, so a retry passes.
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

    /// Like `sheds_datagram`, for a `dnat` backend's SYN-ACK. The backend sends the SYN-ACK again when a real client
    /// retransmits its SYN. `key` is the SYN's key.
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
