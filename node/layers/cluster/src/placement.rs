//! Compares the Raft groups with their placement, for the status and for drains. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_admin::{
    DirectorPlacement, DrainStatus, Finding, FindingKind, PlacementStatus, Severity,
};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member, MemberState};
use holdfast_state_store::GroupStatus;
use holdfast_state_store::control::odd_voter_count;
use holdfast_state_store::placement::{Planner, ShardProgress, must_move};

/// The directors that have a replica of a group.
fn holders(group: &GroupStatus) -> BTreeSet<DirectorId> {
    group.voters.iter().chain(&group.learners).copied().collect()
}

fn shards(groups: &[GroupStatus]) -> impl Iterator<Item = (ShardId, &GroupStatus)> {
    (0..).map(ShardId).zip(groups.iter().skip(1))
}

/// The number of shard replicas that must still be moved off `member`.
pub fn leaving(cluster: &ClusterState, groups: &[GroupStatus], member: &Member) -> u32 {
    let reassigned = shards(groups).filter(|(shard, group)| {
        !cluster.is_placed_on(*shard, member.id) && holders(group).contains(&member.id)
    });
    let drains = matches!(member.state, MemberState::Draining | MemberState::Drained);
    (reassigned.count() + if drains { must_move(cluster, member.id) } else { 0 }) as u32
}

/// The failure domain that contains a majority of a group's voters. Returns `None` for a group with a single voter,
/// because that group cannot be spread over domains.
fn majority_domain<'c>(cluster: &'c ClusterState, voters: &[DirectorId]) -> Option<&'c String> {
    let domains = || voters.iter().filter_map(|id| cluster.placement.domains.get(id));
    domains().find(|domain| domains().filter(|d| d == domain).count() > (voters.len() / 2).max(1))
}

/// Describes the placement. `groups` begins with the control group.
pub fn status(cluster: &ClusterState, groups: &[GroupStatus]) -> PlacementStatus {
    let copies = cluster.spec.session_copies.limit().min(cluster.members.len());
    let is_up = |id: &&DirectorId| cluster.members.get(*id).is_some_and(|member| !member.down);
    let (mut moving, mut lacking_copies) = (0, 0);
    for (shard, group) in shards(groups) {
        let Some(replicas) = cluster.replicas(shard) else { continue };
        moving += u32::from(holders(group) != replicas.iter().copied().collect());
        // Count only voters as complete copies, because a new replica stays a learner until it has received the group's
        // sessions.
        let complete = group.voters.iter().filter(is_up).count();
        lacking_copies += u32::from(complete < odd_voter_count(copies));
    }
    let mut majorities = BTreeMap::new();
    for domain in groups.iter().filter_map(|group| majority_domain(cluster, &group.voters)) {
        *majorities.entry(domain.clone()).or_default() += 1;
    }
    let director = |member: &Member| DirectorPlacement {
        groups: shards(groups).filter(|(_, g)| holders(g).contains(&member.id)).count() as u32,
        leaving: leaving(cluster, groups, member),
        failure_domain: cluster.placement.domains.get(&member.id).cloned(),
    };
    let directors = cluster.members.values().map(|m| (m.name.clone(), director(m))).collect();
    PlacementStatus { copies: copies as u32, directors, moving, lacking_copies, majorities }
}

/// The reasons why the placement has not settled.
pub fn unsettled(cluster: &ClusterState, status: &PlacementStatus) -> Vec<String> {
    let PlacementStatus { copies, moving, lacking_copies, .. } = *status;
    let (mut reasons, all) = (Vec::new(), cluster.shard_count);
    if lacking_copies > 0 {
        reasons.push(format!(
            "{lacking_copies} of {all} session groups lack some of their {copies} copies"
        ));
    }
    let progress: Vec<_> = (0..all).map(|_| ShardProgress::Settled).collect();
    if moving > 0 {
        reasons.push(format!("replicas are moving in {moving} of {all} session groups"));
    } else if Planner::default().step(Duration::ZERO, cluster, &progress).is_some() {
        reasons.push("replicas of session groups are waiting to move".to_owned());
    }
    reasons
}

/// Reports the failure domains whose loss would leave Raft groups without a majority. While a director is out of
/// service, the votes cannot be spread as usual, so these findings are only notes.
pub fn domain_findings(cluster: &ClusterState, status: &PlacementStatus) -> Vec<Finding> {
    let is_complete = cluster.members.values().all(|m| m.state == MemberState::Active && !m.down);
    let severity =
        if is_complete && status.moving == 0 { Severity::Warning } else { Severity::Note };
    let describe = |(domain, groups): (&String, &u32)| {
        let plural = if *groups == 1 { "" } else { "s" };
        let finding = FindingKind::Replicas.warning(
            format!("failure domain {domain}"),
            format!("failure domain {domain} has the majority of {groups} Raft group{plural}"),
            "spread the directors evenly over at least three failure domains",
        );
        Finding { severity, ..finding }
    };
    status.majorities.iter().map(describe).collect()
}

/// Keeps a director's drain in progress until its replicas have moved.
pub fn include(mut drain: DrainStatus, leaving: u32) -> DrainStatus {
    if drain.state == MemberState::Drained && leaving > 0 {
        (drain.state, drain.step) =
            (MemberState::Draining, DrainStatus::MOVING_REPLICAS.to_owned());
        drain.notes.push(format!("replicas left to move: {leaving}"));
    }
    drain
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{place, placed};

    use super::*;

    /// The control group, shard 0 with the given replicas, and shard 1.
    fn groups(voters: &[u32], learners: &[u32]) -> [GroupStatus; 3] {
        let group = |voters: &[u32], learners: &[u32]| GroupStatus {
            name: String::new(),
            leader: None,
            term: 1,
            committed: 1,
            applied: 1,
            voters: voters.iter().copied().map(DirectorId).collect(),
            learners: learners.iter().copied().map(DirectorId).collect(),
            joint: false,
            sessions: 0,
            halted: None,
        };
        [group(&[1, 2, 3, 4, 5], &[6]), group(voters, learners), group(&[4, 5, 6], &[])]
    }

    fn reasons(cluster: &ClusterState, groups: &[GroupStatus]) -> String {
        unsettled(cluster, &status(cluster, groups)).join("; ")
    }

    #[test]
    fn drained_director_stays_until_its_replica_has_left() {
        let (mut cluster, id) = (placed(), DirectorId(1));
        cluster.members.get_mut(&id).unwrap().state = MemberState::Drained;
        let check = |cluster: &ClusterState, groups: [GroupStatus; 3], reason: &str| {
            let member = &cluster.members[&id];
            assert_eq!(reasons(cluster, &groups), reason);
            assert_eq!(leaving(cluster, &groups, member), u32::from(!reason.is_empty()));
        };
        check(&cluster, groups(&[1, 2, 3], &[]), "replicas of session groups are waiting to move");
        place(&mut cluster, [&[2, 3, 4], &[4, 5, 6]]);
        check(&cluster, groups(&[1, 2, 3], &[4]), "replicas are moving in 1 of 2 session groups");
        check(&cluster, groups(&[2, 3, 4], &[]), "");
    }

    #[test]
    fn replica_that_is_down_or_loading_is_no_copy() {
        let (mut cluster, lacking) =
            (placed(), "1 of 2 session groups lack some of their 3 copies");
        assert_eq!(reasons(&cluster, &groups(&[1, 2], &[3])), lacking);
        cluster.members.get_mut(&DirectorId(3)).unwrap().down = true;
        assert_eq!(reasons(&cluster, &groups(&[1, 2, 3], &[])), lacking);
    }

    #[test]
    fn majority_in_one_domain_is_reported() {
        let mut cluster = placed();
        let domains = [(1, "a"), (2, "a"), (3, "b"), (4, "b")];
        cluster.placement.domains = domains.map(|(id, name)| (DirectorId(id), name.into())).into();
        assert_eq!(status(&cluster, &groups(&[1, 2, 3], &[])).majorities, [("a".into(), 1)].into());
        assert!(status(&cluster, &groups(&[1], &[2])).majorities.is_empty());
    }
}
