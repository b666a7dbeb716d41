//! Checks whether the control group can commit changes. Admin commands use this check to report a missing majority
//! immediately instead of timing out.

use std::time::Duration;

use holdfast_admin::ErrorCode;
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{ClusterState, DirectorId};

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

/// Whether this director learns of the control group's changes. That requires the group's leader and a majority of its
/// voters to be up.
pub fn is_current(node: &Node) -> bool {
    let (groups, peers) = (node.store.groups(), node.store.control_peers());
    let leader = groups.first().filter(|control| control.halted.is_none()).and_then(|c| c.leader);
    let is_up = |id| node.me() == Some(id) || peers.iter().any(|peer| peer.id == id && peer.up);
    leader.is_some_and(is_up) && check_majority(node).is_ok()
}

/// The advice for the operator while the voting director of a pair is down.
const PAIR_HINT: &str = "start the other director, or run `holdfast cluster take-over` on this one";

/// The warning for a pair whose voting director is down.
pub fn pair_warning(node: &Node) -> Option<String> {
    (is_pair(node) && check_majority(node).is_err())
        .then(|| format!("the configuration cannot be changed: {PAIR_HINT}"))
}

fn is_pair(node: &Node) -> bool {
    node.cluster().is_some_and(|cluster| cluster.is_bare_pair())
}

fn refusal(reason: &str, is_pair: bool) -> ApiError {
    ApiError::new(
        ErrorCode::Unavailable,
        format!("nothing was changed: {reason}"),
        match is_pair {
            true => PAIR_HINT,
            false => {
                "bring a majority of the voters up again; if they never come back: `holdfast cluster recover`"
            }
        },
    )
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
