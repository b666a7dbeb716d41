//! Sends late copies of the first segments of connections that began with a SYN cookie. The delays range from a
//! millisecond to half a minute, so the copies arrive during the handshake, after a failover, after the close, and after
//! the client has reused its port.

use holdfast_schema::config::SynCookies;

use super::coverage::CoveragePoint;
use super::oracle::{Fingerprint, fingerprint};
use super::packets::source;
use super::{Event, World};
use crate::director::frame;
use crate::plan::forwarding::encode_socket;

impl World {
    /// With a probability of one half, schedules a late copy of a client's packet that carries or requests a cookie.
    pub(super) fn plan_replay(&mut self, packet: &[u8]) {
        if !self.plan.replays || !self.cookies.is_used() {
            return;
        }
        let (Fingerprint::Segment(seq, ack, ..), Some(flow)) =
            (fingerprint(packet), source(packet))
        else {
            return;
        };
        let is_first = if frame::is_syn(packet) {
            self.plan.syn_cookies == SynCookies::Always
        } else {
            self.cookies.of(flow, seq.wrapping_sub(1)) == Some(ack.wrapping_sub(1))
        };
        if is_first && self.replay_rng.chance(1, 2) {
            let min_us = 1_000 << self.replay_rng.below(15);
            let delay_us = self.replay_rng.between(min_us, 2 * min_us);
            self.queue.after(delay_us, Event::Replay(packet.to_vec()));
        }
    }

    /// Replays a client's packet, unless all clients have left.
    pub(super) fn replay(&mut self, packet: Vec<u8>) {
        if self.healed && self.hosts.all_closed() {
            return;
        }
        if let (Fingerprint::Segment(seq, ..), Some(flow)) = (fingerprint(&packet), source(&packet))
            && !frame::is_syn(&packet)
        {
            let is_reused = self.oracle.latest(flow) != Some(seq.wrapping_sub(1));
            let is_closed = self.hosts.sockets().into_iter().all(|at| encode_socket(at) != flow);
            self.coverage.reach(CoveragePoint::ReplayAfterReuse, u64::from(is_reused));
            self.coverage.reach(CoveragePoint::ReplayAfterClose, u64::from(is_closed));
        }
        self.at_router(packet);
    }
}
