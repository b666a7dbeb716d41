//! Enters eligible sessions into the fast lane.
#![forbid(unsafe_code)]

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;

use super::toa::handshake_may_be_open;
use super::{Core, Moment};
use crate::session::{Side, Slot};
use crate::tables::ListenerEntry;

impl Core {
    /// After a worker has forwarded a packet, enters its session into the fast lane or updates its flow entry.
    #[cold]
    pub(super) fn keep_lane(&mut self, at: &Moment<'_>, (slot, side): (Slot, Side), inside: bool) {
        if self.table.lane().is_none() {
            return;
        }
        if inside {
            if self.table.note_in_lane(slot, side, at.tables.ways().generation()) {
                return;
            }
            self.table.pause_lane(slot);
        }
        self.enter_lane(at, slot, None);
    }

    /// Enters a connection when the client's segment completes the handshake. The backend sends nothing until it
    /// receives that segment, so even its first reply can take the fast lane without being reordered.
    #[cold]
    pub(super) fn enter_after_handshake(&self, at: &Moment<'_>, slot: Slot) {
        let session = self.table.session(slot);
        let first = session.incarnation().isn.wrapping_add(1);
        // A backend that has accepted data with the SYN (TCP Fast Open) does not wait.
        let waits = session.numbers(Side::Backend).is_some_and(|(_, ack)| ack == first);
        self.enter_lane(at, slot, waits.then_some(Side::Backend));
    }

    fn enter_lane(&self, at: &Moment<'_>, slot: Slot, silent: Option<Side>) {
        let (session, ways) = (self.table.session(slot), at.tables.ways());
        let (key, reply) = (session.key(), session.reply());
        let allows = |l: &ListenerEntry| {
            let tells = l.options.client_address == ClientAddress::Toa;
            l.options.fast_lane
                && !(tells && (handshake_may_be_open(&session) || session.had_foreign_syn()))
        };
        let listener = at.tables.listener_by_id(session.listener());
        if session.mode().is_direct() || !listener.is_none_or(allows) {
            return;
        }
        // If the backend is dead, a worker must see the next packet to reschedule or reset the flow.
        let backend = session.backend();
        if key.protocol == Protocol::Udp && at.tables.is_dead(backend)
            || at.tables.gives_up(session.listener(), backend, at.now_ms)
        {
            return;
        }
        // The fast lane would overtake the waiting packets.
        let waits = self.room.len() > 0 && (self.room.holds(&key) || self.room.holds(&reply));
        if waits || self.waited_since_ns.is_some() {
            return;
        }
        let (client, backend) = (key.src, reply.src);
        let number = |to| at.tables.resolved_hop(to).and_then(|hop| ways.number(&hop));
        let (Some(to_backend), Some(to_client)) = (number(&backend), number(&client)) else {
            return;
        };
        self.table.enter_lane(slot, [to_backend, to_client], silent);
    }
}
