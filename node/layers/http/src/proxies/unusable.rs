//! Evaluates the proxies' reports of backends that they cannot use. Such a backend may still pass the directors' health
//! checks, because those checks take a different network path, and verify certificates only if they have a `ca`.
//!
//! A proxy reports at most 500 unusable backends. `holdfast status --check-services` also fails if it reaches that
//! limit.

use std::collections::BTreeMap;

use holdfast_admin::{BackendStatus, ProxyStatus};
use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_schema::cluster::{BackendId, ClusterState, name_list};
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::proxy::MAX_UNUSABLE_BACKENDS;

use super::{Registry, config};

/// The backends and the password files that proxies cannot use.
#[derive(Default)]
pub struct Unusable {
    /// The causes, by proxy and backend.
    backends: BTreeMap<String, BTreeMap<BackendId, String>>,
    files: BTreeMap<String, Shortfall>,
}

/// The state of a group as seen by the worst-affected proxy, which is the proxy with the fewest usable backends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shortfall {
    /// The number of backends that receive requests and are usable.
    pub usable: u32,
    /// The reason why the proxy cannot serve the group's clients.
    pub problem: Option<String>,
}

/// The shortfalls by group and by unusable password file. A group is listed if any proxy cannot use one of the group's
/// serving backends.
#[derive(Default)]
pub struct Shortfalls<'c> {
    groups: BTreeMap<&'c str, Shortfall>,
    files: BTreeMap<String, Shortfall>,
}

impl Unusable {
    /// Collects the reports of the proxies that are connected and receive new connections.
    pub fn reported(registry: &Registry, proxies: &[ProxyStatus]) -> Unusable {
        let serving = proxies.iter().filter(|proxy| proxy.state.receives_connections());
        let mut all = Unusable::default();
        for ProxyStatus { name, .. } in serving {
            let known = registry.get(name);
            let Some(report) = known.latest().filter(|_| !known.reports.is_empty()) else {
                continue;
            };
            all.backends.extend(
                (!report.unusable.is_empty()).then(|| (name.clone(), report.unusable.clone())),
            );
            all.files.extend(report.failed_password_files.iter().map(|file| {
                let problem = format!(
                    "proxy {name} cannot use the password file {file}; see `holdfast proxy list`"
                );
                (file.clone(), Shortfall { usable: 0, problem: Some(problem) })
            }));
        }
        all
    }

    /// The proxies that cannot use a backend, each with its cause.
    pub fn causes(&self, id: BackendId) -> impl Iterator<Item = (&str, &str)> {
        self.backends
            .iter()
            .filter_map(move |(proxy, all)| Some((proxy.as_str(), all.get(&id)?.as_str())))
    }

    /// Adds the reports about a healthy backend to its status.
    pub fn annotate(&self, id: BackendId, status: &mut BackendStatus) {
        let Some((first, cause)) = self.causes(id).next() else { return };
        if status.healthy != Some(true) {
            return;
        }
        status.unusable_by = self.causes(id).map(|(proxy, _)| proxy.to_owned()).collect();
        let subject = match status.unusable_by.len() {
            1 => format!("proxy {first}"),
            _ => format!("proxies {}", name_list(self.causes(id).map(|(proxy, _)| proxy))),
        };
        let of_check = status.reason.take().map(|reason| format!("; {reason}")).unwrap_or_default();
        status.reason = Some(format!("{subject} cannot use it: {cause}{of_check}"));
    }

    /// Evaluates each group from the view of the proxy with the fewest usable backends. The worst proxy decides,
    /// because a proxy without a usable backend fails its clients even if all other proxies work.
    pub fn shortfalls<'c>(
        &self,
        cluster: &'c ClusterState,
        health: &HealthVersion,
    ) -> Shortfalls<'c> {
        let files = self.files.clone();
        if self.backends.is_empty() {
            return Shortfalls { groups: BTreeMap::new(), files };
        }
        let groups = config::group_names(&cluster.spec).into_iter().filter_map(|name| {
            let mut backends = config::group(cluster.groups.get(name)?, health, 1).backends;
            backends.retain(|backend| backend.weight > 0);
            let at_proxies = self.backends.iter().filter_map(|(proxy, all)| {
                let mut failed = backends.iter().filter_map(|b| Some((&b.name, all.get(&b.id)?)));
                let (example, cause) = failed.next()?;
                let usable = (backends.len() - 1 - failed.count()) as u32;
                let extent = match usable {
                    0 => Some(format!("any backend of group {name}")),
                    // A report at its size limit counts as a problem too, because it may omit further unusable
                    // backends.
                    _ if all.len() >= MAX_UNUSABLE_BACKENDS => {
                        Some(format!("{MAX_UNUSABLE_BACKENDS} or more backends"))
                    }
                    _ => None,
                };
                let problem = extent.map(|extent| {
                    format!("proxy {proxy} cannot use {extent}; backend {name}/{example}: {cause}")
                });
                Some(Shortfall { usable, problem })
            });
            Some((name, at_proxies.min_by_key(|s| (s.problem.is_none(), s.usable))?))
        });
        Shortfalls { groups: groups.collect(), files }
    }
}

impl Shortfalls<'_> {
    /// Returns the `Shortfall` of the listener's worst-affected group or password file. Returns `None` if proxies do
    /// not serve the listener.
    pub fn of(&self, listener: &ListenerSpec) -> Option<&Shortfall> {
        if !listener.protocol.is_proxied() {
            return None;
        }
        let groups = config::used_groups(listener).into_iter();
        let files = listener.options.http.password_files().filter_map(|file| self.files.get(file));
        groups
            .filter_map(|group| self.groups.get(group))
            .chain(files)
            .min_by_key(|s| (s.problem.is_none(), s.usable))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_admin::ProxyCondition;
    use holdfast_node_fixture::{id, with_proxies as cluster};
    use holdfast_schema::proxy::{ProxyReport, ProxyState};

    use super::*;
    use crate::proxies::config::tests::all_healthy;

    fn report(registry: &Registry, proxy: &str, ids: impl IntoIterator<Item = BackendId>) {
        let unusable = ids.into_iter().map(|id| (id, "it is broken".to_owned())).collect();
        let report = ProxyReport { state: ProxyState::Serving, unusable, ..Default::default() };
        registry.record(proxy, 1, report);
    }

    fn reported(registry: &Registry, state: ProxyCondition) -> Unusable {
        let proxy = |name: &str| ProxyStatus { name: name.into(), state, ..Default::default() };
        Unusable::reported(registry, &[proxy("p1"), proxy("p2")])
    }

    /// The shortfall of the listener `site`.
    fn site(registry: &Registry, state: ProxyCondition) -> Option<(u32, Option<String>)> {
        let cluster = cluster();
        let shortfalls = reported(registry, state).shortfalls(&cluster, &all_healthy(&cluster));
        shortfalls.of(&cluster.spec.listeners[0]).map(|s| (s.usable, s.problem.clone()))
    }

    #[test]
    fn listener_fails_if_one_proxy_has_no_usable_backend() {
        let (registry, cluster, serving) =
            (Registry::default(), cluster(), ProxyCondition::Serving);
        let [a, b] = ["a", "b"].map(|name| id(&cluster, "api", name));
        report(&registry, "p1", [a]);
        report(&registry, "p2", [b]);
        assert_eq!(site(&registry, serving), Some((1, None)), "each proxy has another backend");
        report(&registry, "p2", [a, b]);
        let problem = "proxy p2 cannot use any backend of group api; backend api/a: it is broken";
        assert_eq!(site(&registry, serving), Some((0, Some(problem.to_owned()))));
        assert_eq!(site(&registry, ProxyCondition::Drained), None);
        report(&registry, "p1", []);
        registry.close("p2", 1, 0);
        assert_eq!(site(&registry, serving), None, "the last report of p2 is out of date");
    }

    #[test]
    fn idle_backends_and_tcp_listeners_do_not_count() {
        let (registry, mut cluster) = (Registry::default(), cluster());
        report(&registry, "p1", ["b", "c", "d"].map(|name| id(&cluster, "web", name)));
        assert_eq!(site(&registry, ProxyCondition::Serving), None);
        report(&registry, "p1", [id(&cluster, "web", "a")]);
        assert_eq!(site(&registry, ProxyCondition::Serving).unwrap().0, 0, "the backup is idle");
        cluster.spec.listeners[1].group = "web".into();
        let unusable = reported(&registry, ProxyCondition::Serving);
        let shortfalls = unusable.shortfalls(&cluster, &all_healthy(&cluster));
        assert_eq!(shortfalls.of(&cluster.spec.listeners[1]), None);
    }

    #[test]
    fn full_report_is_a_problem() {
        let registry = Registry::default();
        let others = (1..MAX_UNUSABLE_BACKENDS as u32).map(|n| BackendId(1_000 + n));
        report(&registry, "p1", others.chain([id(&cluster(), "api", "a")]));
        let problem = site(&registry, ProxyCondition::Serving).unwrap().1.unwrap();
        assert!(problem.starts_with("proxy p1 cannot use 500 or more backends"), "{problem}");
    }

    #[test]
    fn backend_status_names_proxies_and_cause() {
        let registry = Registry::default();
        for proxy in ["p1", "p2"] {
            report(&registry, proxy, [BackendId(7)]);
        }
        let annotated = |id, healthy| {
            let mut status = BackendStatus {
                group: "web".into(),
                name: "a".into(),
                address: ([10, 0, 0, 1], 80).into(),
                backup: false,
                priority: None,
                active: None,
                role: None,
                weight: 1,
                draining: false,
                healthy: Some(healthy),
                reason: None,
                unusable_by: Vec::new(),
            };
            reported(&registry, ProxyCondition::Serving).annotate(BackendId(id), &mut status);
            (status.unusable_by.len(), status.reason)
        };
        let reason = "proxies p1, p2 cannot use it: it is broken";
        assert_eq!(annotated(7, true), (2, Some(reason.to_owned())));
        assert_eq!([annotated(7, false), annotated(8, true)], [(0, None), (0, None)]);
    }
}
