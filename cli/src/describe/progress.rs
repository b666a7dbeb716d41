//! Describes a drain, and a change that awaits confirmation.

use holdfast_admin::{ClusterStatus, NodeStatus, PendingStatus, ProxyCondition};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::format_millis;
use holdfast_schema::protection::Shortfall;

/// Describes a step of a director's drain.
pub fn drain_activity(step: &str) -> &str {
    match step {
        "flushing" => "replicating every session",
        "moving-votes" => "moving its votes",
        "vips-worse" => "moving clients to other directors",
        "lips-worse" => "moving replies to other directors",
        "quiet" => "waiting for the last packets",
        "proxy" => "waiting for the proxy on its machine",
        "moving-replicas" => "moving its replicas to other directors",
        other => other,
    }
}

/// Returns a sentence that states whether a drained director may be switched off.
pub fn switch_off_advice(cluster: &ClusterStatus, name: &str) -> String {
    let others = |n: &&NodeStatus| n.up && n.name != name;
    let up = |voter: &&String| {
        cluster.nodes.iter().chain(&cluster.tie_breaker).filter(others).any(|n| n.name == **voter)
    };
    if !cluster
        .nodes
        .iter()
        .filter(others)
        .any(|n| n.state == MemberState::Active && n.ready == Some(true))
    {
        return format!("{name} must not be switched off: no other director is serving");
    }
    let mut local = cluster.proxies.iter().filter(|proxy| proxy.director.as_deref() == Some(name));
    if let Some(proxy) = local.find(|proxy| proxy.state != ProxyCondition::Drained) {
        return format!(
            "{name} must not be switched off: proxy {} on its machine is {}",
            proxy.name, proxy.state
        );
    }
    let address = cluster.nodes.iter().find(|node| node.name == name).map(|node| node.address.ip());
    let mut local = cluster.backends.iter().filter(|backend| Some(backend.address.ip()) == address);
    if let Some(backend) = local.find(|b| !b.draining && b.healthy != Some(false)) {
        return format!(
            "{name} must not be switched off: backend {}/{} on its machine is not drained",
            backend.group, backend.name
        );
    }
    if cluster.placement_of(name).is_some_and(|placed| placed.leaving > 0) {
        return format!("{name} must not be switched off: its replicas are still moving");
    }
    // A lasting failure is no obstacle, because its repair may need this director to be off.
    let mut failures = cluster.unprotected.iter().filter(|entry| entry.is_failure);
    if let Some(failure) = failures.find(|entry| entry.reason == Shortfall::Copying.label()) {
        return format!("{name} must not be switched off: {} are unprotected", failure.subject);
    }
    // For each Raft group, count how many more voters it could lose once this director is off. The advice is based on
    // the group with the smallest count.
    let spare = |voters: &Vec<String>| {
        let remaining = voters.iter().filter(up).count() as i64;
        remaining - (voters.len() / 2 + 1) as i64
    };
    let voter_sets =
        cluster.groups.iter().map(|g| &g.voters).filter(|v| v.iter().any(|n| n == name));
    match voter_sets.map(spare).min() {
        Some(..0) => {
            format!("{name} must not be switched off: without its vote there is no majority")
        }
        Some(0) => format!(
            "{name} may be switched off; until it is back, the loss of another director leaves no majority"
        ),
        _ if cluster.nodes.iter().filter(others).count() == 1 => {
            format!("{name} may be switched off; until it is back, new connections are unprotected")
        }
        _ => format!("{name} may be switched off"),
    }
}

/// Describes the change that awaits confirmation.
pub fn pending_text(pending: &PendingStatus) -> String {
    let PendingStatus { revision, rolls_back_to: to, remaining_ms, problem } = pending;
    let left = match remaining_ms.div_ceil(1_000) {
        _ if problem.is_some() => {
            return format!("revision {revision} was not confirmed; ROLLBACK TO {to} OVERDUE");
        }
        0 => return format!("revision {revision} was not confirmed; rolling back to {to}"),
        seconds if seconds < 60 || seconds % 60 == 0 => format_millis(seconds * 1_000),
        seconds => format!("{}m{}s", seconds / 60, seconds % 60),
    };
    format!("revision {revision} awaits `holdfast config confirm`; rollback to {to} in {left}")
}
