//! Records the segments that a director drops because a SYN flood has evicted their half-open session.

use super::World;
use super::trace::FlowId;
use crate::endpoint::packet::{Packet, TCP};

impl World {
    /// Records that a director dropped a client's packet because the other directors could not say whether the packet's
    /// session exists. During a SYN flood, such a drop is permitted for TCP, because directors evict sessions whose
    /// handshake is not completed in time. A UDP flow must be served even during a flood.
    pub(super) fn note_unknown(&mut self, flow: FlowId, packet: &[u8]) {
        if Packet::parse(packet).is_ok_and(|ip| ip.protocol == TCP) && self.witnesses_are_flooded()
        {
            self.losses.flooded(flow, self.queue.now_us());
        }
    }
}
