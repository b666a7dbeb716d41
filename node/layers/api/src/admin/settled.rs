//! Determines whether the cluster has settled. This module does no I/O.
//!
//! A cluster is *settled* when all directors are up, caught up and announcing their routes, all Raft voters are in
//! place, and no planned change is in progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_admin::{
    Announcement, BackendStatus, Finding, FindingKind, NodeStatus, PlannedStatus, RaftGroupStatus,
    Severity, Unprotected,
};
use holdfast_node_cluster::summary::{Summary, announcement_problem};
use holdfast_node_cluster::unsettled::Unsettled;
use holdfast_schema::cluster::{DirectorId, MemberState, PlannedKind};
use holdfast_schema::protection::{Coverage, Shortfall};
use holdfast_state_store::control::odd_voter_count;

/// The members and their Raft groups, as one director sees them.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    /// The directors.
    pub nodes: &'a [NodeStatus],
    /// The member that only votes.
    pub tie_breaker: Option<&'a NodeStatus>,
    /// The members whose first heartbeat is still expected, because they or this director have just started.
    pub awaited: &'a [DirectorId],
    /// The summaries that the directors last broadcast.
    pub summaries: &'a BTreeMap<DirectorId, Arc<Summary>>,
    /// The Raft groups, beginning with the control group.
    pub groups: &'a [RaftGroupStatus],
    /// Whether each shard is stored on a subset of the directors. The shards' replicas are then not checked here.
    pub is_placed: bool,
    /// The planned changes.
    pub planned: &'a [PlannedStatus],
    /// The remedy for a lost majority.
    pub majority_remedy: &'static str,
}

impl Members<'_> {
    /// Returns the reasons why the members have not settled.
    pub fn unsettled(&self, backends: &[BackendStatus]) -> Unsettled {
        let mut found = Unsettled::default();
        for node @ NodeStatus { name, .. } in self.nodes.iter().filter(|n| !n.up) {
            if node.state == MemberState::Drained {
                found.step(format!("{name} is down while drained"));
            } else if !self.is_lost(node) {
                found.step(format!("{name} has not responded yet"));
            } else {
                let remedy = format!(
                    "check the service `holdfastd` or its container; if the machine is lost and a majority is up, run `holdfast node remove {name} --force REASON`, or delete its Kubernetes Node"
                );
                found.fault(FindingKind::DirectorDown.problem(
                    name,
                    format!("{name} is down"),
                    remedy,
                ));
            }
        }
        match self.tie_breaker.filter(|n| !n.up) {
            Some(node) if self.is_lost(node) => found.fault(FindingKind::DirectorDown.problem(
                &node.name,
                format!("the tie-breaker {} is down", node.name),
                "start it, and allow UDP between it and the directors",
            )),
            Some(node) => {
                found.step(format!("the tie-breaker {} has not responded yet", node.name))
            }
            None => {}
        }
        for node in self.nodes.iter().filter(|n| n.up) {
            let summary = self.summary(node);
            let mut findings = summary.iter().flat_map(|s| &s.diagnosis).flat_map(|d| &d.findings);
            let has_problem = findings.any(|finding| finding.severity == Severity::Problem);
            if let Some(reason) = director_problem(node, summary) {
                found.step_unless(has_problem && node.state == MemberState::Active, reason);
            }
        }
        self.check_groups(&mut found);
        for change in describe_planned_changes(self.nodes, self.planned) {
            found.step(change);
        }
        // A backend of unknown health has a reason only if it cannot be checked. Waiting would not change that.
        match backends.iter().filter(|b| b.healthy.is_none() && b.reason.is_none()).count() {
            0 => {}
            1 => found.step("1 backend has not been checked yet".to_owned()),
            n => found.step(format!("{n} backends have not been checked yet")),
        }
        found
    }

    /// Whether a member is down although it was not drained.
    pub fn has_failed(&self) -> bool {
        self.nodes.iter().chain(self.tie_breaker).any(|node| self.is_lost(node))
    }

    fn is_lost(&self, node: &NodeStatus) -> bool {
        // A tie-breaker is always in the state `Drained`.
        let is_drained = node.state == MemberState::Drained && self.tie_breaker != Some(node);
        !node.up && !is_drained && !self.awaited.contains(&DirectorId(node.id))
    }

    fn summary(&self, node: &NodeStatus) -> Option<&Summary> {
        self.summaries.get(&DirectorId(node.id)).map(|summary| &**summary)
    }

    fn check_groups(&self, found: &mut Unsettled) {
        let (control, others) =
            self.groups.split_at(self.groups.len().min(self.tie_breaker.iter().len()));
        let mut problems = raft_problems(self.nodes, others, self.is_placed);
        if let Some(tie_breaker) = self.tie_breaker {
            let voter = NodeStatus { state: MemberState::Active, ..tie_breaker.clone() };
            problems.extend(raft_problems(&[self.nodes, &[voter]].concat(), control, false));
        }
        // An election is no fault, and neither is a single director's ignorance of its result.
        let elections_fail = self.nodes.iter().filter(|n| n.up).all(|node| {
            self.summary(node).and_then(|s| s.diagnosis.as_ref()).is_some_and(|d| d.lacks_leader)
        });
        for (lack, text) in problems {
            match lack {
                Lack::Majority if self.awaited.is_empty() => found.fault(FindingKind::NoMajority.problem("", text, self.majority_remedy)),
                Lack::Leader if elections_fail => found.fault(FindingKind::NoMajority.problem(
                    "",
                    text,
                    "check the voters' disks and the links between them; `holdfast cluster recover` shows which respond",
                )),
                _ => found.step_unless(self.has_failed(), text),
            }
        }
    }

    /// Adds the failures among the `unprotected` connections to `found`, and returns the other entries as notes.
    pub fn check_protection(
        &self,
        unprotected: &[Unprotected],
        found: &mut Unsettled,
    ) -> Vec<Finding> {
        let mut notes = Vec::new();
        for entry in unprotected {
            let (message, remedy) = (entry.to_string(), &entry.remedy);
            if !entry.is_failure {
                notes.push(FindingKind::Unprotected.note(&entry.reason, message, remedy));
            } else if self.is_planned(entry) {
                found.step(message);
            } else {
                found.fault(FindingKind::Unprotected.problem("", message, remedy));
            }
        }
        notes
    }

    /// Whether a drain, a join or a start explains why connections lack their second copy.
    fn is_planned(&self, entry: &Unprotected) -> bool {
        if self.nodes.iter().any(|node| self.is_lost(node)) {
            return false;
        }
        let is_copying = entry.reason == Shortfall::Copying.label();
        if !self.awaited.is_empty() || is_copying && !self.planned.is_empty() {
            return true;
        }
        let is_returning = |name: &String| {
            self.planned.iter().any(|p| p.director == *name && p.kind == PlannedKind::Undrain)
        };
        let active =
            self.nodes.iter().filter(|n| n.state == MemberState::Active && !is_returning(&n.name));
        let active = active.count();
        // Two active directors can keep each other's copies, although perhaps not in another failure domain.
        let lacks_only_domain =
            self.nodes.iter().filter(|n| entry.directors.contains(&n.name)).all(|n| {
                n.protection.is_some_and(|protection| protection.coverage != Coverage::Nothing)
            });
        active < self.nodes.len() && (active < 2 || lacks_only_domain)
    }
}

/// Describes each director's planned changes. Directors that are down are skipped, because their planned changes will
/// expire soon.
fn describe_planned_changes(nodes: &[NodeStatus], planned: &[PlannedStatus]) -> Vec<String> {
    let mut by_director: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let is_down = |name: &str| nodes.iter().any(|n| n.name == name && !n.up);
    for change in planned.iter().filter(|change| !is_down(&change.director)) {
        let kind = match change.kind {
            PlannedKind::Join => "start",
            PlannedKind::Drain => "drain",
            PlannedKind::Undrain => "undrain",
        };
        by_director.entry(&change.director).or_default().push(kind);
    }
    let describe = |(name, kinds): (&str, Vec<&str>)| {
        let is_drained = nodes.iter().any(|n| n.name == name && n.state == MemberState::Drained);
        if is_drained && kinds == ["drain"] {
            format!("a planned change of {name} ends within 10 s (the drain is complete)")
        } else {
            format!("a planned change of {name} is in progress ({})", kinds.join(", "))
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

/// What a Raft group lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lack {
    Majority,
    Leader,
    Replica,
}

/// Describes the problems of the Raft groups. A problem that affects several groups, as most do, is reported only once.
fn raft_problems(
    nodes: &[NodeStatus],
    groups: &[RaftGroupStatus],
    is_placed: bool,
) -> Vec<(Lack, String)> {
    let mut found: Vec<((Lack, String), Vec<&str>)> = Vec::new();
    for (index, group) in groups.iter().enumerate() {
        for problem in group_problems(nodes, group, is_placed && index > 0) {
            match found.iter_mut().find(|(known, _)| *known == problem) {
                Some((_, affected)) => affected.push(&group.name),
                None => found.push((problem, vec![&group.name])),
            }
        }
    }
    let describe = |problem: String, affected: Vec<&str>| match affected.as_slice() {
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
    found
        .into_iter()
        .map(|((lack, problem), affected)| (lack, describe(problem, affected)))
        .collect()
}

fn group_problems(
    nodes: &[NodeStatus],
    group: &RaftGroupStatus,
    is_placed: bool,
) -> Vec<(Lack, String)> {
    let mut found = Vec::new();
    let voters = group.voters.len();
    let up = |name: &String| nodes.iter().all(|n| n.name != *name || n.up);
    match require_majority(group.voters.iter().map(|name| (name.as_str(), up(name)))) {
        Err(reason) => found.push((Lack::Majority, reason)),
        Ok(()) if group.leader.is_none() => found.push((Lack::Leader, "no leader".to_owned())),
        Ok(()) => {}
    }
    if is_placed {
        return found;
    }
    // A drained director is a voter only as a last resort, so it does not count towards the minimum number of voters.
    let serving = nodes.iter().filter(|n| n.up && n.state != MemberState::Drained).count();
    let (min_voters, max_voters) = (odd_voter_count(serving), odd_voter_count(nodes.len()));
    if voters < min_voters || voters > max_voters || voters.is_multiple_of(2) {
        found.push((Lack::Replica, format!("{voters} of {min_voters} voters are in place")));
    }
    let missing = nodes
        .iter()
        .filter(|n| !group.voters.contains(&n.name) && !group.learners.contains(&n.name))
        .count();
    if missing > 0 {
        found.push((Lack::Replica, format!("{missing} of {} replicas are missing", nodes.len())));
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
    use holdfast_node_cluster::summary::Diagnosis;
    use holdfast_schema::protection::Protection;

    use super::*;

    fn node(name: &str) -> NodeStatus {
        NodeStatus {
            revision: None,
            version: None,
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

    fn examine(
        nodes: &[NodeStatus],
        groups: &[RaftGroupStatus],
        summary: Summary,
        unprotected: &[Unprotected],
    ) -> Unsettled {
        let summaries = &[(DirectorId(1), Arc::new(summary))].into();
        let members = Members {
            nodes,
            tie_breaker: None,
            awaited: &[],
            summaries,
            groups,
            is_placed: false,
            planned: &[],
            majority_remedy: "",
        };
        let mut found = members.unsettled(&[]);
        members.check_protection(unprotected, &mut found);
        found
    }

    fn serving() -> Summary {
        Summary { announces: true, caught_up: true, ..Summary::default() }
    }

    fn check(nodes: &[NodeStatus], groups: &[RaftGroupStatus]) -> Vec<String> {
        examine(nodes, groups, serving(), &[]).reasons
    }

    fn kinds(found: &Unsettled) -> Vec<FindingKind> {
        found.faults.iter().map(|finding| finding.kind).collect()
    }

    /// The faults when the first director has no witness, and the last has this state.
    fn without_witness(
        size: usize,
        coverage: Coverage,
        state: MemberState,
        up: bool,
    ) -> Vec<FindingKind> {
        let mut nodes = Vec::from_iter(["a", "b", "c"][..size].iter().map(|name| node(name)));
        let shortfall = Some(Shortfall::Silent);
        nodes[0].protection = Some(Protection { coverage, shortfall, is_isolated: false });
        nodes[size - 1] = NodeStatus { state, up, ..nodes[size - 1].clone() };
        let entry =
            Unprotected { is_failure: true, directors: vec!["a".to_owned()], ..Default::default() };
        let found = examine(&nodes, &[], serving(), &[entry]);
        assert_eq!(found.steps.len() + found.faults.len(), found.reasons.len());
        assert!(!found.reasons.is_empty());
        kinds(&found)
    }

    #[test]
    fn planned_loss_of_protection_is_no_finding() {
        use MemberState::{Drained, Draining, Joining};
        for (state, up) in [(Drained, false), (Drained, true), (Draining, true), (Joining, true)] {
            assert_eq!(without_witness(2, Coverage::Nothing, state, up), [], "{state:?}");
        }
        assert_eq!(without_witness(3, Coverage::Director, Drained, false), []);
    }

    #[test]
    fn unplanned_loss_of_protection_is_a_problem() {
        use FindingKind::{DirectorDown, Unprotected};
        use MemberState::{Active, Drained, Draining};
        assert_eq!(
            without_witness(2, Coverage::Nothing, Active, false),
            [DirectorDown, Unprotected]
        );
        assert_eq!(
            without_witness(2, Coverage::Nothing, Draining, false),
            [DirectorDown, Unprotected]
        );
        assert_eq!(without_witness(2, Coverage::Nothing, Active, true), [Unprotected]);
        assert_eq!(without_witness(3, Coverage::Nothing, Drained, false), [Unprotected]);
    }

    #[test]
    fn majority_is_lost_even_if_the_missing_voters_are_drained() {
        let off = |name| NodeStatus { state: MemberState::Drained, up: false, ..node(name) };
        let groups = [group(&["a", "b", "c"], &[])];
        let faults = |nodes: &[NodeStatus]| kinds(&examine(nodes, &groups, serving(), &[]));
        assert_eq!(faults(&[node("a"), node("b"), off("c")]), []);
        assert_eq!(faults(&[node("a"), off("b"), off("c")]), [FindingKind::NoMajority]);
    }

    #[test]
    fn starting_director_waits_for_first_heartbeats() {
        let nodes = &[node("a"), NodeStatus { id: 2, up: false, ..node("b") }];
        let (summaries, groups) = (&BTreeMap::new(), &[group(&["b"], &["a"])]);
        let awaited = &[DirectorId(2)];
        let starting = Members {
            nodes,
            tie_breaker: None,
            awaited,
            summaries,
            groups,
            is_placed: false,
            planned: &[],
            majority_remedy: "",
        };
        assert_eq!(kinds(&starting.unsettled(&[])), []);
        let running = Members { awaited: &[], ..starting };
        assert_eq!(
            kinds(&running.unsettled(&[])),
            [FindingKind::DirectorDown, FindingKind::NoMajority]
        );
    }

    #[test]
    fn tie_breaker_that_is_down_is_a_problem() {
        let tie_breaker = NodeStatus { state: MemberState::Drained, up: false, ..node("t") };
        let members = Members {
            nodes: &[],
            tie_breaker: Some(&tie_breaker),
            awaited: &[],
            summaries: &BTreeMap::new(),
            groups: &[],
            is_placed: false,
            planned: &[],
            majority_remedy: "",
        };
        assert_eq!(kinds(&members.unsettled(&[])), [FindingKind::DirectorDown]);
    }

    #[test]
    fn only_a_lasting_election_is_a_fault() {
        let groups = [RaftGroupStatus { leader: None, ..group(&["a"], &[]) }];
        for (lacks_leader, expected) in [(false, &[][..]), (true, &[FindingKind::NoMajority])] {
            let diagnosis = Some(Diagnosis { lacks_leader, ..Diagnosis::default() });
            let found = examine(&[node("a")], &groups, Summary { diagnosis, ..serving() }, &[]);
            assert_eq!(kinds(&found), expected);
        }
    }

    #[test]
    fn only_control_group_needs_every_director_when_placed() {
        let shard = group(&["a", "b", "c"], &[]);
        let groups = [RaftGroupStatus { name: "control".to_owned(), ..shard.clone() }, shard];
        assert_eq!(
            raft_problems(&["a", "b", "c", "d"].map(node), &groups, true),
            [(Lack::Replica, "control: 1 of 4 replicas are missing".to_owned())]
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
        assert_eq!(examine(&nodes[1..2], &[], summary, &[]).steps, ["b is not ready: no rule"]);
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
        for g in groups.iter_mut() {
            g.leader = None;
        }
        let no_majority = "all Raft groups: no majority: 1 of 3 voters up; b, c down";
        assert_eq!(check(&nodes, &groups), ["b is down", "c is down", no_majority]);
        for n in nodes.iter_mut() {
            n.up = true;
        }
        groups[0].leader = Some("a".to_owned());
        groups[16].leader = Some("a".to_owned());
        assert_eq!(check(&nodes, &groups), ["15 Raft groups (shard-1 to shard-15): no leader"]);
    }
}
