//! Decides whether any listener of a VIP with `no-backend = "withdraw"` can serve. This module does no I/O.
//!
//! The key of one listener applies to its whole VIP. IPv4 and IPv6 VIPs move independently, and LAN mode refuses the
//! value.
//!
//! - A `tcp` or `udp` listener can serve if its group has an available backend. A backup backend is enough, even one
//!   that only shows an error page. The open connections of a draining backend break with the withdrawal.
//! - A proxied listener needs an available proxy, and an available backend in any group that the listener, its rules or
//!   its sites forward to. The groups of `forward-auth` never keep a VIP.
//! - Only health checks count. A backend that passes its check but fails its clients keeps the VIP, as when all
//!   backends ignore the LIPs.
//! - Without a leader, each director follows its own checks, and a `single-active` group without a lease cannot serve.
//!
//! New connections are dropped until the withdrawal. The last site withdraws the VIP too, because a cluster does not
//! know the other sites, and its routers then use any covering route. The listeners' verdict and `holdfast explain`
//! name the withdrawal, and the verdict raises the usual alert.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_node_backends::health::aggregate::{HealthReport, HealthVersion};
use holdfast_schema::cluster::{BackendId, ClusterState, PROXY_GROUP};
use holdfast_schema::config::{ListenerSpec, NoBackend};

use super::withdrawal::Condition;

/// This director's knowledge of the backends.
pub struct Backends<'a> {
    /// The health that the leader has decided.
    pub decided: &'a HealthVersion,
    /// The results of this director's checks.
    pub own: &'a HealthReport,
    /// Whether the control group has a leader. Without a leader, `decided` may be stale.
    pub has_leader: bool,
    /// Whether groups with `single-active` are unavailable for lack of a majority.
    pub lacks_lease: bool,
}

impl Backends<'_> {
    fn is_usable(&self, id: BackendId) -> bool {
        let decided = self.decided.healthy.get(&id);
        let own = self.own.healthy.get(&id);
        let healthy = if self.has_leader { decided.or(own) } else { own.or(decided) };
        healthy == Some(&true) && !self.decided.transitions.stopping.contains(&id)
    }

    fn can_serve(&self, cluster: &ClusterState, group: &str) -> bool {
        cluster.groups.get(group).is_some_and(|group| {
            !(group.spec.single_active && self.lacks_lease)
                && group.backends.values().any(|b| b.is_available(&|id| self.is_usable(id)))
        })
    }
}

/// A group that receives clients of a VIP.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    group: String,
    is_behind_proxies: bool,
}

/// The groups behind each VIP that has a listener with `no-backend = "withdraw"`.
pub struct Needs(BTreeMap<IpAddr, BTreeSet<Destination>>);

impl Needs {
    /// Finds the groups of all listeners and sites on those VIPs, including the listeners without the key.
    pub fn of(cluster: &ClusterState) -> Needs {
        let listeners = cluster.listeners.values();
        let withdrawing = listeners.filter(|l| l.spec.options.no_backend == NoBackend::Withdraw);
        let mut needs = BTreeMap::from_iter(withdrawing.map(|l| (l.spec.vip, BTreeSet::new())));
        if needs.is_empty() {
            return Needs(needs);
        }
        let sites = cluster.spec.site_listeners();
        for listener in cluster.listeners.values() {
            let Some(destinations) = needs.get_mut(&listener.spec.vip) else { continue };
            let written = cluster.as_written(listener);
            let is_behind_proxies = written.protocol.is_proxied();
            for group in sites.with(written).flat_map(ListenerSpec::answering_groups) {
                destinations.insert(Destination { group: group.to_owned(), is_behind_proxies });
            }
        }
        Needs(needs)
    }

    /// The condition of a VIP. Redirects and fixed responses keep a VIP only if it has no group, because a redirect to
    /// HTTPS would otherwise attract clients that no backend can serve.
    pub fn condition(&self, vip: IpAddr, cluster: &ClusterState, backends: &Backends) -> Condition {
        let Some(destinations) = self.0.get(&vip) else { return Condition::Exempt };
        let has_proxy = backends.can_serve(cluster, PROXY_GROUP);
        let serves = |Destination { group, is_behind_proxies }: &Destination| {
            (has_proxy || !is_behind_proxies) && backends.can_serve(cluster, group)
        };
        if destinations.iter().any(serves) || destinations.is_empty() && has_proxy {
            Condition::Serving
        } else {
            Condition::Failing
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{configured, id};

    use super::*;

    const FILE: &str = r#"
        kind = "cluster"
        lip-pool = ["198.51.100.0/28"]
        listener = [
            { name = "dns", vip = "203.0.113.1", port = 53, protocol = "udp", group = "dns", no-backend = "withdraw" },
            { name = "sql", vip = "203.0.113.1", port = 5432, group = "sql" },
            { name = "six", vip = "2001:db8::1", port = 53, protocol = "udp", group = "dns", no-backend = "withdraw" },
            { name = "plain", vip = "203.0.113.2", port = 53, protocol = "udp", group = "dns" },
            { name = "moved", vip = "203.0.113.3", port = 80, protocol = "http", redirect = "https", no-backend = "withdraw" },
            { name = "old", vip = "203.0.113.4", port = 81, protocol = "http", redirect = "https", no-backend = "withdraw" },
            { name = "web", vip = "203.0.113.4", port = 80, protocol = "http", group = "web", forward-auth = "login", rule = [
                { path-prefix = "/api", split = [{ group = "api" }, { group = "next", weight = 0 }] },
            ] },
        ]
        site = [{ name = "shop", address = "203.0.113.4:80", host = "shop.test", group = "shop" }]
        group = [
            { name = "dns", backend = [
                { name = "a", address = "10.0.0.1" },
                { name = "draining", address = "10.0.0.2", drain = true },
                { name = "unweighted", address = "10.0.0.3", weight = 0 },
                { name = "backup", address = "10.0.0.4", backup = true },
            ] },
            { name = "sql", single-active = true, backend = [{ name = "a", address = "10.0.1.1" }] },
            { name = "web", backend = [{ name = "a", address = "10.0.2.1:80" }] },
            { name = "api", backend = [{ name = "a", address = "10.0.3.1:80" }] },
            { name = "next", backend = [{ name = "a", address = "10.0.4.1:80" }] },
            { name = "login", backend = [{ name = "a", address = "10.0.5.1:80" }] },
            { name = "shop", backend = [{ name = "a", address = "10.0.6.1:80" }] },
        ]
    "#;

    fn condition(cluster: &ClusterState, vip: &str, backends: &Backends) -> Condition {
        Needs::of(cluster).condition(vip.parse().unwrap(), cluster, backends)
    }

    #[test]
    fn vip_fails_once_no_listener_can_serve() {
        use Condition::*;
        let cluster = configured(FILE);
        for (vip, healthy, expected) in [
            ("203.0.113.1", "", Failing),
            ("203.0.113.1", "dns/a", Serving),
            ("203.0.113.1", "dns/backup", Serving),
            ("203.0.113.1", "dns/draining dns/unweighted", Failing),
            ("203.0.113.1", "sql/a", Serving),
            ("2001:db8::1", "sql/a", Failing),
            ("2001:db8::1", "dns/a", Serving),
            ("203.0.113.2", "", Exempt),
            ("203.0.113.3", "p1", Serving),
            ("203.0.113.3", "", Failing),
            ("203.0.113.4", "p1 login/a next/a", Failing),
            ("203.0.113.4", "web/a api/a shop/a", Failing),
            ("203.0.113.4", "p1 web/a", Serving),
            ("203.0.113.4", "p1 api/a", Serving),
            ("203.0.113.4", "p1 shop/a", Serving),
        ] {
            let names = healthy.split_whitespace();
            let names = names.map(|name| name.split_once('/').unwrap_or((PROXY_GROUP, name)));
            let ids = names.map(|(group, name)| (id(&cluster, group, name), true));
            let decided = &HealthVersion { healthy: ids.collect(), ..Default::default() };
            let own = &HealthReport::default();
            let backends = Backends { decided, own, has_leader: true, lacks_lease: false };
            assert_eq!(condition(&cluster, vip, &backends), expected, "{vip} with {healthy}");
        }
    }

    #[test]
    fn own_checks_decide_without_leader_or_result() {
        let cluster = configured(FILE);
        let results = |result: Option<bool>| {
            BTreeMap::from_iter(result.map(|passes| (id(&cluster, "sql", "a"), passes)))
        };
        for (decided, own, has_leader, lacks_lease, serves) in [
            (Some(true), Some(false), true, false, true),
            (Some(false), Some(true), true, false, false),
            (Some(true), Some(false), false, false, false),
            (Some(false), Some(true), false, false, true),
            (None, Some(true), true, false, true),
            (Some(true), None, false, false, true),
            (None, None, true, false, false),
            (Some(true), Some(true), false, true, false),
        ] {
            let case = format!("{decided:?} {own:?} {has_leader} {lacks_lease}");
            let decided = &HealthVersion { healthy: results(decided), ..Default::default() };
            let own = &HealthReport { healthy: results(own), ..Default::default() };
            let backends = Backends { decided, own, has_leader, lacks_lease };
            let found = condition(&cluster, "203.0.113.1", &backends);
            assert_eq!(found == Condition::Serving, serves, "{case}");
        }
    }
}
