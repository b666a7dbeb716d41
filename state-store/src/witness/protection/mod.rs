//! Decides which witnesses the new sessions wait for, and when they stop waiting. No decision depends on Raft's progress.
//!
//! A director cannot distinguish its own isolation from the failure of all others. When it loses the majority of the
//! voters, it therefore offers its traffic to them, pauses while the routes converge, and then serves what still arrives.
//!
//! A session goes to two witnesses if possible, and the faster one decides, so one dead witness causes no pause. New
//! sessions wait for a peer as soon as it is available again, even while the isolation lasts. On a LAN, the wait for
//! silent peers is shorter if their heartbeats have ceased too, and the pause is skipped if no other director could
//! take the addresses. Flows that end with their reply do not wait. With `second-copy = "nearest"`, a director without
//! a near peer waits for a distant one, so a site with only one director stays protected.

mod majority;
mod peer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::protection::{Coverage, Mode, Plan, Protection, SecondCopy, Shortfall};
use holdfast_schema::witness::WitnessTable;

use self::majority::Majority;
use self::peer::{Peer, RETRY_US};

/// The least time after which a commit is repeated, in milliseconds.
const MIN_REPEAT_MS: u64 = 4;

/// How long the UDP flows of a silent peer are expected to arrive, in microseconds.
const MOVING_FLOWS_US: u64 = 10_000_000;

/// The facts that the daemon supplies.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Surroundings {
    /// The node file's setting.
    pub second_copy: SecondCopy,
    /// The voters of the control group, as far as this director knows.
    pub voters: Vec<DirectorId>,
    /// The time that traffic needs to move to another director, in milliseconds. It is 0 if traffic cannot move.
    pub convergence_ms: u64,
    /// The directors whose heartbeats on the LAN have ceased. One unanswered probe then shows their failure.
    pub suspects: Vec<DirectorId>,
    /// The directors that have not confirmed their copies of all sessions since the last change of the membership.
    pub unconfirmed: Vec<DirectorId>,
}

/// One director's decisions. Times are microseconds of any monotonic clock.
pub struct Protector {
    me: DirectorId,
    surroundings: Surroundings,
    /// The other directors and the tie-breaker.
    peers: BTreeMap<DirectorId, Peer>,
    /// The other directors, each with the coverage that a copy there gives.
    directors: BTreeMap<DirectorId, Coverage>,
    down: BTreeSet<DirectorId>,
    /// For each bucket, the directors in the order of their preference as witnesses.
    rankings: Vec<Vec<DirectorId>>,
    coverage: Coverage,
    majority: Majority,
    /// The witnesses from which the plan was made.
    planned: Option<Vec<DirectorId>>,
    plan: Plan,
    shortfall: Option<Shortfall>,
}

impl Protector {
    /// Creates the state of a director that has just started.
    pub fn new(me: DirectorId) -> Protector {
        Protector {
            me,
            surroundings: Surroundings::default(),
            peers: BTreeMap::new(),
            directors: BTreeMap::new(),
            down: BTreeSet::new(),
            rankings: Vec::new(),
            coverage: Coverage::Nothing,
            majority: Majority::default(),
            planned: None,
            plan: Plan::OFF,
            shortfall: Some(Shortfall::OldFormat),
        }
    }

    /// Applies the last committed membership and placement.
    pub fn set_membership(&mut self, cluster: &ClusterState) {
        let (me, mut known) = (self.me, std::mem::take(&mut self.peers));
        let peers = cluster.control_members().filter(|m| m.id != me);
        self.peers = peers.map(|m| (m.id, known.remove(&m.id).unwrap_or_default())).collect();
        for member in cluster.members.values() {
            let Some(peer) = self.peers.get_mut(&member.id) else { continue };
            peer.has_copies &= !member.down && peer.incarnation == member.incarnation;
            peer.incarnation = member.incarnation;
        }
        let domains = &cluster.placement.domains;
        let coverage = |id| {
            if domains.get(id).is_some_and(|name| domains.get(&me) == Some(name)) {
                Coverage::Director
            } else {
                Coverage::Domain
            }
        };
        let others = cluster.members.keys().filter(|id| **id != me);
        self.directors = others.map(|id| (*id, coverage(id))).collect();
        self.down = cluster.members.values().filter(|m| m.down).map(|m| m.id).collect();
        self.rankings = Bucket::all().map(|b| WitnessTable::preferences(cluster, b)).collect();
        self.planned = None;
    }

    /// Returns the peers to probe. Call this at least every 100 ms, and by [`Protector::tick_in_us`].
    pub fn tick(&mut self, now_us: u64, surroundings: &Surroundings) -> Vec<DirectorId> {
        self.surroundings.clone_from(surroundings);
        for (id, peer) in &mut self.peers {
            peer.is_suspect = surroundings.suspects.contains(id);
            peer.has_copies |= peer.responds() && !surroundings.unconfirmed.contains(id);
        }
        self.peers.iter_mut().filter_map(|(id, peer)| peer.tick(now_us).then_some(*id)).collect()
    }

    /// The time until the next tick, if it is due before the regular one.
    pub fn tick_in_us(&self) -> Option<u64> {
        (self.plan.mode == Mode::Pause || self.peers.values().any(Peer::is_retrying))
            .then_some(RETRY_US)
    }

    /// Handles the reply to a probe.
    pub fn on_reply(&mut self, now_us: u64, from: DirectorId, sent_us: u64, accepts: bool) {
        self.peers.entry(from).and_modify(|peer| peer.on_reply(now_us, sent_us, accepts));
    }

    /// Handles a peer that is stopping, has refused a commit, or has left one unanswered.
    pub fn on_refusal(&mut self, now_us: u64, from: DirectorId) {
        self.peers.entry(from).and_modify(|peer| peer.on_refusal(now_us));
    }

    /// The directors whose copies would give at least this coverage.
    fn suitable(&self, coverage: Coverage) -> impl Iterator<Item = (DirectorId, &Peer)> + Clone {
        let suits = move |id| self.directors.get(id) >= Some(&coverage) && !self.down.contains(id);
        self.peers.iter().filter(move |(id, _)| suits(*id)).map(|(id, peer)| (*id, peer))
    }

    /// Those of them that a new session may wait for.
    fn witnesses(&self, now_us: u64, coverage: Coverage) -> Vec<DirectorId> {
        let usable = |coverage| self.suitable(coverage).filter(|(_, peer)| peer.is_usable(now_us));
        let at_any_distance = match self.surroundings.second_copy {
            SecondCopy::NoWait => return Vec::new(),
            SecondCopy::Auto | SecondCopy::OtherDomain => {
                !usable(coverage).any(|(_, peer)| peer.is_near)
            }
            SecondCopy::Nearest => !usable(Coverage::Director).any(|(_, peer)| peer.is_near),
        };
        let chosen = usable(coverage).filter(|(_, peer)| peer.is_near || at_any_distance);
        chosen.map(|(id, _)| id).collect()
    }

    /// Updates the state after ticks, replies and refusals, and returns the plan.
    pub fn decide(&mut self, now_us: u64) -> &Plan {
        if self.rankings.is_empty() {
            return &self.plan;
        }
        let mut levels = [Coverage::Domain, Coverage::Director].into_iter();
        let coverage = levels.find(|level| !self.witnesses(now_us, *level).is_empty());
        let coverage = coverage.unwrap_or(Coverage::Nothing);
        self.observe_majority(now_us, coverage < self.coverage);
        self.coverage = coverage;
        self.shortfall = self.shortfall(now_us);
        self.update_plan(now_us);
        &self.plan
    }

    fn observe_majority(&mut self, now_us: u64, loses_coverage: bool) {
        // Peers that were cut off together are found silent at slightly different times. The later ones must not let
        // this director serve unprotected sessions meanwhile.
        let is_strict = loses_coverage || self.plan.mode == Mode::Pause;
        let counts =
            |peer: &Peer| if is_strict { peer.is_current(now_us) } else { peer.responds() };
        let voters = &self.surroundings.voters;
        let reached =
            voters.iter().filter(|id| **id == self.me || self.peers.get(id).is_some_and(counts));
        if !voters.is_empty() {
            self.majority.observe(now_us, 2 * reached.count() > voters.len());
        }
    }

    fn shortfall(&self, now_us: u64) -> Option<Shortfall> {
        let peers = |coverage| self.suitable(coverage).map(|(_, peer)| peer);
        let better = match self.coverage {
            Coverage::Nothing => Coverage::Director,
            Coverage::Director | Coverage::Domain => Coverage::Domain,
        };
        let has_witness = self.coverage > Coverage::Nothing;
        let mut witnesses = peers(self.coverage).filter(|peer| peer.is_usable(now_us));
        Some(match () {
            () if self.directors.is_empty() => Shortfall::SoleDirector,
            () if has_witness && witnesses.all(|peer| peer.has_just_refused(now_us)) => {
                Shortfall::Refused
            }
            () if has_witness && !peers(self.coverage).any(|peer| peer.has_copies) => {
                Shortfall::Copying
            }
            () if self.coverage == Coverage::Domain => return None,
            () if self.directors.values().all(|gives| *gives < better) => Shortfall::SoleDomain,
            () if !peers(better).any(Peer::responds) => Shortfall::Silent,
            () if !peers(better).any(|peer| peer.is_usable(now_us)) => Shortfall::Refused,
            () => Shortfall::NoWait,
        })
    }

    fn update_plan(&mut self, now_us: u64) {
        let Surroundings { second_copy, convergence_ms, .. } = self.surroundings;
        let moved_us = self.majority.isolated_since_us.map(|since| since + convergence_ms * 1_000);
        let moved_us = moved_us.filter(|_| convergence_ms > 0 && second_copy != SecondCopy::NoWait);
        let (mode, witnesses) = match self.coverage {
            _ if moved_us.is_some_and(|at| now_us < at) && !self.majority.is_reached() => {
                (Mode::Pause, Vec::new())
            }
            Coverage::Nothing => (Mode::Forward, Vec::new()),
            coverage => (Mode::Commit, self.witnesses(now_us, coverage)),
        };
        let round_trips = witnesses.iter().filter_map(|id| self.peers.get(id)?.round_trip_us);
        let repeat_ms = (round_trips.min().unwrap_or(0) * 3 / 2).div_ceil(1_000);
        let mut silences =
            self.directors.keys().filter_map(|id| self.peers.get(id)?.silent_since_us);
        let plan = &mut self.plan;
        (plan.mode, plan.may_have_moved) = (mode, moved_us.is_some());
        plan.repeat_ms = repeat_ms.max(MIN_REPEAT_MS).next_multiple_of(MIN_REPEAT_MS);
        plan.expects_flows = silences.any(|since| now_us < since + MOVING_FLOWS_US);
        if self.planned.as_ref() != Some(&witnesses) {
            for (chosen, ranking) in plan.witnesses.iter_mut().zip(&self.rankings) {
                let mut best = ranking.iter().copied().filter(|id| witnesses.contains(id));
                *chosen = std::array::from_fn(|_| best.next());
            }
            self.planned = Some(witnesses);
        }
    }

    /// The protection that the last plan gives.
    pub fn protection(&self) -> Protection {
        let is_isolated = self.majority.isolated_since_us.is_some();
        Protection { coverage: self.coverage, shortfall: self.shortfall, is_isolated }
    }
}
