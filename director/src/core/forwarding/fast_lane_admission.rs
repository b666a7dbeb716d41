//! Adds sessions to the fast lane once a worker no longer needs to see their packets.
#![forbid(unsafe_code)]

use holdfast_schema::config::ClientAddress;

use crate::core::packet::toa::handshake_may_be_open;
use crate::core::{BatchContext, Core};
use crate::session::{Side, Slot};
use crate::tables::ListenerEntry;

impl Core {
    /// After a worker has forwarded a packet, adds the packet's session to the fast lane or updates the session's flow
    /// entry.
    #[cold]
    pub(in crate::core) fn update_fast_lane(
        &mut self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        in_fast_lane: bool,
    ) {
        if self.table.fast_lane().is_none() {
            return;
        }
        if !(in_fast_lane
            && self.table.update_flow_entry(slot, side, ctx.tables.hop_ids().generation()))
        {
            if in_fast_lane {
                self.table.pause_fast_lane(slot);
            }
            self.enter_fast_lane(ctx, slot, None);
        }
        if self.sheds_order(ctx, slot) {
            self.table.permit_overtaking(slot);
        }
    }

    /// Adds a connection to the fast lane when the client's segment completes the handshake. The backend sends nothing
    /// until it receives that segment, so even its first reply can take the fast lane without being reordered.
    #[cold]
    pub(in crate::core) fn enter_after_handshake(&self, ctx: &BatchContext<'_>, slot: Slot) {
        let session = self.table.session(slot);
        let first = session.incarnation().isn.wrapping_add(1);
        // A backend that has accepted data with the SYN (TCP Fast Open) may send before the handshake is complete.
        let waits = session.seq_numbers(Side::Backend).is_some_and(|(_, ack)| ack == first);
        self.enter_fast_lane(ctx, slot, waits.then_some(Side::Backend));
    }

    fn enter_fast_lane(&self, ctx: &BatchContext<'_>, slot: Slot, idle_side: Option<Side>) {
        let session = self.table.session(slot);
        let (key, reply) = (session.key(), session.reply());
        let allows = |l: &ListenerEntry| {
            let uses_toa = l.options.client_address == ClientAddress::Toa;
            !(uses_toa && (handshake_may_be_open(&session) || session.had_foreign_syn()))
        };
        let listener = ctx.tables.listener_by_id(session.listener());
        if !listener.is_none_or(allows) {
            return;
        }
        // Keep the session out of the fast lane if its segments may exceed the backend's MSS, because only a worker can
        // split them.
        if session.cookie().is_some_and(|cookie| cookie.segment_limit().is_some()) {
            return;
        }
        if self.is_captured(ctx, &session) {
            return;
        }
        // If some of the session's packets are still waiting in this worker, later packets in the fast lane would
        // overtake them.
        let waits = self.room.len() > 0 && (self.room.contains(&key) || self.room.contains(&reply));
        if (waits || ctx.waited.is_some()) && !self.sheds_order(ctx, slot) {
            return;
        }
        self.table.enter_fast_lane(slot, ctx.tables, ctx.now_ms, idle_side);
    }
}
