//! Refuses a configuration that uses a key which a director or a proxy does not support. A key level is a version of the
//! set of configuration keys; every director reports its level to the others.

use holdfast_admin::ErrorCode;
use holdfast_node_backends::proxy_reports::Registry;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::format::unsupported_key;
use holdfast_schema::cluster::{ClusterState, Member};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::format::Format;

use super::error::ApiError;

/// Returns a member's `KEY_LEVEL`, the version of the set of configuration keys that it supports.
fn level(node: &Node, cluster: &ClusterState, member: &Member) -> u16 {
    match node.summaries.get(member.id) {
        _ if node.me() == Some(member.id) => KEY_LEVEL,
        Some(summary) => summary.key_level.unwrap_or_default(),
        None => least_level(cluster.format),
    }
}

/// The key level of the oldest release that can be a member of a cluster in this format.
fn least_level(format: Format) -> u16 {
    if format < Format::TWELFTH { 8 } else { 9 }
}

/// Fails unless every member supports every key of `spec`.
pub(super) fn require(
    node: &Node,
    cluster: &ClusterState,
    spec: &ClusterSpec,
) -> Result<(), ApiError> {
    // This director cannot send keys that it does not know to a client, so the client's change would erase them.
    let problem = unsupported_key(&cluster.spec)
        .map(|problem| format!("director {}: {problem}", node.spec.id));
    let members: Vec<(&str, u16)> =
        cluster.members.values().map(|m| (m.name.as_str(), level(node, cluster, m))).collect();
    match problem.or_else(|| unsupported(spec, &members)) {
        Some(message) => {
            let hint = "upgrade or start the directors that are named; nothing was changed";
            Err(ApiError::new(ErrorCode::Precondition, message, hint))
        }
        None => Ok(()),
    }
}

/// Fails if a proxy that has reported its key level does not support a key of `spec`.
pub(super) fn require_of_proxies(
    reports: &Registry,
    cluster: &ClusterState,
    spec: &ClusterSpec,
) -> Result<(), ApiError> {
    let level = |name: &String| Some((name.clone(), reports.get(name).latest()?.key_level));
    let levels: Vec<(String, u16)> = cluster.proxies.enrolled.keys().filter_map(level).collect();
    let Some(message) = unsupported_by_proxies(spec, &levels) else { return Ok(()) };
    let hint = "upgrade or remove the proxies that are named; nothing was changed";
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

/// Describes a key that some proxies do not support. `levels` holds each proxy's name and key level.
fn unsupported_by_proxies(spec: &ClusterSpec, levels: &[(String, u16)]) -> Option<String> {
    let lowest = levels.iter().map(|(_, level)| *level).min().filter(|level| *level < KEY_LEVEL)?;
    let key = holdfast_node_http::proxies::unsupported_key(spec, lowest)?;
    let older = levels.iter().filter(|(_, level)| *level < key.since);
    let names: Vec<&str> = older.map(|(name, _)| name.as_str()).collect();
    Some(format!("{key} is not supported by proxy {}", names.join(", ")))
}

/// Describes the first key that some members do not support. `members` holds each member's name and key level.
fn unsupported(spec: &ClusterSpec, members: &[(&str, u16)]) -> Option<String> {
    let lowest = members.iter().map(|(_, level)| *level).min()?;
    let key = spec.keys_above(lowest).into_iter().next()?;
    let names: Vec<&str> =
        members.iter().filter(|(_, level)| *level < key.since).map(|(name, _)| *name).collect();
    Some(format!("{key} is not supported by director {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use holdfast_config::{parse_cluster, reference::EXAMPLE_CLUSTER};
    use holdfast_schema::config::{NoBackend, Scheduler, Value};

    use super::*;

    #[test]
    fn refusal_names_older_proxy() {
        let spec = holdfast_node_fixture::with_proxies().spec;
        let levels = [("p1".to_owned(), KEY_LEVEL), ("p2".to_owned(), 4)];
        let message = unsupported_by_proxies(&spec, &levels).unwrap();
        assert!(
            message.ends_with("of listener \"site\" is not supported by proxy p2"),
            "{message}"
        );
        assert_eq!(unsupported_by_proxies(&spec, &levels[..1]), None);
    }

    #[test]
    fn refusal_names_key_and_older_members() {
        let mut spec = parse_cluster(EXAMPLE_CLUSTER, "").unwrap();
        let members = [("d1", 4), ("d2", 3), ("d3", 1)];
        assert_eq!(unsupported(&spec, &members), None);
        spec.listeners[0].options.scheduler = Scheduler::RoundRobin;
        let expected = "`scheduler` of listener \"web\" is not supported by director d2, d3";
        assert_eq!(unsupported(&spec, &members).as_deref(), Some(expected));
        assert_eq!(unsupported(&spec, &members[..1]), None);
    }

    #[test]
    fn silent_member_may_run_the_previous_release() {
        let mut spec = parse_cluster(EXAMPLE_CLUSTER, "").unwrap();
        spec.listeners[0].options.no_backend = NoBackend::Withdraw;
        let refuses = |format| unsupported(&spec, &[("d2", least_level(format))]).is_some();
        assert_eq!([Format::OLDEST_SERVED, Format::NEWEST].map(refuses), [true, false]);
    }

    #[test]
    fn key_of_later_release_is_a_problem() {
        let mut spec = parse_cluster(EXAMPLE_CLUSTER, "").unwrap();
        assert_eq!(unsupported_key(&spec), None);
        spec.groups[0].backends[1].unknown.insert("zone".to_owned(), Value::text("a"));
        assert!(unsupported_key(&spec).unwrap().contains("`zone` of backend \"web/web-2\""));
    }
}
