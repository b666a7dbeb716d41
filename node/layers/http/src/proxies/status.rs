//! Derives the state of each proxy from the cluster's state, the proxy's health and its reports.

use std::collections::{BTreeMap, HashMap};

use holdfast_admin::{Finding, FindingKind, ProxyCondition, ProxyStatus};
use holdfast_node_backends::proxy_reports::Known;
use holdfast_node_os::clock::{mono_ms, unix_ms};
use holdfast_schema::cluster::{BackendId, ClusterState, PROXY_GROUP, Proxy};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::proxy::{ProxyReport, ProxyState};

use super::Proxies;
use super::unsupported_key;

/// The enrolled proxies, followed by those that have only a token.
pub fn all(proxies: &Proxies, cluster: &ClusterState) -> Vec<ProxyStatus> {
    if cluster.proxies.is_empty() {
        return Vec::new();
    }
    let health = proxies.health.view_for(!proxies.node.has_leader());
    let local = proxies.health.runner.local();
    let busy = proxies.reports.busy_backends();
    let mut names = HashMap::new();
    for (group, g) in &cluster.groups {
        let backends = g.backends.iter().filter(|(_, backend)| busy.contains(&backend.id));
        names.extend(backends.map(|(name, backend)| (backend.id, format!("{group}/{name}"))));
    }
    let enrolled = cluster.proxies.enrolled.iter().map(|(name, proxy)| {
        let id = cluster.groups.get(PROXY_GROUP).and_then(|g| Some(g.backends.get(name)?.id));
        let healthy = id.and_then(|id| health.healthy.get(&id).copied());
        let reason = id.and_then(|id| local.get(&id)?.explanation(healthy));
        let known = proxies.reports.get(name);
        let state = condition(proxy, &known, healthy, mono_ms());
        let mut status = describe(cluster, (name, proxy), state, &known, &names);
        status.problems.splice(0..0, problem(state, reason));
        status
    });
    let waiting = cluster.proxies.tokens.iter();
    let waiting = waiting.filter(|(name, _)| !cluster.proxies.enrolled.contains_key(*name));
    let waiting = waiting.map(|(name, slot)| {
        let expired = (slot.expires_at_s <= unix_ms() / 1_000).then(|| {
            format!(
                "its token has expired; run `holdfast proxy add {name}` or `proxy remove {name}`"
            )
        });
        ProxyStatus {
            name: name.clone(),
            problems: expired.into_iter().collect(),
            ..Default::default()
        }
    });
    enrolled.chain(waiting).collect()
}

/// Reports the proxies' problems, and the proxy without which a cluster of several directors would serve no HTTP.
pub fn findings(proxies: &[ProxyStatus], cluster: &ClusterState) -> Vec<Finding> {
    let mut found = Vec::new();
    for ProxyStatus { name, problems, .. } in proxies {
        found.extend(problems.iter().map(|problem| {
            FindingKind::Proxy.warning(
                format!("proxy {name}"),
                format!("proxy {name}: {problem}"),
                "see `holdfast proxy list`, and `journalctl -u holdfast-proxy` on its machine",
            )
        }));
    }
    let serving = Vec::from_iter(proxies.iter().filter(|proxy| proxy.state.receives_connections()));
    if let [ProxyStatus { name, .. }] = serving[..]
        && cluster.members.len() > 1
        && cluster.spec.listeners.iter().any(|listener| listener.protocol.is_proxied())
    {
        found.push(FindingKind::Proxy.note(
            format!("proxy {name}"),
            format!("only proxy {name} serves, so HTTP and HTTPS would fail with its machine"),
            "undrain or start another proxy, or run `holdfast setup --proxy` on another director",
        ));
    }
    found
}

/// The proxies that receive new connections, but have not reported that they have applied this state.
pub fn behind(proxies: &Proxies, cluster: &ClusterState) -> Vec<String> {
    let is_behind = |proxy: &ProxyStatus| {
        let applied = proxies.reports.get(&proxy.name).latest().map(|report| report.position);
        proxy.state.receives_connections() && applied < Some(cluster.position())
    };
    all(proxies, cluster).into_iter().filter(is_behind).map(|proxy| proxy.name).collect()
}

/// The reasons why the proxies keep the cluster from being settled. A failed proxy is not a reason, just as a failed
/// backend is not.
pub fn unsettled(proxies: &[ProxyStatus], revision: u64) -> impl Iterator<Item = String> {
    proxies.iter().filter_map(move |ProxyStatus { name, state, revision: applied, .. }| {
        match (state, applied) {
            (ProxyCondition::Starting | ProxyCondition::Draining, _) => {
                Some(format!("proxy {name} is {state}"))
            }
            (ProxyCondition::Serving, Some(applied)) if *applied < revision => Some(format!(
                "proxy {name} still uses configuration revision {applied}, not {revision}"
            )),
            _ => None,
        }
    })
}

fn condition(proxy: &Proxy, known: &Known, healthy: Option<bool>, now_ms: u64) -> ProxyCondition {
    let processes = known.processes();
    if proxy.drain.is_some() {
        // A proxy that answers checks but does not report may still have connections.
        let is_drained = if processes.is_empty() {
            healthy == Some(false)
        } else {
            processes.iter().all(|p| p.connections == 0 && p.state != ProxyState::Serving)
        };
        return if is_drained { ProxyCondition::Drained } else { ProxyCondition::Draining };
    }
    let is_starting =
        !processes.is_empty() && processes.iter().all(|p| p.state == ProxyState::Starting);
    match healthy {
        _ if known.is_stopping(now_ms) => ProxyCondition::Stopping,
        _ if is_starting => ProxyCondition::Starting,
        None => ProxyCondition::Starting,
        Some(false) => ProxyCondition::Unhealthy,
        Some(true) if processes.is_empty() => ProxyCondition::Disconnected,
        Some(true) => ProxyCondition::Serving,
    }
}

/// Explains a state that needs the operator's attention. `reason` is the result of this director's health check.
fn problem(state: ProxyCondition, reason: Option<String>) -> Option<String> {
    match state {
        ProxyCondition::Unhealthy => Some(format!(
            "its health check fails{}; check that holdfast-proxy runs, and that the directors can reach its status \
             port",
            reason.map_or_else(String::new, |reason| format!(" ({reason})"))
        )),
        ProxyCondition::Disconnected => Some(
            "it serves clients, but does not report to this director; check that it can reach the director's \
             `peer-address` with TCP"
                .to_owned(),
        ),
        _ => None,
    }
}

fn describe(
    cluster: &ClusterState,
    (name, proxy): (&String, &Proxy),
    state: ProxyCondition,
    known: &Known,
    backend_names: &HashMap<BackendId, String>,
) -> ProxyStatus {
    let processes = known.processes();
    let current = known.latest().filter(|_| !processes.is_empty());
    let mut requests: BTreeMap<String, u64> = BTreeMap::new();
    for (id, count) in processes.iter().flat_map(|process| &process.requests) {
        if let Some(backend) = backend_names.get(id) {
            let total = requests.entry(backend.clone()).or_default();
            *total = total.saturating_add(*count);
        }
    }
    let older = current.filter(|report| report.key_level < KEY_LEVEL);
    let unsupported = older.and_then(|report| unsupported_key(&cluster.spec, report.key_level));
    let unsupported = unsupported.map(|key| {
        format!("it receives no configuration, because it does not support {key}; upgrade it")
    });
    let errors = current.into_iter().flat_map(|report| report.errors.clone());
    let director = cluster.members.values().find(|member| proxy.shares_machine_with(member));
    let sum = |count: fn(&ProxyReport) -> u64| {
        processes.iter().map(|p| count(p)).fold(0, u64::saturating_add)
    };
    ProxyStatus {
        name: name.clone(),
        address: Some(proxy.address),
        director: director.map(|member| member.name.clone()),
        state,
        version: known.latest().map(|report| report.version.clone()),
        revision: current.map(|process| process.revision),
        connections: processes.iter().map(|p| p.connections).reduce(u64::saturating_add),
        transfers: sum(|process| process.transfers),
        streams: sum(|process| process.streams),
        closed_by_drain: sum(|process| process.closed_by_drain),
        requests,
        problems: unsupported.into_iter().chain(errors).collect(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::with_proxies as cluster;
    use holdfast_schema::cluster::ProxyDrain;
    use holdfast_schema::proxy::ProxyReport;

    use super::ProxyCondition::*;
    use super::*;
    use crate::proxies::Registry;

    fn known(reports: impl IntoIterator<Item = ProxyReport>) -> Known {
        let registry = Registry::default();
        for (instance, report) in (0..).zip(reports) {
            registry.record("p1", instance, ProxyReport { instance, ..report });
        }
        registry.get("p1")
    }

    fn state(
        drained: bool,
        processes: &[(ProxyState, u64)],
        healthy: Option<bool>,
    ) -> ProxyCondition {
        let drain = drained.then_some(ProxyDrain { timeout_ms: 1, with_director: false });
        let proxy = Proxy { drain, ..cluster().proxies.enrolled["p1"].clone() };
        let report =
            |&(state, connections)| ProxyReport { state, connections, ..Default::default() };
        condition(&proxy, &known(processes.iter().map(report)), healthy, 0)
    }

    #[test]
    fn proxy_is_drained_only_when_no_connection_can_remain() {
        let (up, done) = (Some(true), (ProxyState::Drained, 0));
        assert_eq!(state(true, &[done], up), Drained);
        assert_eq!(state(true, &[(ProxyState::Serving, 0)], up), Draining, "it has no order yet");
        assert_eq!(state(true, &[done, (ProxyState::Stopping, 1)], up), Draining);
        assert_eq!(state(true, &[], up), Draining);
        assert_eq!(state(true, &[], Some(false)), Drained);
    }

    #[test]
    fn serving_proxy_is_healthy_and_connected() {
        let serving = (ProxyState::Serving, 0);
        assert_eq!(state(false, &[serving, (ProxyState::Stopping, 1)], Some(true)), Serving);
        assert_eq!(state(false, &[serving], Some(false)), Unhealthy);
        assert_eq!(state(false, &[], Some(true)), Disconnected);
        assert_eq!(state(false, &[(ProxyState::Starting, 0)], Some(false)), Starting);
        assert_eq!(state(false, &[(ProxyState::Stopping, 0)], Some(true)), Stopping);
    }

    #[test]
    fn status_sums_processes_and_names_unsupported_key() {
        let cluster = cluster();
        let report = |revision| ProxyReport {
            revision,
            key_level: 4,
            connections: 2,
            requests: [(BackendId(7), 3)].into(),
            ..Default::default()
        };
        let names = [(BackendId(7), "web/a".to_owned())].into();
        let proxy = cluster.proxies.enrolled.iter().next().unwrap();
        let status = describe(&cluster, proxy, Serving, &known([report(8), report(9)]), &names);
        assert_eq!((status.revision, status.connections), (Some(9), Some(4)));
        assert_eq!(status.requests["web/a"], 6);
        assert!(status.problems[0].contains("listener \"site\""), "{:?}", status.problems);
        assert_eq!(unsettled(std::slice::from_ref(&status), 9).count(), 0);
        assert_eq!(unsettled(&[status], 10).count(), 1);
    }
}
