//! Defines the snapshot of the network that the [watcher](super::watch) publishes, and finds its faults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use holdfast_director::tables::NeighbourRequests;
use holdfast_schema::prefix::Prefix;
use tokio::sync::watch;

use super::hops::{Condition, Hops, Link};
use super::policy::PolicyRule;

/// The watcher's snapshot of the network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Network {
    /// The data interfaces with their names.
    pub links: Vec<(String, Link)>,
    /// For IPv4 and for IPv6, the data interfaces that have had a default route through a BGP peer at any time since
    /// startup.
    pub uplinks: [BTreeSet<String>; 2],
    /// The next hops.
    pub hops: Arc<Hops>,
    /// The subnets and addresses of this machine; see [`Netlink::connected`](super::Netlink::connected).
    pub connected: Vec<Prefix>,
    /// Warnings about kernel routes that the director does not support.
    pub unfollowed: Vec<String>,
    /// The rules that take precedence over the main table.
    pub rules: Vec<PolicyRule>,
    /// The handle for requesting neighbour resolution.
    pub demand: ResolutionRequests,
}

/// Whether the BGP session with each router is established. A router with a link-local address is identified by that
/// address and its interface.
pub type RouterSessions = BTreeMap<(IpAddr, Option<String>), bool>;

/// A handle for sending inputs to the network watcher: the neighbours to resolve, and the states of the BGP sessions.
/// Clones refer to the same watcher.
#[derive(Clone, Debug, Default)]
pub struct ResolutionRequests {
    /// Addresses that workers have sent packets to.
    pub requests: Arc<NeighbourRequests>,
    pub(super) backends: watch::Sender<BTreeSet<IpAddr>>,
    pub(super) sources: watch::Sender<BTreeSet<IpAddr>>,
    pub(super) sessions: watch::Sender<RouterSessions>,
}

/// Sends a value unless it equals the current one.
pub(super) fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}

impl ResolutionRequests {
    /// Sets the backends' addresses. Backends are resolved even if no packets are sent to them.
    pub fn set_backends(&self, backends: BTreeSet<IpAddr>) {
        publish(&self.backends, backends);
    }

    /// Sets the VIPs and LIPs, whose routing rules the director follows.
    pub fn set_sources(&self, sources: BTreeSet<IpAddr>) {
        publish(&self.sources, sources);
    }

    /// Sets the state of the BGP sessions.
    pub fn set_sessions(&self, sessions: RouterSessions) {
        publish(&self.sessions, sessions);
    }
}

impl PartialEq for ResolutionRequests {
    fn eq(&self, other: &ResolutionRequests) -> bool {
        Arc::ptr_eq(&self.requests, &other.requests)
    }
}

impl Eq for ResolutionRequests {}

/// Describes an interface that is down or missing.
pub fn link_problem(name: &str, link: &Link) -> Option<String> {
    (!link.up).then(|| match link.index {
        0 => format!("interface {name} does not exist"),
        _ => format!("interface {name} is down: run `ip link set {name} up`"),
    })
}

impl Network {
    /// Returns the problems with the gateways. The clients of `vips` must be reachable, so a router
    /// is needed for each address family that occurs in `vips`. If `vips` is empty, a router of either family is
    /// enough. Only the first `required` interfaces must work.
    pub fn problems(&self, vips: &[IpAddr], required: usize) -> Vec<String> {
        let mut problems = Vec::new();
        let [v4, v6] = [false, true].map(|v6| self.router_problem(v6, required));
        if vips.is_empty() {
            problems.extend(v4.filter(|_| v6.is_some()));
        } else {
            problems.extend(v4.filter(|_| vips.iter().any(IpAddr::is_ipv4)));
            problems.extend(v6.filter(|_| vips.iter().any(IpAddr::is_ipv6)));
        }
        problems
    }

    /// Checks the first `required` interfaces, and describes each interface that is down or missing.
    pub fn link_problems(&self, required: usize) -> Vec<String> {
        self.links
            .iter()
            .take(required)
            .filter_map(|(name, link)| link_problem(name, link))
            .collect()
    }

    /// Finds the least specific route in an address family, usually the default route. Returns the best condition among
    /// that route's gateways.
    pub fn condition(&self, family: usize) -> Option<Condition> {
        self.hops
            .gateways
            .values()
            .filter_map(|g| Some((g.lengths[family]?, g.condition)))
            .min()
            .map(|(_, condition)| condition)
    }

    /// Whether a default route of a family has a working gateway.
    pub fn has_default_route(&self, family: usize) -> bool {
        (self.hops.gateways.values())
            .any(|g| g.lengths[family] == Some(0) && g.condition == Condition::Working)
    }

    /// Whether this interface is an uplink that has lost its carrier, and another uplink has taken over its traffic.
    pub fn is_replaced(&self, name: &str, link: &Link) -> bool {
        let mut families = (0..2).filter(|family| self.uplinks[*family].contains(name)).peekable();
        !link.carrier
            && families.peek().is_some()
            && families.all(|family| self.has_default_route(family))
    }

    /// Returns warnings about unsupported routes. Also warns if a policy rule that the director cannot follow matches
    /// one of `sources`.
    pub fn warnings(&self, sources: &[IpAddr]) -> Vec<String> {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.table.is_none() && sources.iter().any(|ip| rule.from.contains(*ip)));
        let rule = rule.map(|PolicyRule { priority, .. }| {
            format!("routing rule {priority} cannot be followed: directors follow only rules that select a table by address")
        });
        self.unfollowed.iter().cloned().chain(rule).collect()
    }

    fn router_problem(&self, v6: bool, required: usize) -> Option<String> {
        let gateways =
            || self.hops.gateways.iter().filter(|(_, g)| g.lengths[usize::from(v6)].is_some());
        // Each interface needs a resolved gateway, unless its destinations are reachable through another interface.
        let answers =
            |on: u32| gateways().any(|((at, _), gateway)| *at == on && gateway.is_resolved());
        let silent =
            || gateways().filter(|((on, _), gateway)| gateway.blocks_route && !answers(*on));
        let is_extra = |on: u32| self.links.iter().skip(required).any(|(_, link)| link.index == on);
        if gateways().next().is_some() && silent().all(|((on, _), _)| is_extra(*on)) {
            return None;
        }
        let names: Vec<String> = silent().map(|((_, ip), _)| ip.to_string()).collect();
        let (route, protocol) =
            if v6 { ("IPv6 route", "neighbour solicitations") } else { ("route", "ARP") };
        Some(if names.is_empty() {
            let interfaces: Vec<&str> = self.links.iter().map(|(name, _)| &name[..]).collect();
            let interfaces = interfaces.join(" or ");
            format!(
                "no {route} leads through a gateway on {interfaces}: the director needs one to its router"
            )
        } else {
            format!("the router ({}) does not answer {protocol}", names.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::hops::tests::inputs;
    use super::*;

    fn network(routes: &[&str], answering: &[(&str, u8)]) -> Network {
        let inputs = inputs(routes, answering);
        let links = vec![("eth0".into(), inputs.links[0]), ("eth1".into(), inputs.links[1])];
        Network { links, hops: Arc::new(inputs.compute(&Hops::default())), ..Network::default() }
    }

    #[test]
    fn unresponsive_router_is_reported_only_if_no_other_router_works() {
        let (both, first) = (["0.0.0.0/0 0 192.0.1.1%1 192.0.2.1%2"], [("192.0.1.1%1", 1)]);
        assert_eq!(network(&both, &first).problems(&[], 2), [""; 0]);
        assert!(network(&both, &[]).problems(&[], 2)[0].contains("192.0.1.1, 192.0.2.1"));
        let apart = ["0.0.0.0/0 0 192.0.1.1%1", "10.0.0.0/8 0 192.0.2.1%2"];
        let problems = network(&apart, &first).problems(&[], 2);
        assert_eq!(problems, ["the router (192.0.2.1) does not answer ARP"]);
    }

    #[test]
    fn gateway_serves_the_family_of_its_route() {
        let network = network(&["0.0.0.0/0 0 fe80::1%1"], &[("fe80::1%1", 1)]);
        let problems = |vip: &str| network.problems(&[vip.parse().unwrap()], 1).len();
        assert_eq!((problems("203.0.113.10"), problems("2001:db8::10")), (0, 1));
    }

    #[test]
    fn only_an_uplink_is_replaced_by_another() {
        let mut network = network(&["0.0.0.0/0 0 192.0.1.1%1"], &[("192.0.1.1%1", 1)]);
        let missing = Link::default();
        network.links[1].1 = missing;
        assert_eq!(network.link_problems(2), ["interface eth1 does not exist"]);
        assert_eq!(network.link_problems(1), [""; 0], "an extra interface may be missing");
        assert!(!network.is_replaced("eth1", &missing));
        network.uplinks[0].insert("eth1".into());
        assert!(network.is_replaced("eth1", &missing));
        network.uplinks[1].insert("eth1".into());
        assert!(!network.is_replaced("eth1", &missing), "eth0 has no IPv6 route");
    }
}
