//! Chooses the directors that store each shard. The control leader calls [`Planner::step`] and commits the result, and
//! each shard's leader then changes its group ([`crate::membership`]).
//!
//! A replica moves only to a director that suits the shard strictly better, so the placement converges.
//!
//! A move therefore needs a leader in the control group and in the shard. A shard whose majority is in one failure
//! domain is reported, but neither fails `holdfast status --check` nor blocks an upgrade.
//!
//! While some shards have no majority, their replicas cannot move. A director keeps its route preference if it reaches
//! the control leader and the leaders of most shards, and otherwise lowers it.
//!
//! While no replica of a shard responds, `holdfast session` and `holdfast explain` report that sessions may be missing.
//! Vanished backends of a discovery source and LIPs that await release are kept, because they may still have sessions.
//! Connection limits and metrics omit a session of that shard if its forwarding director is down too.

mod groups;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub use groups::{ShardProgress, has_majority, progress, stored_shards};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member, MemberState, PlacementCommand};

/// The interval between two steps.
pub const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// A director that has been down for this long counts as *lost*, and its replicas move. A restart takes less time, and
/// therefore moves no replicas.
pub const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// The maximum number of shards whose replicas are being moved at the same time.
const MAX_MOVES: usize = 8;

/// How suitable a director is for storing replicas, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fitness {
    Serving,
    Drained,
    Lost,
}

/// The cost of placing a shard's replica on a director. Its parts are compared in order: the director's fitness, the
/// number of the shard's other replicas in the same failure domain, and the director's number of other replicas.
type Cost = (Fitness, usize, usize);

fn is_serving(member: &Member) -> bool {
    matches!(member.state, MemberState::Joining | MemberState::Active)
}

/// The control leader's state between steps.
#[derive(Default)]
pub struct Planner {
    down_since: BTreeMap<DirectorId, Duration>,
}

impl Planner {
    /// Whether any director has been down for less than `REPLACE_AFTER`. A later step may then move replicas even if
    /// the cluster's state stays the same.
    pub fn is_waiting(&self, now: Duration) -> bool {
        self.down_since.values().any(|since| now < *since + REPLACE_AFTER)
    }

    /// Returns the next change, if one is due.
    pub fn step(
        &mut self,
        now: Duration,
        cluster: &ClusterState,
        progress: &[ShardProgress],
    ) -> Option<PlacementCommand> {
        let since = |m: &Member| (m.id, self.down_since.get(&m.id).copied().unwrap_or(now));
        self.down_since = cluster.members.values().filter(|m| m.down).map(since).collect();
        let lost = self.down_since.iter().filter(|(_, since)| now >= **since + REPLACE_AFTER);
        let lost = lost.map(|(director, _)| *director).collect();
        let replicas = Draft::new(cluster, lost).plan(progress);
        (replicas != cluster.placement.replicas)
            .then_some(PlacementCommand::Assign { expected: cluster.placement.version, replicas })
    }
}

/// A working copy of the placement, which one step modifies.
struct Draft<'c> {
    cluster: &'c ClusterState,
    copies: usize,
    lost: Vec<DirectorId>,
    replicas: Vec<Vec<DirectorId>>,
    /// The number of replicas on each director.
    load: BTreeMap<DirectorId, usize>,
}

/// Adds a replica on `to`, and removes the replica on `from`. `from` is `None` if the shard has too few replicas.
struct Move {
    shard: usize,
    from: Option<DirectorId>,
    to: DirectorId,
    /// By how much the move lowers each part of the cost.
    gain: [isize; 3],
}

impl<'c> Draft<'c> {
    fn new(cluster: &'c ClusterState, lost: Vec<DirectorId>) -> Draft<'c> {
        let directors = |shard| {
            let members = cluster.members.keys().copied();
            members.filter(|director| cluster.is_placed_on(ShardId(shard), *director)).collect()
        };
        let replicas: Vec<Vec<DirectorId>> = (0..cluster.shard_count).map(directors).collect();
        let mut load = BTreeMap::new();
        replicas.iter().flatten().for_each(|director| *load.entry(*director).or_default() += 1);
        Draft { cluster, copies: cluster.spec.session_copies.limit(), lost, replicas, load }
    }

    fn plan(mut self, progress: &[ShardProgress]) -> Vec<Vec<DirectorId>> {
        let shards = 0..self.replicas.len();
        // An empty placement means that every director stores every shard. Do not return it while a replica is still
        // being copied. Queries wait for a replica that already has the shard's data, but only if the placement is not
        // empty.
        let is_copying = self.cluster.is_placed() && progress.contains(&ShardProgress::Moving);
        if self.cluster.members.len() <= self.copies
            && !is_copying
            && shards.clone().all(|shard| self.candidates(shard).next().is_none())
        {
            return Vec::new();
        }
        if self.replicas.iter().any(|replicas| replicas.len() > self.copies) {
            self.shrink();
            return self.replicas;
        }
        let mut settled: Vec<usize> =
            shards.filter(|shard| progress.get(*shard) == Some(&ShardProgress::Settled)).collect();
        for _ in progress.iter().filter(|p| **p == ShardProgress::Moving).count()..MAX_MOVES {
            let moves = settled.iter().filter_map(|shard| self.best_move(*shard));
            let Some(Move { shard, from, to, .. }) = moves.max_by_key(|m| m.gain) else { break };
            settled.retain(|other| *other != shard);
            if let Some(from) = from {
                self.replicas[shard].retain(|director| *director != from);
                self.load.entry(from).and_modify(|load| *load -= 1);
            }
            self.add(shard, to);
        }
        self.replicas
    }

    /// Drops the surplus replicas of all shards in one step. `MAX_MOVES` does not apply, because no data is copied.
    fn shrink(&mut self) {
        self.load.clear();
        for shard in 0..self.replicas.len() {
            let mut old = std::mem::take(&mut self.replicas[shard]);
            while self.replicas[shard].len() < self.copies
                && let Some(best) = self.best(shard, old.iter().copied(), None)
            {
                old.retain(|director| *director != best);
                self.add(shard, best);
            }
        }
    }

    fn add(&mut self, shard: usize, director: DirectorId) {
        self.replicas[shard].push(director);
        self.replicas[shard].sort_unstable();
        *self.load.entry(director).or_default() += 1;
    }

    fn is_down(&self, director: DirectorId) -> bool {
        self.cluster.members[&director].down
    }

    /// The directors that could receive a replica of this shard.
    fn candidates(&self, shard: usize) -> impl Iterator<Item = DirectorId> {
        let live = self.cluster.members.values().filter(|m| !m.down).map(|m| m.id);
        live.filter(move |director| !self.replicas[shard].contains(director))
    }

    /// The cost of placing a replica of `shard` on `director`, assuming that the replica on `from` is removed.
    fn cost(&self, shard: usize, director: DirectorId, from: Option<DirectorId>) -> Cost {
        let fitness = match is_serving(&self.cluster.members[&director]) {
            _ if self.lost.contains(&director) => Fitness::Lost,
            true => Fitness::Serving,
            false => Fitness::Drained,
        };
        let domain = |director: &DirectorId| self.cluster.placement.domains.get(director);
        let others = self.replicas[shard].iter().filter(|other| Some(**other) != from);
        let neighbours =
            domain(&director).map_or(0, |own| others.filter(|d| domain(d) == Some(own)).count());
        let load = self.load.get(&director).copied().unwrap_or_default();
        (fitness, neighbours, load - usize::from(Some(director) == from))
    }

    fn best(
        &self,
        shard: usize,
        directors: impl Iterator<Item = DirectorId>,
        from: Option<DirectorId>,
    ) -> Option<DirectorId> {
        // Break ties with a hash, so that shards get different sets of directors. Otherwise a fixed set of directors
        // could all store the same shards. If one of them failed, the others could not take over its replicas, because
        // they would already have those shards.
        let hash = |d: &DirectorId| crate::raft::mix(shard as u64, d.0.into());
        directors.min_by_key(|d| (self.is_down(*d), self.cost(shard, *d, from), hash(d)))
    }

    fn best_move(&self, shard: usize) -> Option<Move> {
        let replicas = &self.replicas[shard];
        let target = |from| self.best(shard, self.candidates(shard), from);
        if replicas.len() < self.copies {
            let gain = [isize::MAX, -(replicas.len() as isize), 0];
            return Some(Move { shard, from: None, to: target(None)?, gain });
        }
        // While one of the shard's directors is down, a replica may move only if its director is lost (down for
        // `REPLACE_AFTER`).
        let is_whole = !replicas.iter().any(|director| self.is_down(*director));
        let movable = replicas.iter().filter(|director| is_whole || self.lost.contains(director));
        let moves = movable.filter_map(|director| {
            let from = Some(*director);
            // Move a replica to a drained director only if the replica's current director is lost.
            let is_lost = self.lost.contains(director);
            let to = target(from).filter(|to| is_lost || is_serving(&self.cluster.members[to]))?;
            let [old, new] = [*director, to].map(|director| {
                let (fitness, neighbours, load) = self.cost(shard, director, from);
                [fitness as isize, neighbours as isize, load as isize]
            });
            let gain = std::array::from_fn(|part| old[part] - new[part]);
            (new < old).then_some(Move { shard, from, to, gain })
        });
        moves.max_by_key(|m| m.gain)
    }
}

/// The number of shards that are still placed on the drained `director`, although a serving director could take them.
pub fn must_move(cluster: &ClusterState, director: DirectorId) -> usize {
    let has_successor = |replicas: &[DirectorId]| {
        cluster.members.values().any(|m| !m.down && is_serving(m) && !replicas.contains(&m.id))
    };
    let lists = (0..cluster.shard_count).filter_map(|shard| cluster.replicas(ShardId(shard)));
    lists.filter(|replicas| replicas.contains(&director) && has_successor(replicas)).count()
}

/// The director that should lead a placed shard. Leaders are assigned in shard order: among the serving directors that
/// store a shard, the director with the fewest assignments so far is chosen.
pub fn preferred_leader(cluster: &ClusterState, shard: ShardId) -> Option<&Member> {
    let (mut led, mut leader) = (BTreeMap::<DirectorId, usize>::new(), None);
    for earlier in 0..=shard.0 {
        let replicas = cluster.replicas(ShardId(earlier))?.iter();
        let members = replicas.filter_map(|director| cluster.members.get(director));
        leader =
            members.filter(|m| !m.down && is_serving(m)).min_by_key(|m| led.get(&m.id).copied());
        if let Some(leader) = leader {
            *led.entry(leader.id).or_default() += 1;
        }
    }
    leader
}
