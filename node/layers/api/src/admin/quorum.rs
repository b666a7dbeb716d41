//! Checks whether the control group can commit changes. Admin commands use this check to report a missing majority
//! immediately instead of timing out.

use std::time::Duration;

use holdfast_admin::ErrorCode;
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member};
use holdfast_state_store::control::target_voter_count;

use super::error::ApiError;
use super::settled::require_majority;

/// The time for which a majority of the voters may be unreachable before a command is refused. The delay allows for a
/// voter that is merely restarting.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Fails if no majority of the control group's voters is up.
pub async fn require(node: &Node) -> Result<(), ApiError> {
    node.wait_until(GRACE_PERIOD, || check_majority(node).is_ok()).await;
    check_majority(node).map_err(|reason| refusal(&reason, is_pair(node)))
}

/// Fails if switching `member` off after its drain would cost the majority.
pub async fn require_without(node: &Node, member: &Member) -> Result<(), ApiError> {
    let problem = || {
        let peers = node.store.control_peers();
        let is_up = |id| peers.iter().find(|peer| peer.id == id).is_none_or(|peer| peer.up);
        shutdown_problem(&*node.cluster()?, member, is_up)
    };
    node.wait_until(GRACE_PERIOD, || problem().is_none()).await;
    let Some(message) = problem() else { return Ok(()) };
    let hint = "start the members that are down, remove those that are lost, or repeat with --force REASON";
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

/// Describes what would stop if `member` were switched off after its votes have moved.
fn shutdown_problem(
    cluster: &ClusterState,
    member: &Member,
    is_up: impl Fn(DirectorId) -> bool,
) -> Option<String> {
    let all = cluster.control_members().count();
    let down = cluster.control_members().filter(|m| !is_up(m.id));
    let down: Vec<&str> = down.map(|m| m.name.as_str()).collect();
    // The drain of the last running director is refused because no other director would serve.
    if down.is_empty() || !is_up(member.id) || all - down.len() == 1 {
        return None;
    }
    let remaining = all - down.len() - 1;
    let effect = if remaining <= target_voter_count(remaining + 1, all) / 2 {
        "the configuration could not be changed".to_owned()
    } else {
        // Leases need a majority of all members, and not only of the voters.
        let (name, _) = cluster.groups.iter().find(|(_, group)| group.spec.single_active)?;
        (remaining <= all / 2).then(|| format!("group {name} would not serve"))?
    };
    Some(format!(
        "switching {} off would leave no majority ({remaining} of {all} members would remain; {} down), so {effect}",
        member.name,
        down.join(", ")
    ))
}

/// Whether this director learns of the control group's changes. That requires the group's leader and a majority of its
/// voters to be up.
pub fn is_current(node: &Node) -> bool {
    let (groups, peers) = (node.store.groups(), node.store.control_peers());
    let leader = groups.first().filter(|control| control.halted.is_none()).and_then(|c| c.leader);
    let is_up = |id| node.me() == Some(id) || peers.iter().any(|peer| peer.id == id && peer.up);
    leader.is_some_and(is_up) && check_majority(node).is_ok()
}

/// The remedy for a lost majority.
pub fn remedy(is_pair: bool) -> &'static str {
    if is_pair {
        "start the other director, or run `holdfast cluster take-over` on this one"
    } else {
        "bring a majority of the voters up again; if they never come back: `holdfast cluster recover`"
    }
}

fn is_pair(node: &Node) -> bool {
    node.cluster().is_some_and(|cluster| cluster.is_bare_pair())
}

fn refusal(reason: &str, is_pair: bool) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, format!("nothing was changed: {reason}"), remedy(is_pair))
}

fn check_majority(node: &Node) -> Result<(), String> {
    // A removed director sees all peers as down, because they no longer communicate with it. Skip the check in that
    // case, so that the command fails with the more accurate error that this director was removed.
    let Some(cluster) = node.cluster().filter(|_| node.store.eviction_reason().is_none()) else {
        return Ok(());
    };
    let groups = node.store.groups();
    // During a change of voters (joint consensus), a commit needs a majority of both the old and the new voters. Only
    // the leader knows both sets, so skip the check.
    let Some(control) = groups.first().filter(|control| !control.joint) else { return Ok(()) };
    let peers = node.store.control_peers();
    let up = |id: &DirectorId| peers.iter().find(|p| p.id == *id).is_none_or(|p| p.up);
    require_majority(control.voters.iter().map(|id| (name(&cluster, id), up(id))))
}

fn name<'c>(cluster: &'c ClusterState, id: &DirectorId) -> &'c str {
    cluster.control_member(*id).map_or("a director that was removed", |m| m.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problem of switching off the first of `all` directors while the last `down` directors are down.
    fn problem(all: u32, down: u32, single_active: bool) -> Option<String> {
        let mut cluster = holdfast_node_fixture::with_proxies();
        let member = |n| {
            let address = "192.0.2.1:7411".parse().unwrap();
            let name = format!("d{n}");
            holdfast_state_store::control::founder(DirectorId(n), name, address, [0; 32], vec![])
        };
        cluster.members = (1..=all).map(|n| (DirectorId(n), member(n))).collect();
        cluster.groups.get_mut("web").unwrap().spec.single_active = single_active;
        shutdown_problem(&cluster, &member(1), |id| id.0 <= all - down)
    }

    #[test]
    fn shutdown_must_leave_a_majority() {
        for (all, down) in [(1, 0), (2, 0), (3, 0), (4, 1), (5, 1), (5, 2), (3, 3)] {
            assert_eq!(problem(all, down, false), None, "{down} of {all} down");
        }
        assert!(problem(3, 1, false).unwrap().contains("1 of 3 members would remain; d3 down"));
        assert!(problem(5, 3, false).is_some());
    }

    #[test]
    fn shutdown_must_leave_a_majority_for_leases() {
        assert_eq!([problem(2, 0, true), problem(5, 1, true)], [None, None]);
        assert!(problem(4, 1, true).unwrap().contains("group web would not serve"));
    }

    #[test]
    fn refusal_reports_voter_counts() {
        assert!(require_majority([("d1", true), ("d2", true), ("d3", false)].into_iter()).is_ok());
        assert!(require_majority([("d1", true)].into_iter()).is_ok());
        let reason =
            require_majority([("d1", true), ("d2", false), ("d3", false)].into_iter()).unwrap_err();
        let error = refusal(&reason, false).0;
        assert_eq!(error.code.exit_code(), 5);
        assert_eq!(
            error.message,
            "nothing was changed: no majority: 1 of 3 voters up; d2, d3 down"
        );
    }
}
