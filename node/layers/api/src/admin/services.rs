//! Determines whether listeners can accept new connections. This module performs no I/O.

use std::collections::HashMap;

use holdfast_admin::{BackendStatus, ListenerStatus};
use holdfast_node_http::proxies::used_groups;
use holdfast_schema::availability::{Tier, TierSizes, Transitions};
use holdfast_schema::cluster::{ClusterState, PROXY_GROUP};
use holdfast_schema::config::ListenerSpec;

/// The numbers of a group's backends in each condition.
#[derive(Default)]
struct Tally {
    all: u32,
    /// The backends that are not draining and have a weight above 0.
    eligible: u32,
    /// The eligible backends whose health is known.
    checked: u32,
    /// The eligible backends that are healthy.
    available: u32,
    /// The eligible backends that are database standbys. They are not available.
    standbys: u32,
    tiers: TierSizes,
}

impl Tally {
    fn add(&mut self, backend: &BackendStatus) {
        self.all += 1;
        if backend.draining || backend.weight == 0 {
            return;
        }
        self.eligible += 1;
        self.checked += u32::from(backend.healthy.is_some());
        if backend.healthy == Some(true)
            && backend.role == Some(holdfast_admin::DatabaseRole::Standby)
        {
            self.standbys += 1;
        } else if backend.healthy == Some(true) {
            self.available += 1;
            self.tiers
                .add(Tier { backup: backend.backup, priority: backend.priority.unwrap_or(0) });
        }
    }

    /// The reason why no backend of the group accepts new connections.
    fn problem(&self, group: &str) -> Option<String> {
        Some(match self {
            Tally { available: 1.., .. } => return None,
            Tally { all: 0, .. } => format!("group {group} has no backends"),
            Tally { eligible: 0, .. } => {
                format!("every backend of group {group} is draining or has weight 0")
            }
            Tally { checked: 0, .. } => format!("no backend of group {group} has been checked yet"),
            Tally { standbys: 1.., .. } => {
                format!("group {group} has no usable writer, only standbys")
            }
            _ => format!("no backend of group {group} is healthy"),
        })
    }

    /// The reason why no proxy accepts new connections, with the remedy. The tally is that of the group of proxies.
    fn proxy_problem(&self) -> Option<String> {
        let problem = match self {
            Tally { available: 1.., .. } => return None,
            Tally { all: 0, .. } => {
                "the cluster has no proxy; add one with `holdfast proxy add NAME`"
            }
            Tally { eligible: 0, .. } => {
                "every proxy is drained; run `holdfast proxy undrain NAME`"
            }
            _ => "no proxy is healthy; `holdfast proxy list` shows the reasons",
        };
        Some(problem.to_owned())
    }
}

fn tallies(backends: &[BackendStatus]) -> HashMap<&str, Tally> {
    let mut tallies: HashMap<&str, Tally> = HashMap::new();
    for backend in backends {
        tallies.entry(&backend.group).or_default().add(backend);
    }
    tallies
}

/// The groups in which no backend accepts new connections, each with the reason.
pub fn group_problems<'c>(
    cluster: &'c ClusterState,
    backends: &[BackendStatus],
) -> HashMap<&'c str, String> {
    let mut tallies = tallies(backends);
    let problem = |name: &'c String| {
        Some((&**name, tallies.remove(&**name).unwrap_or_default().problem(name)?))
    };
    cluster.groups.keys().filter_map(problem).collect()
}

/// Derives each listener's status from the backends of its group. `transitions` names the groups that stay on their
/// backup backends until their `failback-delay` has passed.
pub fn listeners(
    cluster: &ClusterState,
    backends: &[BackendStatus],
    transitions: &Transitions,
) -> Vec<ListenerStatus> {
    let tallies = tallies(backends);
    let empty = Tally::default();
    let tally = |group: &str| tallies.get(group).unwrap_or(&empty);
    let serving_tier = |name: &str| {
        let group = cluster.groups.get(name);
        let held = group.map(|group| transitions.held_tier(group.id)).unwrap_or_default();
        tally(name)
            .tiers
            .serving(group.and_then(|group| group.spec.min_healthy), held)
            .unwrap_or_default()
    };
    let serving = |group: &str| serving_tier(group).1;
    let sites = cluster.spec.site_listeners();
    let status = |listener: &ListenerSpec| {
        let proxied = Some(listener.protocol).filter(|protocol| protocol.is_proxied());
        let groups: Vec<&str> = sites.with(listener).flat_map(used_groups).collect();
        let no_proxy = proxied.and_then(|_| tally(PROXY_GROUP).proxy_problem());
        let fewest = groups.iter().map(|group| serving(group)).min().filter(|_| no_proxy.is_none());
        ListenerStatus {
            name: listener.name.clone(),
            front: (listener.vip, listener.port).into(),
            ports: listener.options.ports.clone(),
            protocol: listener.transport(),
            proxied,
            group: listener.group.clone(),
            backends: fewest.unwrap_or_else(|| serving(PROXY_GROUP)),
            syns: None,
            served_by_backups: serving_tier(&listener.group).0.backup,
            problem: no_proxy
                .or_else(|| groups.iter().find_map(|group| tally(group).problem(group))),
        }
    };
    cluster.listeners.values().map(|listener| status(cluster.as_written(listener))).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{Group, GroupId};
    use holdfast_schema::config::{GroupSpec, NumberSet};
    use holdfast_schema::flow::Protocol;

    use super::*;

    fn backend(group: &str, healthy: Option<bool>) -> BackendStatus {
        BackendStatus {
            group: group.to_owned(),
            name: "b".to_owned(),
            address: "10.0.0.1:80".parse().unwrap(),
            backup: false,
            priority: None,
            active: None,
            role: None,
            weight: 100,
            draining: false,
            healthy,
            reason: None,
            unusable_by: Vec::new(),
        }
    }

    fn status(min_healthy: Option<u16>, backends: &[BackendStatus]) -> ListenerStatus {
        status_during(&Transitions::default(), min_healthy, backends)
    }

    fn status_during(
        transitions: &Transitions,
        min_healthy: Option<u16>,
        backends: &[BackendStatus],
    ) -> ListenerStatus {
        let mut cluster = cluster();
        let listener = &mut cluster.listeners.get_mut("web").unwrap().spec;
        *listener = ListenerSpec::new("web", [203, 0, 113, 10].into(), 80, Protocol::Tcp, "web");
        listener.options.ports = NumberSet::new([80..=80, 8_000..=8_100]);
        let spec = GroupSpec { min_healthy, ..GroupSpec::new("web") };
        cluster.groups.insert("web".into(), Group { id: GroupId(1), spec, backends: [].into() });
        listeners(&cluster, backends, transitions).remove(0)
    }

    fn problem(backends: &[BackendStatus]) -> (u32, Option<String>) {
        let status = status(None, backends);
        assert_eq!(status.front.to_string(), "203.0.113.10:80");
        assert_eq!(status.front_text(), "203.0.113.10:80,8000-8100");
        (status.backends, status.problem)
    }

    #[test]
    fn http_listener_needs_a_proxy_and_each_of_its_groups() {
        let cluster = holdfast_node_fixture::with_proxies();
        let site = |groups: &[&str]| {
            let backends: Vec<_> = groups.iter().map(|group| backend(group, Some(true))).collect();
            listeners(&cluster, &backends, &Transitions::default()).remove(0)
        };
        let served = site(&[PROXY_GROUP, "web", "web", "api"]);
        assert_eq!((served.group.as_str(), served.backends, served.problem), ("web", 1, None));
        assert_eq!(served.proxied.unwrap().to_string(), "http");
        assert_eq!(site(&[PROXY_GROUP, "web"]).problem.unwrap(), "group api has no backends");
        let without_proxy = site(&["web", "api"]);
        assert_eq!(without_proxy.backends, 0);
        assert!(without_proxy.problem.unwrap().contains("`holdfast proxy add NAME`"));
    }

    #[test]
    fn backups_serve_during_failback_delay() {
        let primary = backend("web", Some(true));
        let backends = [BackendStatus { backup: true, ..primary.clone() }, primary];
        let waiting = Transitions { on_backup: [GroupId(1)].into(), ..Transitions::default() };
        assert!(status_during(&waiting, None, &backends).served_by_backups);
    }

    #[test]
    fn backups_serve_below_minimum_of_healthy_primaries() {
        let serving = |min_healthy, primaries: usize, backups: usize| {
            let mut all = vec![backend("web", Some(true)); primaries + backups];
            all.iter_mut().take(backups).for_each(|backend| backend.backup = true);
            all.push(BackendStatus { backup: true, ..backend("web", Some(false)) });
            let status = status(min_healthy, &all);
            assert_eq!(status.problem, None);
            (status.served_by_backups, status.backends)
        };
        assert_eq!(serving(None, 1, 3), (false, 1));
        assert_eq!(serving(None, 0, 3), (true, 3));
        assert_eq!(serving(Some(2), 2, 3), (false, 2));
        assert_eq!(serving(Some(2), 1, 3), (true, 3));
        assert_eq!(serving(Some(2), 1, 0), (false, 1), "no backup is available");
    }

    #[test]
    fn listener_without_usable_backend_reports_the_reason() {
        let (up, down) = (backend("web", Some(true)), backend("web", Some(false)));
        assert_eq!(problem(&[up.clone(), down.clone(), up.clone()]), (2, None));
        let reason = |backends: &[BackendStatus]| {
            let (healthy, problem) = problem(backends);
            assert_eq!(healthy, 0);
            problem.expect("a listener without usable backends reports a problem")
        };
        assert_eq!(
            reason(&[down.clone(), backend("api", Some(true))]),
            "no backend of group web is healthy"
        );
        assert_eq!(reason(&[down, backend("web", None)]), "no backend of group web is healthy");
        assert_eq!(reason(&[backend("web", None)]), "no backend of group web has been checked yet");
        assert_eq!(reason(&[backend("api", Some(true))]), "group web has no backends");
        let idle =
            [BackendStatus { draining: true, ..up.clone() }, BackendStatus { weight: 0, ..up }];
        assert_eq!(reason(&idle), "every backend of group web is draining or has weight 0");
    }
}
