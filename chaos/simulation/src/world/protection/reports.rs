//! Checks that a director reports less than full protection only for a reason that the simulated world confirms.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::protection::{CommitTable, Coverage, Protection, SecondCopy};
use holdfast_schema::session::HALF_OPEN_LINGER_MS;

use crate::director::process::Process;
use crate::plan::Fault;
use crate::world::World;
use crate::world::rules::Rule;
use crate::world::trace::FlowId;
use crate::world::trace_event::TraceEvent;

const S: u64 = 1_000_000;

/// The time that a director needs to notice a failure, plus the interval at which the links are sampled.
const DETECTION_US: u64 = 2 * S;

/// A peer with at most this round trip must count as near.
const NEAR_US: u64 = 2_000;

/// The time for which a flood's sessions, and then their copies, can outlast it.
const AFTER_FLOOD_US: u64 = 2 * HALF_OPEN_LINGER_MS as u64 * 1_000;

/// From this many connections a second, a schedule's own clients can flood the small simulated tables.
const BURST_RATE: u64 = 50;

/// The history of one director's reports.
#[derive(Default)]
struct History {
    is_isolated: bool,
    /// When the director last began to announce its VIPs, or ended an isolation.
    raised_us: Option<u64>,
    /// Whether the last announcement outside an isolation had the best metric.
    attracted: bool,
}

/// The history of the directors' reports, and of the links between them.
#[derive(Default)]
pub(in crate::world) struct Reports {
    directors: BTreeMap<u32, History>,
    /// The last time at which the first director could not rely on the second one as a witness.
    unusable_us: BTreeMap<(u32, u32), u64>,
}

impl World {
    /// Records a change of the protection that director `id` reports.
    pub(in crate::world) fn note_report(&mut self, id: u32, protection: Protection) {
        self.record_event(None, TraceEvent::Protection(id, format!("{protection:?}")));
        self.note_unusable_peers();
        let now_us = self.now_us();
        let history = self.reports.directors.entry(id).or_default();
        if std::mem::replace(&mut history.is_isolated, protection.is_isolated)
            && !protection.is_isolated
        {
            history.raised_us = Some(now_us);
        }
    }

    /// Records that a director has asked for the best metric, which reaches the router a moment later.
    pub(in crate::world) fn note_attracting(&mut self, id: u32) {
        let now_us = self.now_us();
        let history = self.reports.directors.entry(id).or_default();
        (history.attracted, history.raised_us) = (true, Some(now_us));
    }

    /// Records an announcement. Returns whether the director has just raised its routes, and was entitled to attract traffic.
    pub(in crate::world) fn restores_routes(&mut self, id: u32, attracts: bool) -> bool {
        let now_us = self.now_us();
        let history = self.reports.directors.entry(id).or_default();
        !history.is_isolated
            && std::mem::replace(&mut history.attracted, attracts)
            && history.raised_us.is_some_and(|at_us| now_us < at_us + DETECTION_US)
    }

    /// Records the peers that are unusable now. Call this when a fault begins or a report changes, and twice a second.
    pub(in crate::world) fn note_unusable_peers(&mut self) {
        let (now_us, is_attacked) = (self.now_us(), self.is_attacked());
        for id in 1..=self.plan.directors {
            for peer in 1..=self.plan.directors {
                if is_attacked || !self.is_usable_peer(id, peer) {
                    self.reports.unusable_us.insert((id, peer), now_us);
                }
            }
        }
    }

    fn is_usable_peer(&self, id: u32, peer: u32) -> bool {
        let running =
            |id: u32| self.process(id).filter(|_| self.directors[id as usize - 1].is_running());
        let Some((process, witness)) = running(id).zip(running(peer)) else { return false };
        let cluster = process.cluster();
        cluster.members.get(&DirectorId(peer)).is_some_and(|member| !member.down)
            && self.peers.is_sound(id, peer)
            && CommitTable::has_room(&*witness.table)
    }

    /// Checks the report of a director that handles a new connection.
    pub(super) fn check_report(&mut self, id: u32, flow: FlowId, protection: Protection) {
        if let Some(peer) = self.neglected_peer(id, protection.coverage) {
            let description =
                format!("director {id} reports {protection:?}, although director {peer} is usable");
            self.violate(Rule::Justified, description, Some(flow));
        }
    }

    /// Finds a peer that would give more than this coverage, and that has been usable for longer than a detection takes.
    fn neglected_peer(&self, id: u32, coverage: Coverage) -> Option<u32> {
        let is_distant = 2 * self.plan.peer_us.1 > NEAR_US;
        let expected = match self.plan.second_copy {
            SecondCopy::NoWait => Coverage::Nothing,
            SecondCopy::Nearest if is_distant => Coverage::Director,
            _ => Coverage::Domain,
        };
        let mut peers = (1..=self.plan.directors).filter(|peer| *peer != id);
        let gives = |peer: u32| {
            if self.domain(peer) == self.domain(id) { Coverage::Director } else { Coverage::Domain }
        };
        peers.find(|peer| {
            let unusable_us = self.reports.unusable_us.get(&(id, *peer)).copied().unwrap_or(0);
            coverage < expected.min(gives(*peer)) && self.now_us() > unusable_us + DETECTION_US
        })
    }

    fn is_attacked(&self) -> bool {
        self.plan.faults.iter().any(|planned| {
            matches!(planned.fault, Fault::Flood(_) | Fault::StrayFlood(..))
                && (planned.at_us..planned.until_us + AFTER_FLOOD_US).contains(&self.now_us())
        })
    }

    /// Whether there is a flood, and a director defends itself in a way that can affect the handshake with this key.
    pub(super) fn is_in_flood(&self, key: &FlowKey) -> bool {
        let plan = &self.plan;
        let is_burst = plan.steady.is_none()
            && u64::from(plan.connections) * S
                >= BURST_RATE * (plan.heal_us - plan.clients_from_us);
        let defends = |(id, process): (u32, &Process)| {
            process.table.half_open().is_flooded()
                || self.session_at(id, key).is_some_and(|session| session.is_tentative())
                || !process.tables.defending_listeners().is_empty()
                || process.young.may_lack_sessions()
        };
        (is_burst || self.is_attacked()) && self.processes().any(defends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[test]
    fn shortfall_is_justified_only_while_the_peer_is_unusable() {
        let plan = Plan::scheduled(1, 2, 3, 2_000..30_000);
        let mut world = World::new(plan.during(6_000..7_000, Fault::CutLink(1, 2)));
        world.begin();
        for (second, neglected) in [(5, Some(2)), (8, None), (14, Some(2))] {
            world.run_until(second * S, |_| false);
            assert_eq!(world.neglected_peer(1, Coverage::Nothing), neglected, "{second} s");
            assert_eq!(world.neglected_peer(1, Coverage::Domain), None);
        }
        world.plan.second_copy = SecondCopy::NoWait;
        assert_eq!(world.neglected_peer(1, Coverage::Nothing), None);
    }
}
