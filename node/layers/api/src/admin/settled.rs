//! Determines whether the cluster has settled. This module does no I/O.
//!
//! A cluster is *settled* when all directors are up, caught up and announcing their routes, all Raft voters are in
//! place, and no planned change is in progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_admin::{Announcement, BackendStatus, NodeStatus, PlannedStatus, RaftGroupStatus};
use holdfast_node_cluster::summary::{Summary, announcement_problem};
use holdfast_schema::cluster::{MemberState, PlannedKind};
use holdfast_state_store::control::odd_voter_count;

/// Returns the reasons why the cluster has not settled, with causes before their consequences. The list is empty if the
/// cluster has settled. `summary_of` returns the status that a director last broadcast. If each shard is stored on a
/// subset of the directors, this function does not check the shards' replicas.
pub fn unsettled_reasons(
    nodes: &[NodeStatus],
    summary_of: impl Fn(&NodeStatus) -> Option<Arc<Summary>>,
    (groups, is_placed): (&[RaftGroupStatus], bool),
    planned: &[PlannedStatus],
    backends: &[BackendStatus],
) -> Vec<String> {
    let down = nodes.iter().filter(|n| !n.up).map(|n| format!("{} is down", n.name));
    let mut reasons: Vec<String> = down.collect();
    reasons.extend(
        nodes.iter().filter(|n| n.up).filter_map(|n| director_problem(n, summary_of(n).as_deref())),
    );
    reasons.extend(raft_problems(nodes, groups, is_placed));
    reasons.extend(describe_planned_changes(nodes, planned));
    // A backend of unknown health has a reason only if it cannot be checked. Waiting would not change that.
    match backends.iter().filter(|b| b.healthy.is_none() && b.reason.is_none()).count() {
        0 => {}
        1 => reasons.push("1 backend has not been checked yet".to_owned()),
        n => reasons.push(format!("{n} backends have not been checked yet")),
    }
    reasons
}

/// The reasons why a control group with a tie-breaker has not settled.
pub fn tie_breaker_problems(
    directors: &[NodeStatus],
    tie_breaker: &NodeStatus,
    control: &RaftGroupStatus,
) -> Vec<String> {
    let members =
        [directors, &[NodeStatus { state: MemberState::Active, ..tie_breaker.clone() }]].concat();
    let down = (!tie_breaker.up).then(|| format!("the tie-breaker {} is down", tie_breaker.name));
    down.into_iter().chain(raft_problems(&members, std::slice::from_ref(control), false)).collect()
}

/// Describes each director's planned changes. Directors that are down are skipped, because their planned changes will
/// expire soon.
fn describe_planned_changes(nodes: &[NodeStatus], planned: &[PlannedStatus]) -> Vec<String> {
    let mut by_director: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let is_down = |name: &str| nodes.iter().any(|n| n.name == name && !n.up);
    for change in planned.iter().filter(|change| !is_down(&change.director)) {
        let kind = match change.kind {
            PlannedKind::Join => "join",
            PlannedKind::Drain => "drain",
            PlannedKind::Undrain => "undrain",
        };
        by_director.entry(&change.director).or_default().push(kind);
    }
    let describe = |(name, kinds): (&str, Vec<&str>)| {
        let is_drained = nodes.iter().any(|n| n.name == name && n.state == MemberState::Drained);
        match is_drained && kinds == ["drain"] {
            true => format!("a planned change of {name} ends within 10 s (the drain is complete)"),
            false => format!("a planned change of {name} is in progress ({})", kinds.join(", ")),
        }
    };
    by_director.into_iter().map(describe).collect()
}

/// Returns the reason why a running director has not settled, or `None` if it has settled.
fn director_problem(node: &NodeStatus, summary: Option<&Summary>) -> Option<String> {
    let name = &node.name;
    match node.state {
        MemberState::Joining => return Some(format!("{name} is joining")),
        MemberState::Draining => return Some(format!("{name} is draining")),
        MemberState::Active if node.ready != Some(true) => {
            let detail = summary.map(|s| s.not_ready.join("; ")).filter(|text| !text.is_empty());
            let detail = detail.map_or_else(String::new, |text| format!(": {text}"));
            return Some(format!("{name} is not ready{detail}"));
        }
        MemberState::Active
            if summary.is_none_or(|s| s.announces)
                && node.announcement != Some(Announcement::Announced) =>
        {
            let problem = announcement_problem(node.announcement, summary.is_some_and(|s| s.lan));
            return Some(format!("{name}: {problem}"));
        }
        MemberState::Active | MemberState::Drained => {}
    }
    let behind = !summary.is_some_and(|s| s.caught_up);
    behind.then(|| format!("{name} has not caught up"))
}

/// Describes the problems of the Raft groups. A problem that affects several groups, as most do, is reported only once.
fn raft_problems(nodes: &[NodeStatus], groups: &[RaftGroupStatus], is_placed: bool) -> Vec<String> {
    let mut found: Vec<(String, Vec<&str>)> = Vec::new();
    for (index, group) in groups.iter().enumerate() {
        for problem in group_problems(nodes, group, is_placed && index > 0) {
            match found.iter_mut().find(|(known, _)| *known == problem) {
                Some((_, affected)) => affected.push(&group.name),
                None => found.push((problem, vec![&group.name])),
            }
        }
    }
    let describe = |(problem, affected): (String, Vec<&str>)| match affected.as_slice() {
        [one] => format!("{one}: {problem}"),
        all if all.len() == groups.len() => format!("all Raft groups: {problem}"),
        [first, ..] if is_placed => {
            format!("{} Raft groups, such as {first}: {problem}", affected.len())
        }
        [first, .., last] => {
            format!("{} Raft groups ({first} to {last}): {problem}", affected.len())
        }
        [] => problem,
    };
    found.into_iter().map(describe).collect()
}

fn group_problems(nodes: &[NodeStatus], group: &RaftGroupStatus, is_placed: bool) -> Vec<String> {
    let mut found = Vec::new();
    let voters = group.voters.len();
    let up = |name: &String| nodes.iter().all(|n| n.name != *name || n.up);
    match require_majority(group.voters.iter().map(|name| (name.as_str(), up(name)))) {
        Err(reason) => found.push(reason),
        Ok(()) if group.leader.is_none() => found.push("no leader".to_owned()),
        Ok(()) => {}
    }
    if is_placed {
        return found;
    }
    // A drained director is a voter only as a last resort, so it does not count towards the minimum number of voters.
    let serving = nodes.iter().filter(|n| n.up && n.state != MemberState::Drained).count();
    let (min_voters, max_voters) = (odd_voter_count(serving), odd_voter_count(nodes.len()));
    if voters < min_voters || voters > max_voters || voters.is_multiple_of(2) {
        found.push(format!("{voters} of {min_voters} voters are in place"));
    }
    let missing = nodes
        .iter()
        .filter(|n| !group.voters.contains(&n.name) && !group.learners.contains(&n.name))
        .count();
    if missing > 0 {
        found.push(format!("{missing} of {} replicas are missing", nodes.len()));
    }
    found
}

/// Checks that a majority of the voters is up. Each item is a voter's name and whether it is up. The error gives the
/// counts and names the voters that are down.
pub fn require_majority<'n>(voters: impl Iterator<Item = (&'n str, bool)>) -> Result<(), String> {
    let (up, down): (Vec<_>, Vec<_>) = voters.partition(|(_, up)| *up);
    let all = up.len() + down.len();
    if all == 0 || up.len() > all / 2 {
        return Ok(());
    }
    let down: Vec<&str> = down.into_iter().map(|(name, _)| name).collect();
    Err(format!("no majority: {} of {all} voters up; {} down", up.len(), down.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeStatus {
        NodeStatus {
            revision: None,
            id: 1,
            name: name.to_owned(),
            address: "192.0.2.1:1".parse().unwrap(),
            state: MemberState::Active,
            up: true,
            ready: Some(true),
            announcement: Some(Announcement::Announced),
            incarnation: 1,
            lips: Vec::new(),
            sessions: Some(0),
            protection: None,
            unprotected_sessions: 0,
            votes: 1,
        }
    }

    fn group(voters: &[&str], learners: &[&str]) -> RaftGroupStatus {
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect();
        RaftGroupStatus {
            name: "shard-0".to_owned(),
            leader: Some("a".to_owned()),
            term: 1,
            committed: 1,
            applied: 1,
            voters: names(voters),
            learners: names(learners),
            sessions: 0,
        }
    }

    fn check(nodes: &[NodeStatus], groups: &[RaftGroupStatus]) -> Vec<String> {
        let summary = Summary { announces: true, caught_up: true, ..Summary::default() };
        unsettled_reasons(nodes, |_| Some(Arc::new(summary.clone())), (groups, false), &[], &[])
    }

    #[test]
    fn only_control_group_needs_every_director_when_placed() {
        let shard = group(&["a", "b", "c"], &[]);
        let groups = [RaftGroupStatus { name: "control".to_owned(), ..shard.clone() }, shard];
        assert_eq!(
            raft_problems(&["a", "b", "c", "d"].map(node), &groups, true),
            ["control: 1 of 4 replicas are missing"]
        );
    }

    #[test]
    fn voter_count_follows_cluster_size() {
        let wanted: Vec<usize> = (0..8).map(odd_voter_count).collect();
        assert_eq!(wanted, [0, 1, 1, 3, 3, 5, 5, 5]);
    }

    #[test]
    fn healthy_cluster_is_settled() {
        let three = [node("a"), node("b"), node("c")];
        assert_eq!(check(&three, &[group(&["a", "b", "c"], &[])]), Vec::<String>::new());
        assert_eq!(check(&three[..2], &[group(&["a"], &["b"])]), Vec::<String>::new());
        let mut four = [node("a"), node("b"), node("c"), node("d")];
        assert_eq!(check(&four, &[group(&["a", "b", "c"], &["d"])]), Vec::<String>::new());
        four[3].state = MemberState::Drained;
        four[3].ready = Some(false);
        four[3].announcement = Some(Announcement::Withdrawn);
        assert_eq!(check(&four, &[group(&["a", "b", "c"], &["d"])]), Vec::<String>::new());
    }

    #[test]
    fn route_readiness_voter_and_replica_problems_are_reported() {
        let mut nodes = [node("a"), node("b"), node("c")];
        let complete_groups = [group(&["a", "b", "c"], &[])];
        nodes[1].announcement = Some(Announcement::Worse);
        let [worse] = &check(&nodes, &complete_groups)[..] else {
            panic!("expected exactly one problem")
        };
        assert!(worse.starts_with("b: BIRD does not announce all its VIPs at normal"), "{worse}");
        nodes[1].announcement = Some(Announcement::Announced);
        nodes[1].ready = None;
        assert_eq!(check(&nodes, &complete_groups), ["b is not ready"]);
        let summary = Summary { not_ready: vec!["no rule".to_owned()], ..Summary::default() };
        let reasons = unsettled_reasons(
            &nodes[1..2],
            |_| Some(Arc::new(summary.clone())),
            (&[], false),
            &[],
            &[],
        );
        assert_eq!(reasons, ["b is not ready: no rule"]);
        nodes[1].ready = Some(true);
        assert_eq!(
            check(&nodes, &[group(&["a"], &["b", "c"])]),
            ["shard-0: 1 of 3 voters are in place"]
        );
        assert_eq!(
            check(&nodes[..2], &[group(&["a"], &[])]),
            ["shard-0: 1 of 2 replicas are missing"]
        );
    }

    #[test]
    fn planned_changes_are_reported_per_director() {
        let mut nodes = [node("a"), node("b"), node("c")];
        let change =
            |kind, director: &str| PlannedStatus { id: 1, kind, director: director.to_owned() };
        let planned = [
            change(PlannedKind::Drain, "b"),
            change(PlannedKind::Undrain, "b"),
            change(PlannedKind::Join, "c"),
        ];
        let messages = describe_planned_changes(&nodes, &planned);
        assert!(
            messages.len() == 2 && messages[0].ends_with("of b is in progress (drain, undrain)"),
            "{messages:?}"
        );
        nodes[1].state = MemberState::Drained;
        let messages = describe_planned_changes(&nodes, &planned[..1]);
        assert!(messages[0].ends_with("(the drain is complete)"), "{messages:?}");
        nodes[1].up = false;
        nodes[2].up = false;
        assert!(describe_planned_changes(&nodes, &planned).is_empty());
    }

    #[test]
    fn down_directors_are_listed_first_and_shared_raft_problems_once() {
        let mut nodes = [node("a"), node("b"), node("c")];
        let mut groups: Vec<RaftGroupStatus> = (0..17)
            .map(|n| RaftGroupStatus { name: format!("shard-{n}"), ..group(&["a", "b", "c"], &[]) })
            .collect();
        nodes[2].up = false;
        assert_eq!(check(&nodes, &groups), ["c is down"]);
        nodes[1].up = false;
        groups.iter_mut().for_each(|g| g.leader = None);
        let no_majority = "all Raft groups: no majority: 1 of 3 voters up; b, c down";
        assert_eq!(check(&nodes, &groups), ["b is down", "c is down", no_majority]);
        nodes.iter_mut().for_each(|n| n.up = true);
        groups[0].leader = Some("a".to_owned());
        groups[16].leader = Some("a".to_owned());
        assert_eq!(check(&nodes, &groups), ["15 Raft groups (shard-1 to shard-15): no leader"]);
    }
}
