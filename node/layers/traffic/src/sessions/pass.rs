//! Implements one step of the *sweep*, which covers the whole session table in repeated passes. A step proposes changes
//! to the store, and queues the changes that the store has no room for. This module does no I/O, so the daemon and the
//! simulation run the same steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_director::session::{Probe, SessionTable, SweepPolicy, Sweeper};
use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::absence;
use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState, PlannedKind};
use holdfast_schema::format::Format;
use holdfast_schema::session::SessionChange;
use holdfast_state_store::PeerStatus;

/// The minimum number of slots that one step covers during a flush. This minimum speeds up each pass, so
/// that new sessions do not have to wait for the rest of a slow pass before they are replicated.
const FLUSH_BUDGET: usize = 65_536;

/// The minimum number of slots that one step covers, regardless of the number of pending changes.
const MIN_BUDGET: usize = 64;

/// The number of changes that the store accepts or refuses as one batch.
const CHANGES_PER_BATCH: usize = 512;

/// A shard's pending changes are dropped once the store has accepted none of them for this many milliseconds.
const PENDING_TIMEOUT_MS: u64 = 1_000;

/// The minimum interval between full resyncs, in milliseconds. A full resync reloads all sessions from the store. It is
/// needed when so many sessions did not fit into the table that they could not all be noted for individual reloading.
const RESYNC_INTERVAL_MS: u64 = 10_000;

/// Whether the planned changes require director `me` to *flush*, that is, to replicate all its sessions at once.
pub fn must_flush(cluster: &ClusterState, me: DirectorId) -> bool {
    cluster.planned.iter().any(|change| change.director == me && change.kind == PlannedKind::Drain)
}

/// The inputs of one step.
pub struct StepInputs<'a> {
    /// The current time.
    pub now_ms: u64,
    /// Time since the previous step.
    pub interval_ms: u64,
    /// The cluster state as applied locally.
    pub cluster: &'a Arc<ClusterState>,
    /// The current forwarding tables.
    pub tables: &'a ForwardingTables,
    /// Whether a planned change may still move traffic.
    pub is_change_under_way: bool,
    /// Whether the daemon is stopping.
    pub is_stopping: bool,
    /// The shards that have a quorum.
    pub quorum: ShardSet,
    /// The shards whose Raft leader is this director.
    pub leads: &'a [ShardId],
    /// Returns the other members, as the transport sees them.
    pub peers: &'a dyn Fn() -> Vec<PeerStatus>,
}

/// The actions that a step requests from its caller.
#[derive(Debug, Default)]
pub struct StepActions {
    /// The sessions whose client and backend must be probed to find out whether the connection still exists.
    pub probes: Vec<Probe>,
    /// Whether all sessions must be reloaded from the store.
    pub resync: bool,
}

/// The state of one director's sweep.
pub struct Pass {
    sweeper: Sweeper,
    departed: Departed,
    pending: PendingChanges,
    behind: bool,
    last_resync_ms: u64,
    started_ms: Option<u64>,
}

impl Pass {
    /// Starts a sweep at the beginning of the table.
    pub fn new(table: &Arc<SessionTable>) -> Pass {
        Pass {
            sweeper: Sweeper::new(table),
            departed: Departed::default(),
            pending: PendingChanges::default(),
            behind: false,
            last_resync_ms: 0,
            started_ms: None,
        }
    }

    /// Whether changes are pending because the store had no room for them.
    pub fn behind(&self) -> bool {
        self.behind
    }

    /// Whether steps are needed even if the table is empty.
    pub fn has_work(&self) -> bool {
        self.behind || self.sweeper.has_closes()
    }

    /// Runs one step. `propose` submits changes for a shard and returns false if there is no room for them.
    pub fn step(
        &mut self,
        table: &Arc<SessionTable>,
        inputs: &StepInputs<'_>,
        mut propose: impl FnMut(ShardId, &[SessionChange]) -> bool,
    ) -> StepActions {
        let StepInputs { now_ms, cluster, is_change_under_way, .. } = *inputs;
        let flush = inputs.is_stopping || is_change_under_way && must_flush(cluster, table.me());
        table.shards().set_with_quorum(inputs.quorum);
        let full = self.pending.propose(now_ms, &mut propose);
        // While all shards have leaders, the cluster declares a silent member down, from the views of all members.
        let has_leaders =
            (0..cluster.shard_count).all(|shard| inputs.quorum.contains(ShardId(shard)));
        let peers = if has_leaders { Vec::new() } else { (inputs.peers)() };
        let up_ms = now_ms - *self.started_ms.get_or_insert(now_ms);
        let departed = self.departed.get(cluster, absence::missing(&peers, up_ms).collect());
        let policy = SweepPolicy {
            flush,
            is_change_under_way,
            quorum: inputs.quorum,
            full,
            departed,
            led_shards: inputs.leads,
            is_any_down: cluster.members.values().any(|member| member.down),
            probes_both_ends: cluster.format < Format::TWELFTH,
        };
        let usual = Sweeper::budget(table, inputs.interval_ms);
        // Cover more slots per step during a flush, but not during a flood. A flood fills the table with half-open
        // sessions, and visiting them all in every step would take too much CPU time.
        let budget =
            if flush && !table.half_open().is_flooded() { usual.max(FLUSH_BUDGET) } else { usual };
        // The budget is the number of slots to cover. Subtract the pending changes from it, so that pending and new
        // changes together stay near one step's budget. `MIN_BUDGET` ensures that the sweep still makes progress.
        let budget = budget.saturating_sub(self.pending.count()).max(MIN_BUDGET);
        let mut out = Vec::new();
        let progress = self.sweeper.step(table, inputs.tables, now_ms, &policy, budget, &mut out);
        self.pending.add(out);
        self.behind = self.pending.propose(now_ms, &mut propose) != ShardSet::NONE;
        let resync = progress.pass_complete
            && now_ms >= self.last_resync_ms + RESYNC_INTERVAL_MS
            && (self.sweeper.take_resync() || table.remote().needs_resync());
        if resync {
            self.last_resync_ms = now_ms;
        }
        StepActions { probes: self.sweeper.take_probes().collect(), resync }
    }
}

/// Caches the list of directors that are not serving. Other directors may take over the sessions of these directors
/// immediately. The list is recomputed when its inputs change. While the local director drains, it is itself
/// in the list and takes over no sessions.
#[derive(Default)]
pub struct Departed {
    computed_for: Option<Arc<ClusterState>>,
    missing: Vec<DirectorId>,
    list: Vec<DirectorId>,
}

impl Departed {
    /// Returns the IDs of all present and former directors that are not serving, or are `missing`.
    pub fn get(&mut self, cluster: &Arc<ClusterState>, missing: Vec<DirectorId>) -> &[DirectorId] {
        if missing != self.missing
            || !self.computed_for.as_ref().is_some_and(|c| Arc::ptr_eq(c, cluster))
        {
            let serves = |id: &DirectorId| {
                cluster.members.get(id).is_some_and(|m| {
                    !m.down && matches!(m.state, MemberState::Active | MemberState::Joining)
                })
            };
            // IDs start at 1. The list is ascending because the sweep uses binary search on it.
            let all = (1..cluster.next.director).map(DirectorId);
            self.list = all.filter(|id| !serves(id) || missing.contains(id)).collect();
            self.missing = missing;
            self.computed_for = Some(cluster.clone());
        }
        &self.list
    }
}

/// The changes that the store had no room for. One step can find more changes than a shard's queue holds. The sweep has
/// already marked the affected sessions as proposed, so these changes must be proposed before the sweep collects more
/// changes for the same shard.
#[derive(Default)]
pub struct PendingChanges(BTreeMap<ShardId, ShardQueue>);

/// The pending changes of one shard.
#[derive(Default)]
struct ShardQueue {
    changes: Vec<SessionChange>,
    /// The time since which the store has accepted none of these changes.
    since_ms: Option<u64>,
}

impl PendingChanges {
    /// Queues the changes that a sweep step has found.
    pub fn add(&mut self, changes: Vec<(ShardId, SessionChange)>) {
        for (shard, change) in changes {
            self.0.entry(shard).or_default().changes.push(change);
        }
    }

    /// The number of pending changes.
    pub fn count(&self) -> usize {
        self.0.values().map(|queue| queue.changes.len()).sum()
    }

    /// Proposes as many changes as fit, and returns the shards that still have pending changes. Changes that have
    /// waited too long are stale and are dropped; a later pass proposes them again.
    pub fn propose(
        &mut self,
        now_ms: u64,
        mut push: impl FnMut(ShardId, &[SessionChange]) -> bool,
    ) -> ShardSet {
        self.0.retain(|shard, ShardQueue { changes, since_ms }| {
            let full = changes.chunks(CHANGES_PER_BATCH).position(|chunk| !push(*shard, chunk));
            let proposed = full.map_or(changes.len(), |chunks| chunks * CHANGES_PER_BATCH);
            changes.drain(..proposed);
            if proposed > 0 {
                *since_ms = None;
            }
            !changes.is_empty() && now_ms < *since_ms.get_or_insert(now_ms) + PENDING_TIMEOUT_MS
        });
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_node_fixture::member;
    use holdfast_schema::cluster::PlannedChange;
    use holdfast_schema::flow::{FlowKey, Protocol};
    use holdfast_schema::session::Incarnation;

    use super::*;

    fn changes(n: u16) -> Vec<(ShardId, SessionChange)> {
        let one = |port: u16| {
            let key = FlowKey::new(
                Protocol::Tcp,
                ([192, 0, 2, 1], port).into(),
                ([203, 0, 113, 10], 80).into(),
            );
            let incarnation = Incarnation { stamp: 1, creator: DirectorId(1), counter: 1, isn: 0 };
            (ShardId(port % 2), SessionChange::Expire { key, incarnation, last_seen_ms: 0 })
        };
        (0..n).map(one).collect()
    }

    #[test]
    fn only_draining_director_flushes() {
        for (kind, expected) in [
            (PlannedKind::Drain, [true, false]),
            (PlannedKind::Join, [false, false]),
            (PlannedKind::Undrain, [false, false]),
        ] {
            let planned = vec![PlannedChange { id: 7, director: DirectorId(1), kind }];
            let cluster = ClusterState { planned, ..cluster() };
            assert_eq!([1, 2].map(|id| must_flush(&cluster, DirectorId(id))), expected, "{kind:?}");
        }
    }

    #[test]
    fn departed_list_contains_down_and_removed_directors() {
        let mut cluster = cluster();
        cluster.next.director = 4;
        cluster.members = (1..4).map(|id| (DirectorId(id), member(id, false))).collect();
        let departed = |cluster: &ClusterState| {
            Departed::default().get(&Arc::new(cluster.clone()), Vec::new()).to_vec()
        };
        assert_eq!(departed(&cluster), []);
        cluster.members.insert(DirectorId(2), member(2, true));
        cluster.members.remove(&DirectorId(3));
        assert_eq!(departed(&cluster), [DirectorId(2), DirectorId(3)]);
    }

    #[test]
    fn missing_peer_is_departed_until_it_returns() {
        let mut cluster = cluster();
        cluster.next.director = 3;
        cluster.members = (1..3).map(|id| (DirectorId(id), member(id, false))).collect();
        let (cluster, mut departed) = (Arc::new(cluster), Departed::default());
        for missing in [vec![], vec![DirectorId(2)], vec![]] {
            assert_eq!(departed.get(&cluster, missing.clone()), missing);
        }
    }

    #[test]
    fn changes_that_did_not_fit_are_proposed_exactly_once_in_later_steps() {
        let mut pending = PendingChanges::default();
        pending.add(changes(4_000));
        let mut proposed = Vec::new();
        let mut steps = 0u64;
        loop {
            steps += 1;
            let mut room = BTreeMap::from([(ShardId(0), 600usize), (ShardId(1), 1_100)]);
            let full = pending.propose(steps, |shard, chunk| {
                let left = room.get_mut(&shard).unwrap();
                let fits = *left >= chunk.len();
                if fits {
                    *left -= chunk.len();
                    proposed.extend(chunk.to_vec());
                }
                fits
            });
            if full == ShardSet::NONE {
                break;
            }
        }
        assert_eq!(steps, 4, "shard 0 has 2,000 changes and accepts 512 of them per step");
        let expected: Vec<_> = changes(4_000).into_iter().map(|(_, change)| change).collect();
        assert_eq!(proposed.len(), expected.len());
        assert!(expected.iter().all(|change| proposed.contains(change)));
    }

    #[test]
    fn changes_of_stuck_shard_expire_and_do_not_block_other_shards() {
        let mut pending = PendingChanges::default();
        pending.add(changes(10));
        let stuck = ShardSet::NONE.with(ShardId(0));
        let other = |shard: ShardId, _: &[SessionChange]| shard == ShardId(1);
        assert_eq!((pending.propose(5, other), pending.count()), (stuck, 5));
        // The other shard makes progress in the meantime.
        let other_shard_changes =
            || changes(10).into_iter().filter(|(shard, _)| *shard == ShardId(1));
        pending.add(other_shard_changes().collect());
        assert_eq!(
            (pending.propose(5 + PENDING_TIMEOUT_MS - 1, other), pending.count()),
            (stuck, 5)
        );
        pending.add(other_shard_changes().collect());
        let late = pending.propose(5 + PENDING_TIMEOUT_MS, |_, _| false);
        assert_eq!((late, pending.count()), (ShardSet::NONE.with(ShardId(1)), 5));
    }
}
