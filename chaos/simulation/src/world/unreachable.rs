//! Detects sessions that expire legitimately because their packets cannot reach a director that has the session.
//!
//! While no director announces an address, the router drops the packets for that address, and the client is *unserved*.
//! If the router drops all of a connection's packets for a whole idle timeout, the session expires correctly even
//! though the client was active. The loss of the connection then does not fail the run, unless some director still has
//! the session.
//!
//! A session also expires legitimately if the router sends its packets to a director that lacks the session and is cut
//! off from all directors that have the session.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::session::SessionRecord;

use super::World;
use super::coverage::CoveragePoint;
use super::losses::Cause;
use super::packets::source;
use super::trace::FlowId;
use crate::director::frame;
use crate::endpoint::packet::{TCP, UDP};

/// The fate of a connection's packets since a director last received one of them.
#[derive(Clone, Copy)]
struct DeliveryGap {
    since_us: u64,
    /// Whether the router had no director for a packet.
    unserved: bool,
    /// Whether a packet that the router might have delivered was lost elsewhere.
    lost_elsewhere: bool,
}

/// For each connection, the gap since a director last received one of its packets.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<FlowId, DeliveryGap>);

impl Outages {
    /// Records that a director received a packet of a connection with the idle timeout `idle_us`. Returns true if the
    /// previous packet was received at least `idle_us` ago and the router dropped all packets in between.
    pub(super) fn received(&mut self, flow: FlowId, now_us: u64, idle_us: u64) -> bool {
        let new_gap = DeliveryGap { since_us: now_us, unserved: false, lost_elsewhere: false };
        let before = self.0.insert(flow, new_gap);
        before.is_some_and(|b| {
            b.unserved && !b.lost_elsewhere && now_us.saturating_sub(b.since_us) >= idle_us
        })
    }

    /// Records that the router had no director for a packet.
    pub(super) fn unserved(&mut self, flow: FlowId) {
        self.0.entry(flow).and_modify(|gap| gap.unserved = true);
    }

    /// Records that a packet was lost on its way to the router or to a director.
    pub(super) fn lost_elsewhere(&mut self, flow: FlowId) {
        self.0.entry(flow).and_modify(|gap| gap.lost_elsewhere = true);
    }

    /// Resets the state of a client socket on which a new connection begins.
    pub(super) fn begin(&mut self, flow: FlowId) {
        self.0.remove(&flow);
    }
}

/// Describes which directors have a session, as seen from a director that received a packet but lacks the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Holders {
    /// At least one director that could be queried has the session.
    Reachable,
    /// Only directors behind a cut link have the session.
    CutOff,
    /// No director has the session.
    Absent,
}

/// Tracks connections whose packets reach only directors that are cut off from every director that has the session.
#[derive(Default)]
pub(super) struct UnreachableSessions {
    since_us: BTreeMap<FlowId, u64>,
    expired: BTreeSet<FlowId>,
}

impl UnreachableSessions {
    /// Records that a director dropped a packet because it lacked the session. `idle_us` is the connection's idle
    /// timeout.
    pub(super) fn dropped(&mut self, flow: FlowId, now_us: u64, idle_us: u64, holders: Holders) {
        match holders {
            Holders::CutOff => drop(self.since_us.entry(flow).or_insert(now_us)),
            Holders::Reachable => drop(self.since_us.remove(&flow)),
            // The session has expired if the directors that had it saw no packet for the whole timeout.
            Holders::Absent => {
                let since_us = self.since_us.remove(&flow);
                if since_us.is_some_and(|since| now_us >= since + idle_us) {
                    self.expired.insert(flow);
                }
            }
        }
    }

    /// Records that a packet was forwarded to the backend. A session that has already expired stays marked as expired,
    /// because its connection has ended at the backend.
    pub(super) fn forwarded(&mut self, flow: FlowId) {
        self.since_us.remove(&flow);
    }

    /// Resets the state of a client socket on which a new connection begins.
    pub(super) fn begin(&mut self, flow: FlowId) {
        self.since_us.remove(&flow);
        self.expired.remove(&flow);
    }

    /// Whether a session expired while it was unreachable.
    pub(super) fn expired(&self, flow: FlowId) -> bool {
        self.expired.contains(&flow)
    }
}

impl World {
    /// Records that a director dropped a client's segment because the other directors could not say whether the
    /// segment's session exists.
    pub(super) fn note_unreachable(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        let segment = matches!(frame::tuple(packet), Some((.., TCP)));
        if !segment || source(packet) != Some(flow) {
            return;
        }
        // Include sessions that have been idle for too long, because they may only now be expiring.
        let predicate = |record: &SessionRecord| !record.flags.closing();
        let holders: Vec<_> =
            self.directors.iter().filter(|d| self.is_known_at(d, flow, predicate)).collect();
        let holders = match holders.iter().any(|d| self.peers.is_connected(id, d.id)) {
            _ if holders.is_empty() => Holders::Absent,
            true => Holders::Reachable,
            false => Holders::CutOff,
        };
        let idle_us = u64::from(self.plan.idle_timeout_ms) * 1_000;
        self.losses.unreachable(flow, self.queue.now_us(), idle_us, holders);
    }

    /// Records that a director has reset a connection's backend. That ends the session, although the director keeps
    /// its record for a few seconds.
    pub(super) fn note_backend_reset(&mut self, flow: FlowId) {
        let idle_us = u64::from(self.plan.idle_timeout_ms) * 1_000;
        self.losses.unreachable(flow, self.queue.now_us(), idle_us, Holders::Absent);
    }

    /// Records that a director received a packet of a connection.
    pub(super) fn note_received(&mut self, flow: u64, packet: &[u8]) {
        let idle_ms = match frame::tuple(packet) {
            Some((.., UDP)) => self.plan.udp_idle_timeout_ms,
            _ => self.plan.idle_timeout_ms,
        };
        let expired = self.losses.received(flow, self.queue.now_us(), u64::from(idle_ms) * 1_000);
        // If a director still has the session, the connection must continue.
        if expired && !self.is_known(flow) {
            let first = self.losses.permit_if_first(flow, Cause::Unserved);
            self.coverage.reach(CoveragePoint::ExpiredUnserved, u64::from(first));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    const IDLE_US: u64 = 4_000_000;

    #[test]
    fn session_may_expire_only_if_router_drops_packets_for_whole_timeout() {
        let at = |us, happens: fn(&mut Outages)| {
            let mut outages = Outages::default();
            assert!(!outages.received(7, 1_000_000, IDLE_US), "the first packet cannot end a gap");
            happens(&mut outages);
            outages.received(7, us, IDLE_US)
        };
        assert!(at(5_000_000, |outages| outages.unserved(7)));
        assert!(
            !at(4_999_999, |outages| outages.unserved(7)),
            "the idle timeout has not passed yet"
        );
        assert!(!at(9_000_000, |_| {}), "the client was idle");
        assert!(!at(9_000_000, |outages| outages.unserved(8)), "another flow was unserved");
        assert!(!at(9_000_000, |outages| outages.lost_elsewhere(7)));
        let both = |outages: &mut Outages| {
            outages.unserved(7);
            outages.lost_elsewhere(7);
        };
        assert!(!at(9_000_000, both), "the lost packet might have been delivered");
        let received_between = |outages: &mut Outages| {
            outages.unserved(7);
            assert!(!outages.received(7, 3_000_000, IDLE_US));
            outages.unserved(7);
        };
        assert!(!at(6_000_000, received_between), "a packet arrived in between");
        assert!(!at(9_000_000, |outages| outages.begin(7)), "a new connection has begun");
    }

    #[test]
    fn unreachable_session_expires_after_full_idle_timeout() {
        let at = |drops: &[(u64, Holders)], forwarded_us: Option<u64>| {
            let mut sessions = UnreachableSessions::default();
            for (us, holders) in drops {
                if forwarded_us.is_some_and(|at| at < *us) {
                    sessions.forwarded(7);
                }
                sessions.dropped(7, *us, IDLE_US, *holders);
            }
            sessions.expired(7)
        };
        use Holders::{Absent, CutOff, Reachable};
        assert!(at(&[(1_000_000, CutOff), (4_000_000, CutOff), (5_000_000, Absent)], None));
        assert!(
            !at(&[(1_000_000, CutOff), (4_999_999, Absent)], None),
            "the idle timeout has not passed yet"
        );
        assert!(
            !at(&[(1_000_000, CutOff), (9_000_000, CutOff)], None),
            "a director still has the session"
        );
        assert!(
            !at(&[(1_000_000, CutOff), (2_000_000, Reachable), (9_000_000, Absent)], None),
            "a director with the session was reachable"
        );
        assert!(
            !at(&[(1_000_000, Absent), (9_000_000, Absent)], None),
            "no director ever had the session"
        );
        assert!(
            !at(&[(1_000_000, CutOff), (9_000_000, Absent)], Some(2_000_000)),
            "a packet was forwarded"
        );
    }

    #[test]
    fn loss_after_outage_is_permitted_only_if_no_director_has_session() {
        let mut world = World::new(Plan::fault_free(1));
        world.begin();
        while world.step(12_000_000) {}
        let idle_us = u64::from(world.plan.idle_timeout_ms) * 1_000;
        let flow = world.sockets_used.iter().copied().find(|flow| world.is_known(*flow));
        let flow = flow.expect("a director has a session");
        let is_permitted = |world: &mut World, flow| {
            let now_us = world.queue.now_us();
            world.losses.begin(flow, None);
            world.losses.received(flow, now_us - idle_us, idle_us);
            world.losses.unserved(flow, now_us - 1);
            world.note_received(flow, &[]);
            world.losses.is_permitted(flow)
        };
        assert!(!is_permitted(&mut world, flow), "the session has not expired");
        assert_eq!(world.coverage.count(CoveragePoint::ExpiredUnserved), 0);
        assert!(is_permitted(&mut world, 7), "no director has the session");
        assert_eq!(world.coverage.count(CoveragePoint::ExpiredUnserved), 1);
    }
}
