//! Provides read-only access to the state of a simulated director's store.

use std::sync::Arc;

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::life::State;
use holdfast_state_store::simulation::GroupState;

use super::{DriverKind, SimStore};

impl SimStore {
    /// The cluster state that this director has applied.
    pub fn cluster(&self) -> &Arc<ClusterState> {
        &self.cluster
    }

    /// The Raft driver that had a fatal error, if any, and the reason for the error.
    pub fn failed(&self) -> Option<&(DriverKind, String)> {
        self.failed.as_ref()
    }

    /// Whether this director is in contact with the leader of every Raft group.
    pub fn has_quorum(&self) -> bool {
        self.sessions.is_some() && self.states.iter().all(|s| s.has_leader())
    }

    /// Whether this director is in contact with the larger part of the cluster.
    pub fn has_majority(&self, cluster: &ClusterState) -> bool {
        let (control, shards) = (&self.states[0], &self.states[1..]);
        self.sessions.is_some()
            && holdfast_state_store::placement::has_majority(cluster, control, shards)
    }

    /// The shards in which this director is in contact with the leader.
    pub fn shards_with_quorum(&self) -> ShardSet {
        if self.sessions.is_none() {
            return ShardSet::NONE;
        }
        // Skip the first state, which belongs to the control group.
        let with_leader = (0u16..).zip(&self.states[1..]).filter(|(_, state)| state.has_leader());
        with_leader.map(|(shard, _)| ShardId(shard)).collect()
    }

    /// Whether this director leads the control group.
    pub fn leads_control(&self) -> bool {
        self.states[0].progress().is_leader
    }

    /// The leader of the control group, as far as this director knows.
    pub fn control_leader(&self) -> Option<DirectorId> {
        let leader = self.states[0].progress().leader;
        (leader != 0).then_some(DirectorId(leader as u32))
    }

    /// The voters of the control group, as far as this director knows.
    pub fn control_voters(&self) -> Vec<DirectorId> {
        self.states[0].conf().voters.iter().map(|replica| DirectorId(*replica as u32)).collect()
    }

    /// The state that a joining member receives.
    pub fn record(&self) -> ControlRecord {
        let shards = self.view.iter().flat_map(|view| view.shards.clone()).collect();
        ControlRecord { cluster: self.cluster.as_ref().clone(), shards, forced: Default::default() }
    }

    /// Whether this member only votes.
    pub fn is_tie_breaker(&self) -> bool {
        self.cluster.extensions.tie_breaker.as_ref().is_some_and(|member| member.id == self.me)
    }

    /// Whether the control replica has caught up since the start.
    pub fn has_current_cluster(&self) -> bool {
        self.states[0].caught_up()
    }

    /// The stage of the member's life.
    pub fn state(&self) -> State {
        self.life.state()
    }

    /// Whether the start of this process is recorded in the control group.
    pub fn is_start_recorded(&self) -> bool {
        self.life.is_recorded()
    }

    /// Checks that this director has caught up with every Raft group since it started. An error contains the reason
    /// why the director has not caught up.
    pub fn caught_up(&self) -> Result<(), String> {
        if self.sessions.is_none() {
            return Err("waiting for a new replica ID".to_owned());
        }
        if !self.life.is_recorded() {
            return Err("this start is not recorded yet".to_owned());
        }
        match self.states.iter().position(|state| !state.caught_up()) {
            Some(group) => Err(format!("group {group} has not caught up")),
            None => Ok(()),
        }
    }

    /// Number of groups in which this director votes.
    pub fn votes(&self) -> u32 {
        let votes = |state: &&Arc<GroupState>| {
            let conf = state.conf();
            conf.voters.contains(&state.replica())
                || conf.voters_outgoing.contains(&state.replica())
        };
        self.states.iter().filter(votes).count() as u32
    }

    /// The shards that this director leads.
    pub fn shards_led(&self) -> Vec<ShardId> {
        let shard_if_led = |(n, state): (usize, &Arc<GroupState>)| {
            state.progress().is_leader.then_some(ShardId(n as u16))
        };
        self.states.iter().skip(1).enumerate().filter_map(shard_if_led).collect()
    }

    /// The shards that this director stores in full.
    pub fn shards_stored(&self) -> ShardSet {
        holdfast_state_store::placement::stored_shards(&self.cluster, &self.states[1..])
    }

    /// The published states of the session groups.
    pub fn shard_states(&self) -> &[Arc<GroupState>] {
        &self.states[1..]
    }

    /// The applied log index of each shard on this director.
    pub fn applied(&self) -> Vec<u64> {
        self.states.iter().skip(1).map(|state| state.progress().applied).collect()
    }

    /// Number of stored sessions.
    pub fn sessions(&self) -> u64 {
        let replicas = self.shard_states().iter().filter(|state| !state.is_subscriber());
        replicas.map(|state| state.progress().sessions).sum()
    }

    /// Returns two counts: the changes that wait to be proposed, and the queries that wait for a quorum's confirmation.
    pub fn waiting(&self) -> (u64, u64) {
        (self.feed.waiting() as u64, self.confirmations.len() as u64)
    }

    /// The leader of a shard, as far as this director knows.
    pub fn leader_of(&self, shard: ShardId) -> Option<DirectorId> {
        let state = self.states.get(usize::from(shard.0) + 1)?;
        self.view.as_ref()?.director_of(state.progress().leader)
    }

    /// Whether the local replica of a shard has caught up, so that its "no such session" answer is meaningful.
    pub fn is_shard_caught_up(&self, shard: ShardId) -> bool {
        self.states.get(usize::from(shard.0) + 1).is_some_and(|s| s.caught_up())
    }
}
