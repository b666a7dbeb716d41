//! Decides which witnesses the new sessions wait for, and when they stop waiting. No decision depends on Raft's progress.
//!
//! A director cannot distinguish its own isolation from the failure of all others. When it loses the majority of the
//! voters, it therefore offers its traffic to them, pauses while the routes converge, and then serves what still arrives.

mod peer;
mod probation;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::format::Format;
use holdfast_schema::protection::{Coverage, Mode, Plan, Protection, SecondCopy, Shortfall};
use holdfast_schema::witness::WitnessTable;

use self::peer::{Peer, RETRY_US};
use self::probation::Probation;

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
}

/// One director's decisions. Times are microseconds of any monotonic clock.
pub struct Protector {
    me: DirectorId,
    surroundings: Surroundings,
    is_enabled: bool,
    /// The other directors and the tie-breaker.
    peers: BTreeMap<DirectorId, Peer>,
    /// The other directors, each with the coverage that a copy there gives.
    directors: BTreeMap<DirectorId, Coverage>,
    down: BTreeSet<DirectorId>,
    /// For each bucket, the directors in the order of their preference as witnesses.
    rankings: Vec<Vec<DirectorId>>,
    /// Each coverage has its own probation, so that a flapping domain cannot keep a healthy neighbour from being used.
    covers_director: Probation,
    covers_domain: Probation,
    has_majority: Probation,
    /// When the majority was lost. A director that has never had it is left to the rules for a start.
    isolated_since_us: Option<u64>,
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
            is_enabled: false,
            peers: BTreeMap::new(),
            directors: BTreeMap::new(),
            down: BTreeSet::new(),
            rankings: Vec::new(),
            covers_director: Probation::default(),
            covers_domain: Probation::default(),
            has_majority: Probation::default(),
            isolated_since_us: None,
            planned: None,
            plan: Plan::OFF,
            shortfall: Some(Shortfall::OldFormat),
        }
    }

    /// Applies the last committed membership, placement and format.
    pub fn set_membership(&mut self, cluster: &ClusterState) {
        self.is_enabled = cluster.format >= Format::ELEVENTH;
        let (me, mut known) = (self.me, std::mem::take(&mut self.peers));
        let peers = cluster.control_members().filter(|m| m.id != me && self.is_enabled);
        self.peers = peers.map(|m| (m.id, known.remove(&m.id).unwrap_or_default())).collect();
        let domains = &cluster.placement.domains;
        let coverage = |id| match domains.get(id).is_some_and(|name| domains.get(&me) == Some(name))
        {
            true => Coverage::Director,
            false => Coverage::Domain,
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

    /// Handles a peer that has refused a commit, or has left one unanswered.
    pub fn on_refusal(&mut self, now_us: u64, from: DirectorId) {
        self.peers.entry(from).and_modify(|peer| peer.on_refusal(now_us));
    }

    /// Handles a peer's orderly stop. That causes no pause, so the peer needs no probation when it returns.
    pub fn on_stop(&mut self, now_us: u64, from: DirectorId) {
        let held = [self.covers_director.holds, self.covers_domain.holds];
        self.on_refusal(now_us, from);
        self.decide(now_us);
        let probations = [&mut self.covers_director, &mut self.covers_domain];
        for (probation, held) in probations.into_iter().zip(held) {
            if held && !probation.holds {
                probation.waive();
            }
        }
    }

    fn coverage(&self) -> Coverage {
        match (self.covers_director.holds, self.covers_domain.holds) {
            (false, _) => Coverage::Nothing,
            (true, false) => Coverage::Director,
            (true, true) => Coverage::Domain,
        }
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
            SecondCopy::Auto => false,
            SecondCopy::OtherDomain => !usable(coverage).any(|(_, peer)| peer.is_near),
            SecondCopy::Nearest => !usable(Coverage::Director).any(|(_, peer)| peer.is_near),
        };
        let chosen = usable(coverage).filter(|(_, peer)| peer.is_near || at_any_distance);
        let mut chosen: Vec<DirectorId> = chosen.map(|(id, _)| id).collect();
        // Other domains are on probation while only the director is covered, so their next failure must cause no pause.
        let matches = |id: &DirectorId| self.directors.get(id) == Some(&coverage);
        if chosen.iter().any(matches) {
            chosen.retain(matches);
        }
        chosen
    }

    /// Updates the state after ticks, replies and refusals, and returns the plan.
    pub fn decide(&mut self, now_us: u64) -> &Plan {
        if !self.is_enabled {
            return &self.plan;
        }
        let mut levels = [Coverage::Domain, Coverage::Director].into_iter();
        let possible = levels.find(|level| !self.witnesses(now_us, *level).is_empty());
        let possible = possible.unwrap_or(Coverage::Nothing);
        self.observe_majority(now_us, possible < self.coverage());
        self.covers_director.observe(now_us, possible >= Coverage::Director);
        self.covers_domain.observe(now_us, possible >= Coverage::Domain);
        if self.covers_director.restore(now_us) {
            self.covers_domain.restore(now_us);
        }
        self.shortfall = self.shortfall(now_us, possible);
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
        let had_majority = self.has_majority.holds;
        if !voters.is_empty() {
            self.has_majority.observe(now_us, 2 * reached.count() > voters.len());
            self.has_majority.restore(now_us);
        }
        if had_majority != self.has_majority.holds {
            self.isolated_since_us = had_majority.then_some(now_us);
        }
    }

    fn shortfall(&self, now_us: u64, possible: Coverage) -> Option<Shortfall> {
        let (better, probation) = match self.coverage() {
            Coverage::Domain => return None,
            Coverage::Director => (Coverage::Domain, &self.covers_domain),
            Coverage::Nothing => (Coverage::Director, &self.covers_director),
        };
        // Distant directors must not hide the failure of a near one.
        let has_near = self
            .peers
            .iter()
            .any(|(id, peer)| peer.is_near && self.directors.get(id) >= Some(&better));
        let mut suitable =
            self.suitable(better).map(|(_, peer)| peer).filter(|peer| peer.is_near || !has_near);
        Some(match () {
            () if self.directors.is_empty() => Shortfall::SoleDirector,
            () if self.directors.values().all(|gives| *gives < better) => Shortfall::SoleDomain,
            // A full witness has room again for a moment whenever a copy ends.
            () if possible >= better
                && self.shortfall == Some(Shortfall::Refused)
                && !probation.is_steady(now_us) =>
            {
                Shortfall::Refused
            }
            () if possible >= better => Shortfall::Recovering,
            () if !suitable.clone().any(Peer::responds) => Shortfall::Silent,
            () if !suitable.any(|peer| peer.is_usable(now_us)) => Shortfall::Refused,
            () if self.surroundings.second_copy == SecondCopy::NoWait => Shortfall::NoWait,
            () => Shortfall::Distance,
        })
    }

    fn update_plan(&mut self, now_us: u64) {
        let Surroundings { second_copy, convergence_ms, .. } = self.surroundings;
        let moved_us = self.isolated_since_us.map(|since| since + convergence_ms * 1_000);
        let moved_us = moved_us.filter(|_| convergence_ms > 0 && second_copy != SecondCopy::NoWait);
        let (mode, witnesses) = match self.coverage() {
            _ if moved_us.is_some_and(|at| now_us < at) && !self.has_majority.is_possible() => {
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
        let is_isolated = self.isolated_since_us.is_some();
        Protection { coverage: self.coverage(), shortfall: self.shortfall, is_isolated }
    }
}
