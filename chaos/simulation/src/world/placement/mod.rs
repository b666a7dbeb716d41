//! Tracks which directors store each shard, and injects faults into directors that are chosen by this placement.
//!
//! A director *stores* a shard if it has all of the shard's sessions. Any other director is *outside* the shard.

mod convergence;
mod copies;
mod outages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::SessionCopies;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::Incarnation;
use holdfast_state_store::witness::bucket_of;

use super::coverage::CoveragePoint;
use super::trace::FlowId;
use super::trace_event::TraceEvent;
use super::{Event, World};
use crate::director::process::Process;
use crate::plan::placement::Failure;
use crate::plan::{Fault, PlannedFault};
use crate::rng::Rng;

/// The history of the placement. All times are in microseconds.
pub(super) struct Shards {
    rng: Rng,
    /// The cluster state with the latest membership epoch that any director has applied.
    cluster: Arc<ClusterState>,
    /// The failures to inject during the next move of a replica, each with the time at which it ends.
    pub(super) pending_failures: Vec<(Failure, u64)>,
    /// The start of the current period in which no replica has needed to move.
    at_rest_since_us: Option<u64>,
    /// For each shard, the last time that the shard lost its majority because a process died.
    majority_lost_us: BTreeMap<ShardId, u64>,
    /// The directors that have received a packet of each client socket.
    receivers: BTreeSet<(FlowId, u32)>,
    /// The witnesses that have proposed each orphan.
    proposers: BTreeSet<(Incarnation, u32)>,
    /// The session copies that currently violate the `Copies` invariant, each with the time at which its grace period
    /// ends.
    wrong_copies: BTreeMap<copies::WrongCopy, u64>,
}

impl Shards {
    pub(super) fn new(seed: u64, cluster: &ClusterState) -> Shards {
        Shards {
            rng: Rng::new(seed, "failures of replicas"),
            cluster: Arc::new(cluster.clone()),
            pending_failures: Vec::new(),
            at_rest_since_us: None,
            majority_lost_us: BTreeMap::new(),
            receivers: BTreeSet::new(),
            proposers: BTreeSet::new(),
            wrong_copies: BTreeMap::new(),
        }
    }

    fn all(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.cluster.shard_count).map(ShardId)
    }

    /// The shard of a packet with this key, in either direction.
    fn of(&self, key: &FlowKey) -> ShardId {
        self.cluster.shards.shard(bucket_of(&self.cluster, key))
    }
}

/// The directors on which a shard is placed.
fn replicas(cluster: &ClusterState, shard: ShardId) -> BTreeSet<u32> {
    let members = cluster.members.keys();
    members.filter(|id| cluster.is_placed_on(shard, **id)).map(|id| id.0).collect()
}

impl World {
    /// All processes, including frozen ones, each with its director.
    pub(super) fn processes(&self) -> impl Iterator<Item = (u32, &Process)> {
        self.directors.iter().filter_map(|d| Some((d.id, d.process.as_deref()?)))
    }

    /// Whether `key` belongs to a shard that `process` does not store.
    pub(super) fn is_outside(&self, process: &Process, key: &FlowKey) -> bool {
        self.plan.placement.is_some()
            && !process.store.shards_stored().contains(self.shards.of(key))
    }

    /// Changes `session-copies`.
    pub(super) fn set_copies(&mut self, copies: SessionCopies) {
        if let Some(placement) = &mut self.plan.placement {
            placement.copies = copies;
            self.configure();
        }
    }

    /// Records which replicas have moved, after director `id` has applied a new cluster state.
    pub(super) fn note_placement(&mut self, id: u32) {
        let Some(new) = self.process(id).map(|process| process.cluster().clone()) else { return };
        let version = |c: &ClusterState| (c.membership_epoch, c.revision, c.format);
        if self.plan.placement.is_none() || version(&new) <= version(&self.shards.cluster) {
            return;
        }
        let old = std::mem::replace(&mut self.shards.cluster, new.clone());
        for shard in self.shards.all() {
            let (before, after) = (replicas(&old, shard), replicas(&new, shard));
            if before == after {
                continue;
            }
            self.shards.at_rest_since_us = None;
            self.record_event(None, TraceEvent::Placed(shard.0, after.iter().copied().collect()));
            let is_down = |id: &u32| new.members[&DirectorId(*id)].down;
            let point = match after.len().cmp(&before.len()) {
                std::cmp::Ordering::Less => CoveragePoint::CopiesLowered,
                std::cmp::Ordering::Greater => CoveragePoint::CopiesRaised,
                _ if before.difference(&after).any(is_down) => CoveragePoint::DownReplicaReplaced,
                _ => CoveragePoint::ReplicaMoved,
            };
            self.coverage.reach(point, 1);
            self.fail_in_move(id, shard, (&before, &after));
        }
    }

    /// Injects a pending failure into a director while a shard's replicas are being moved. The shard's leader and the
    /// directors that gain or lose the shard are the most likely victims.
    fn fail_in_move(
        &mut self,
        observer: u32,
        shard: ShardId,
        (before, after): (&BTreeSet<u32>, &BTreeSet<u32>),
    ) {
        let now_us = self.now_us();
        self.shards.pending_failures.retain(|(_, until_us)| now_us < *until_us);
        let Some((failure, until_us)) = self.shards.pending_failures.pop() else { return };
        let leader = self.process(observer).and_then(|process| process.store.leader_of(shard));
        let rng = &mut self.shards.rng;
        let candidates: Vec<u32> = match rng.below(3) {
            0 => vec![leader.map_or(observer, |leader| leader.0)],
            1 => before.symmetric_difference(after).copied().collect(),
            _ => before.union(after).copied().chain([observer]).collect(),
        };
        let at_us = now_us + rng.below(800_000);
        if let Some(victim) = rng.pick(&candidates).filter(|_| at_us < until_us) {
            self.coverage.reach(CoveragePoint::FailureInMove, 1);
            self.inject(at_us, until_us, failure.of(vec![*victim]));
        }
    }

    /// Makes `count` replicas of the first shard fail at the same time.
    pub(super) fn fail_replicas(&mut self, count: usize, failure: Failure, until_us: u64) {
        let victims = replicas(&self.shards.cluster, ShardId(0)).into_iter().take(count);
        self.inject(self.now_us(), until_us, failure.of(victims.collect()));
    }

    fn inject(&mut self, at_us: u64, until_us: u64, faults: Vec<Fault>) {
        for fault in faults {
            self.queue.at(at_us, Event::Fault(self.plan.faults.len()));
            self.plan.faults.push(PlannedFault { at_us, until_us, fault });
        }
    }
}
