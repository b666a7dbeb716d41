//! Defines the cluster state as one director has applied it.

use std::sync::Arc;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, ControlFormation, DirectorId, Member, MemberState};

use crate::codec::disk::{ControlRecord, ShardGeneration};
use crate::history::History;
use crate::membership::MemberView;

/// An immutable snapshot of the cluster state.
pub struct View {
    /// The cluster state, without the CA's key and the list of recent requests.
    pub cluster: Arc<ClusterState>,
    /// The current generation and first voter of each shard. A shard's generation increases whenever it is re-created.
    pub shards: Vec<ShardGeneration>,
    /// The CA's key in PEM format. It is empty until the state has been loaded from the control group's log, and on a
    /// tie-breaker.
    pub ca_key: String,
    /// The configuration's history. It is empty until the state has been loaded from the control group's log.
    pub history: History,
}

impl View {
    /// Builds the view of a record, without a history.
    pub fn of(record: &ControlRecord) -> View {
        let mut cluster = record.cluster.clone();
        cluster.requests.clear();
        let mut ca_key = std::mem::take(&mut cluster.ca_key);
        if crate::sealing::is_sealed(&cluster) {
            ca_key.clear();
        }
        View {
            cluster: Arc::new(cluster),
            shards: record.shards.clone(),
            ca_key,
            history: History::default(),
        }
    }

    /// Lists the members, each identified by its replica in this shard. In a pair, the shards follow the control group's
    /// only voter, because the loss of either director would otherwise stop some groups.
    pub fn session_members(&self, shard: ShardId, control_voters: &[u64]) -> Vec<MemberView> {
        let can_vote = |member: &&Member| {
            let MemberView { live, serving, .. } = member_view(&self.cluster, member, 0);
            live && serving
        };
        let sole_voter = match control_voters {
            [voter] if self.cluster.members.len() == 2 => self.control_director(*voter),
            _ => None,
        };
        let sole_voter = sole_voter.and_then(|id| self.cluster.members.get(&id)).filter(can_vote);
        let view = |m: &Member| {
            let view = member_view(&self.cluster, m, m.replica.0);
            MemberView {
                placed: self.cluster.is_placed_on(shard, m.id),
                serving: view.serving && sole_voter.is_none_or(|voter| voter.id == m.id),
                ..view
            }
        };
        self.cluster.members.values().map(view).collect()
    }

    /// Lists the members, each identified by its replica in the control group.
    pub fn control_members(&self) -> Vec<MemberView> {
        let replica = |m: &Member| self.cluster.control.replica(m.id);
        self.cluster.control_members().map(|m| member_view(&self.cluster, m, replica(m))).collect()
    }

    /// The director that a control replica belongs to; `None` if the replica was removed or replaced.
    pub fn control_director(&self, replica: u64) -> Option<DirectorId> {
        let director = ControlFormation::director(replica);
        let known = self.cluster.control_member(director).is_some();
        (known && self.cluster.control.replica(director) == replica).then_some(director)
    }

    /// The director that a session replica belongs to.
    pub fn director_of(&self, replica: u64) -> Option<DirectorId> {
        self.cluster.members.values().find(|m| m.replica.0 == replica).map(|m| m.id)
    }
}

fn member_view(cluster: &ClusterState, member: &Member, replica: u64) -> MemberView {
    let stopped = cluster.extensions.stopped.contains(&member.id);
    let serving = !stopped && !matches!(member.state, MemberState::Draining | MemberState::Drained);
    let domains = &cluster.placement.domains;
    let domain = domains.get(&member.id).and_then(|own| domains.values().position(|d| d == own));
    MemberView { replica, live: !member.down, serving, stopped, placed: true, domain }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;

    #[test]
    fn shards_of_a_pair_follow_the_control_groups_voter() {
        let serving = |cluster: &Cluster, voters: &[u64]| {
            let members = View::of(&cluster.record).session_members(ShardId(0), voters);
            Vec::from_iter(members.iter().map(|member| member.serving))
        };
        let mut pair = Cluster::of(2);
        assert_eq!([serving(&pair, &[1]), serving(&pair, &[2])], [[true, false], [false, true]]);
        assert_eq!(serving(&pair, &[1, 2]), [true, true], "the vote is moving");
        assert_eq!(serving(&Cluster::of(3), &[1]), [true; 3]);
        pair.record.cluster.members.entry(DirectorId(1)).and_modify(|voter| voter.down = true);
        assert_eq!(serving(&pair, &[1]), [true, true]);
    }
}
