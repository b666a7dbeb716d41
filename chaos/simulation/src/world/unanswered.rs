//! Records the segments that a director drops because a SYN flood has evicted their half-open session.

use holdfast_director::session::SessionTable;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::World;
use super::oracle::{Fingerprint, fingerprint};
use super::trace::FlowId;
use crate::director::frame;
use crate::endpoint::packet::{Packet, TCP};

impl World {
    /// Records that director `id` dropped a client's packet because the other directors could not say whether the
    /// packet's session exists. During a SYN flood, such a drop is permitted for TCP, because directors evict sessions whose
    /// handshake is not completed in time. A UDP flow or a client with a SYN cookie must always be served.
    pub(super) fn note_unknown(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        if !self.may_be_evicted(flow, packet) {
            return;
        }
        let are_witnesses_flooded = self.witnesses_are_flooded();
        if are_witnesses_flooded {
            self.losses.flooded(flow, self.queue.now_us());
        }
        // A director that is cut off from its witnesses evicts sessions although no witness is flooded.
        let evicts = |table: &SessionTable| {
            table.half_open().is_flooded() && table.stats().half_open_evicted > 0
        };
        let is_evicting =
            || self.attackers.floods > 0 && self.process(id).is_some_and(|p| evicts(&p.table));
        // With direct server return, record the eviction here. `note_rejected_reply` cannot detect it, because the
        // backend's packets bypass the directors.
        if self.plan.forwarding.mode.is_direct()
            && (are_witnesses_flooded || is_evicting())
            && !self.is_known(flow)
        {
            self.losses.evicted.insert(flow);
        }
    }

    /// Records that director `id` rejected a backend's packet. If the director has evicted the packet's session, it resets
    /// the backend, and the client may notice that much later.
    pub(super) fn note_rejected_reply(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        let (Some((src, dst, _)), Fingerprint::Segment(_, ack, ..)) =
            (frame::sockets(packet), fingerprint(packet))
        else {
            return;
        };
        let reply = FlowKey::new(Protocol::Tcp, src, dst);
        if self.may_be_evicted(flow, packet)
            && self
                .process(id)
                .is_some_and(|process| process.table.half_open().was_evicted(&reply, ack))
        {
            self.losses.evicted.insert(flow);
        }
    }

    /// Records an eviction if `packet` is the SYN with which director `id` probes the backend of an evicted session. If
    /// the client is silently waiting for a greeting, this probe is the only packet that reveals the eviction.
    pub(super) fn note_eviction_probe(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        if self.plan.greetings
            && frame::is_syn(packet)
            && let (Some((src, dst, _)), Fingerprint::Segment(seq, ..)) =
                (frame::sockets(packet), fingerprint(packet))
            && self.may_be_evicted(flow, packet)
            && let Some(process) = self.process(id)
            && process
                .table
                .half_open()
                .was_evicted(&FlowKey::new(Protocol::Tcp, dst, src), seq.wrapping_add(1))
        {
            self.losses.evicted.insert(flow);
        }
    }

    fn may_be_evicted(&self, flow: FlowId, packet: &[u8]) -> bool {
        !self.has_cookie(flow) && Packet::parse(packet).is_ok_and(|ip| ip.protocol == TCP)
    }
}
