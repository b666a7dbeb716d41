//! Compares the shards' Raft groups with their placement.

use std::sync::Arc;

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::ClusterState;

use crate::raft::GroupState;

/// The progress of a shard's Raft group towards its assigned placement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardProgress {
    /// Every live director that is assigned the shard has a replica of it.
    Settled,
    /// A replica is being copied.
    Moving,
    /// The group has no leader, so its replicas cannot move.
    Leaderless,
}

/// The progress of each shard, given the local states of the session groups.
pub fn progress(cluster: &ClusterState, states: &[Arc<GroupState>]) -> Vec<ShardProgress> {
    let of_shard = |(shard, state): (u16, &Arc<GroupState>)| {
        let conf = state.conf();
        let placed =
            || cluster.members.values().filter(|m| cluster.is_placed_on(ShardId(shard), m.id));
        // The leader removes a shard's old replicas only after the new replicas have caught up. So
        // if no old replica remains, a learner counts as caught up.
        let mut replicas = conf.voters.iter().chain(&conf.voters_outgoing).chain(&conf.learners);
        let has_old = replicas.any(|replica| placed().all(|m| m.replica.0 != *replica));
        let is_done = |r: &u64| conf.voters.contains(r) || conf.learners.contains(r) && !has_old;
        match placed().all(|m| m.down || is_done(&m.replica.0)) {
            _ if !state.has_leader() => ShardProgress::Leaderless,
            true => ShardProgress::Settled,
            false => ShardProgress::Moving,
        }
    };
    (0..).zip(states).map(of_shard).collect()
}

/// Whether this director is in contact with the larger part of the cluster. The control group must have a leader. If
/// every director stores every shard, all shards must have a leader too. Otherwise more than half of the shards
/// suffice, because some shards may have their majority on the smaller side of a partition.
pub fn has_majority(
    cluster: &ClusterState,
    control: &GroupState,
    shards: &[Arc<GroupState>],
) -> bool {
    let required = if cluster.is_placed() { shards.len() / 2 + 1 } else { shards.len() };
    control.has_leader() && shards.iter().filter(|state| state.has_leader()).count() >= required
}

/// The shards that this director stores in full. This is [`ShardSet::ALL`] if it stores every shard.
pub fn stored_shards(cluster: &ClusterState, states: &[Arc<GroupState>]) -> ShardSet {
    let is_outside = |shard: &u16| match states.get(usize::from(*shard)) {
        Some(state) if state.is_subscriber() => true,
        state => cluster.is_placed() && state.is_none_or(|state| state.progress().applied == 0),
    };
    (0..cluster.shard_count).filter(is_outside).map(ShardId).fold(ShardSet::ALL, ShardSet::without)
}
