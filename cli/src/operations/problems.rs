//! Derives problems and warnings from a director's status, and decides whether a drained director may be switched off.
//! This module does no I/O.

use std::collections::HashSet;

use holdfast_admin::{
    Announcement, BackendStatus, ClusterStatus, ListenerStatus, NodeStatus, PendingStatus,
    ProxyCondition, ProxyStatus, Status,
};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::format_millis;

/// Maximum number of backend warnings to list. Further warnings are only counted.
const MAX_BACKEND_WARNINGS: usize = 5;

/// The warning for a cluster without a leader. In such a cluster, a backend that fails is not removed from the
/// forwarding tables.
pub const STALE_HEALTH_MESSAGE: &str =
    "each director follows its own health checks: the control group has no leader";

/// Lists the reasons why the responding director is not ready, and why its cluster has not settled. A cluster has
/// settled when all directors are up and serving, and no change is in progress.
pub fn director_problems(status: &Status) -> Vec<String> {
    let unready = format!("{} is not ready", status.director);
    let mut problems: Vec<String> =
        status.not_ready.iter().map(|reason| format!("{unready}: {reason}")).collect();
    match &status.cluster {
        None => problems.push(format!("{} belongs to no cluster yet", status.director)),
        Some(cluster) if !cluster.settled => {
            // Skip the reasons that were already added above from the director's own `not_ready` list.
            let already_listed = |reason: &&String| {
                !status.not_ready.is_empty() && reason.starts_with(&unready)
                    || status.not_ready.contains(reason)
            };
            problems
                .extend(cluster.unsettled.iter().filter(|reason| !already_listed(reason)).cloned());
            if problems.is_empty() {
                problems.push("the cluster has not settled".to_owned());
            }
        }
        Some(_) => {}
    }
    problems
}

/// The remedy for one of the [`director_problems`], if that problem is about unprotected connections.
pub fn protection_remedy<'c>(cluster: &'c ClusterStatus, problem: &str) -> Option<&'c str> {
    let entry = cluster.unprotected.iter().find(|entry| entry.to_string() == *problem)?;
    Some(&entry.remedy)
}

/// Lists the failure domains whose loss would leave Raft groups without a majority.
pub fn domain_problems(cluster: &ClusterStatus) -> impl Iterator<Item = String> {
    cluster.placement.iter().flat_map(|placement| &placement.majorities).map(|(domain, groups)| {
        let plural = if *groups == 1 { "" } else { "s" };
        format!("failure domain {domain} has the majority of {groups} Raft group{plural}")
    })
}

/// The remedy for [`domain_problems`].
pub const DOMAIN_REMEDY: &str = "spread the directors evenly over at least three failure domains";

fn listener_text(listener: &ListenerStatus) -> String {
    let protocol = listener.proxied.unwrap_or(listener.protocol.into());
    format!("listener {} ({protocol} {})", listener.name, listener.front_text())
}

/// Lists the listeners whose new connections go to backup backends.
pub fn backup_warnings(cluster: &ClusterStatus) -> impl Iterator<Item = String> {
    cluster.listeners.iter().flatten().filter(|listener| listener.served_by_backups).map(|l| {
        format!("{} is served by the backup backends of group {}", listener_text(l), l.group)
    })
}

/// Lists the listeners that take no new connections. Returns `None` if the director's version of Holdfast does not
/// report the state of listeners.
pub fn service_problems(cluster: &ClusterStatus) -> Option<Vec<String>> {
    let describe = |listener: &ListenerStatus| {
        let reason = listener.problem.as_ref()?;
        let effect = match listener.proxied {
            Some(_) => "cannot serve its clients",
            None => "takes no new connections",
        };
        Some(format!("{} {effect}: {reason}", listener_text(listener)))
    };
    let listeners = cluster.listeners.as_ref()?;
    let mut live = cluster.nodes.iter().filter(|node| node.up);
    let withdrawn = live.all(|node| node.announcement == Some(Announcement::Withdrawn));
    let unannounced = (withdrawn && !listeners.is_empty())
        .then(|| "no reachable director announces the VIPs".to_owned());
    Some(unannounced.into_iter().chain(listeners.iter().filter_map(describe)).collect())
}

/// Lists warnings about two kinds of backend: unhealthy backends whose listeners can still use other backends, and
/// other backends that have a problem, such as a check that cannot run.
pub fn backend_warnings(cluster: &ClusterStatus) -> Vec<String> {
    let listeners = cluster.listeners.as_deref().unwrap_or_default();
    let failed_groups: HashSet<&String> = listeners
        .iter()
        .filter(|l| l.problem.is_some() && l.proxied.is_none())
        .map(|l| &l.group)
        .collect();
    let unhealthy = cluster.backends.iter().filter(|b| b.healthy == Some(false) && !b.draining);
    let mut warnings: Vec<String> = unhealthy
        .filter(|b| !failed_groups.contains(&b.group) && !b.may_fail_check())
        .map(|b| {
            let reason = b.reason.as_ref().map_or_else(String::new, |reason| format!(": {reason}"));
            format!("backend {}/{} is unhealthy{reason}", b.group, b.name)
        })
        .collect();
    let more = warnings.len().saturating_sub(MAX_BACKEND_WARNINGS);
    if more > 1 {
        warnings.truncate(MAX_BACKEND_WARNINGS);
        warnings.push(format!("{more} more backends are unhealthy: `holdfast backend list`"));
    }
    let others = cluster.backends.iter().filter(|b| b.healthy != Some(false) && !b.draining);
    let describe_problem =
        |b: &BackendStatus| Some(format!("backend {}/{}: {}", b.group, b.name, b.reason.as_ref()?));
    warnings.extend(others.filter_map(describe_problem).take(MAX_BACKEND_WARNINGS));
    if cluster.leader.is_none() && !cluster.backends.is_empty() {
        warnings.push(STALE_HEALTH_MESSAGE.to_owned());
    }
    warnings
}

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
    if let Some(failure) = failures.find(|entry| entry.reason == "recovering") {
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

/// Lists the proxies' problems.
pub fn proxy_warnings(proxies: &[ProxyStatus]) -> impl Iterator<Item = String> {
    proxies.iter().flat_map(|proxy| {
        proxy.problems.iter().map(move |problem| format!("proxy {}: {problem}", proxy.name))
    })
}

/// Names the proxy without which a cluster of several directors would serve no HTTP.
pub fn sole_proxy(cluster: &ClusterStatus) -> Option<String> {
    let mut serving = cluster.proxies.iter().filter(|proxy| proxy.state.receives_connections());
    let sole = serving.next().filter(|_| serving.next().is_none() && cluster.nodes.len() > 1)?;
    cluster.listeners.iter().flatten().any(|listener| listener.proxied.is_some()).then(|| {
        format!(
            "only proxy {} serves, so HTTP and HTTPS would fail with its machine\n remedy: undrain or start another proxy, \
             or run `holdfast setup --proxy` on another director",
            sole.name
        )
    })
}

/// Lists the listeners with many server errors.
pub fn http_problems(cluster: &ClusterStatus) -> impl Iterator<Item = String> {
    cluster.listeners.iter().flatten().filter_map(|l| {
        Some(format!(
            "{} fails requests: {}; `holdfast top` shows the rules and backends",
            listener_text(l),
            http_errors(cluster, &l.name)?
        ))
    })
}

/// Describes a listener's server errors, if there are many.
pub fn http_errors(cluster: &ClusterStatus, listener: &str) -> Option<String> {
    cluster.http.as_ref()?.listeners.get(listener)?.errors()
}

/// The problems and warnings that `holdfast status` shows.
pub fn all(status: &Status) -> [Vec<String>; 2] {
    let outages = status.cluster.iter().flat_map(|cluster| cluster.outages.iter().flatten());
    let mut found: Vec<String> = outages.map(ToString::to_string).collect();
    let mut warnings = status.warnings.clone();
    warnings.retain(|warning| !found.contains(warning));
    found.extend(director_problems(status));
    if let Some(cluster) = &status.cluster {
        found.extend(service_problems(cluster).unwrap_or_default());
        found.extend(http_problems(cluster).chain(domain_problems(cluster)));
        warnings.extend(cluster.pending.iter().map(pending_text));
        warnings.extend(proxy_warnings(&cluster.proxies));
        warnings.extend(backup_warnings(cluster));
        warnings.extend(backend_warnings(cluster));
    }
    [found, warnings]
}
