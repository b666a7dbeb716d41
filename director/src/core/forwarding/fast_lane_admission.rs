//! Adds sessions to the fast lane once a worker no longer needs to see their packets.
#![forbid(unsafe_code)]

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::packet::toa::handshake_may_be_open;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::fast_lane::StoredRewrite;
use crate::rewrite::Rewrite;
use crate::session::{Side, Slot};
use crate::tables::{ListenerEntry, hop_of_flow};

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
        let (session, hop_ids) = (self.table.session(slot), ctx.tables.hop_ids());
        let (key, reply) = (session.key(), session.reply());
        let allows = |l: &ListenerEntry| {
            let uses_toa = l.options.client_address == ClientAddress::Toa;
            l.options.fast_lane
                && !(uses_toa && (handshake_may_be_open(&session) || session.had_foreign_syn()))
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
        // The fast lane would forward a denied client's packets, because it precedes the check of the access lists.
        if ctx.tables.access().denying(&key).is_some() {
            return;
        }
        // If the backend is dead or fenced, a worker must see the next packet to reschedule or reset the flow.
        let backend = session.backend();
        if key.protocol == Protocol::Udp && ctx.tables.is_dead(backend)
            || ctx.tables.resets_dead_backend(session.listener(), backend, ctx.now_ms)
            || ctx.tables.fence(session.listener(), backend, ctx.now_ms).is_some()
        {
            return;
        }
        // If some of the session's packets are still waiting in this worker, later packets in the fast lane would
        // overtake them.
        let waits = self.room.len() > 0 && (self.room.contains(&key) || self.room.contains(&reply));
        if (waits || ctx.waited.is_some()) && !self.sheds_order(ctx, slot) {
            return;
        }
        let stored = |side| {
            let resolved = |to: &FlowKey| hop_of_flow(ctx.tables.resolved_hops(&to.src), to);
            let rewrite = Rewrite::compile(&session.direction(side), ctx.tables, resolved)?;
            let is_resolved = !ctx.tables.resolved_hops(&rewrite.dst).is_empty();
            let hop = hop_ids.id(&rewrite.hop).filter(|_| is_resolved);
            Ok(StoredRewrite { rewrite, hop: hop.ok_or(DropReason::NoRoute)? })
        };
        let rewrites = match [Side::Client, Side::Backend].map(stored) {
            [Ok(to_backend), Ok(to_client)] => [Some(to_backend), Some(to_client)],
            [Ok(to_backend), Err(DropReason::DirectReply)] => [Some(to_backend), None],
            _ => return,
        };
        self.table.enter_fast_lane(slot, &rewrites, idle_side);
    }
}
