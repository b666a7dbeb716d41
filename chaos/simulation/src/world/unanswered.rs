//! Segments that are dropped because a flood has evicted their half-open session.

use super::World;
use super::trace::FlowId;
use crate::endpoint::packet::{Packet, TCP};

impl World {
    /// A director drops a client's packet because its query got no definite answer. During a flood that is permitted for
    /// TCP: a session that its client did not confirm in time is evicted. A UDP flow must be served in any case.
    pub(super) fn note_unknown(&mut self, flow: FlowId, packet: &[u8]) {
        if Packet::parse(packet).is_ok_and(|ip| ip.protocol == TCP) && self.witnesses_are_flooded()
        {
            self.losses.flooded(flow, self.queue.now_us());
        }
    }
}
