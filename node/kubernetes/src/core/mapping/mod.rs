//! Maps a Kubernetes Service, its EndpointSlices and the Nodes to a Holdfast service.
//!
//! [`settings`] derives listeners and empty groups, and [`backends`] fills the groups.

pub mod annotations;
pub mod backends;
pub mod detour;
pub mod direct;
pub mod settings;
mod subset;

use std::collections::BTreeMap;
use std::net::IpAddr;

use self::annotations::{PERMITTED, PREFIX, is_timing};
use self::detour::Detour;
use holdfast_admin::{OwnerDocument, ServiceSpec};
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use serde_json::json;

use super::addresses::Assignment;
use super::objects::{EndpointSlice, Family, Ingress, Node, Port, Service};
use super::options::Options;

/// Everything on which one service depends.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub service: &'a Service,
    pub slices: &'a [&'a EndpointSlice],
    /// The Kubernetes nodes, keyed by backend name.
    pub nodes: &'a BTreeMap<String, Node>,
    pub grant: &'a OwnerDocument,
    /// The service that Holdfast has now.
    pub running: Option<&'a ServiceSpec>,
    pub options: &'a Options,
    pub assignment: &'a Assignment,
    pub detour: Detour,
    pub withheld: Withheld,
    /// Whether the owner is close to its limit on backends. If so, this service may keep only `subset::quota` nodes as
    /// backends.
    pub is_crowded: bool,
}

/// The changes to leave out after Holdfast has refused a service, so that the remaining changes can take effect.
#[derive(Clone, Copy, PartialEq, Default)]
pub struct Withheld {
    pub new_ports: bool,
    pub annotations: bool,
    pub further_backends: bool,
}

impl Withheld {
    /// All combinations of withheld changes. The first combination withholds nothing.
    pub fn all() -> [Withheld; 8] {
        [0, 1, 2, 4, 3, 5, 6, 7].map(|n| Withheld {
            new_ports: n & 1 != 0,
            annotations: n & 2 != 0,
            further_backends: n & 4 != 0,
        })
    }
}

impl Inputs<'_> {
    /// Whether Holdfast accepts a backend at this address.
    fn permits(&self, ip: IpAddr) -> bool {
        let OwnerDocument { backend_subnets, vip_pool, lip_pool, .. } = self.grant;
        (backend_subnets.is_empty() || contains(backend_subnets, ip))
            && !contains(vip_pool, ip)
            && !contains(lip_pool, ip)
    }

    /// Whether Holdfast accepts a next hop for a backend at this address.
    fn permits_via(&self, ip: IpAddr) -> bool {
        self.permits(ip) && contains(&self.grant.via_subnets, ip)
    }

    /// Whether annotations determine the contents of the health check, which a backend with a next hop would not get.
    fn has_own_check(&self) -> bool {
        let own = self.service.metadata.annotations.keys().filter_map(|k| k.strip_prefix(PREFIX));
        let keys = own.chain(self.options.defaults.iter().map(|(key, _)| key.as_str()));
        keys.filter(|key| PERMITTED.contains(key))
            .any(|key| key.strip_prefix("health.").is_some_and(|key| !is_timing(key)))
    }

    /// Chooses one of the node's addresses. Prefers the first, because by default kube-proxy's nftables mode serves
    /// node ports only on that address.
    fn address(&self, node: &Node, family: Family) -> Option<IpAddr> {
        let usable = node
            .internal
            .iter()
            .chain(&node.external)
            .copied()
            .filter(|ip| family.has(*ip) && self.permits(*ip));
        usable.min_by_key(|ip| {
            self.detour.has(Detour::ADJACENT) && !contains(&self.grant.subnets, *ip)
        })
    }

    /// Whether `dsr-l2` can reach the node.
    fn is_adjacent(&self, node: &Node, family: Family) -> bool {
        self.address(node, family).is_some_and(|ip| contains(&self.grant.subnets, ip))
    }
}

fn contains(prefixes: &[Prefix], ip: IpAddr) -> bool {
    prefixes.iter().any(|prefix| prefix.contains(ip))
}

/// The members of a group.
#[derive(Clone, Copy, PartialEq)]
enum Members {
    /// Any nodes. They are only spares if [`direct`] finds a path to all pods.
    AllNodes,
    NodesWithPods,
    Pods,
}

impl Members {
    fn of(listener: &ListenerSpec, service: &Service) -> Members {
        match (listener.mode, listener.options.backend_port) {
            (ForwardingMode::FullNat, None) => Members::Pods,
            _ if service.is_local() => Members::NodesWithPods,
            _ => Members::AllNodes,
        }
    }
}

fn has_family(prefixes: &[Prefix], family: Family) -> bool {
    prefixes.iter().any(|prefix| family.has(prefix.address()))
}

/// Returns the forwarding mode of the first listener whose VIP is in the address family `family`.
fn mode_of(spec: &ServiceSpec, family: Family) -> Option<ForwardingMode> {
    spec.listeners.iter().find(|listener| family.has(listener.vip)).map(|listener| listener.mode)
}

/// Builds the `ingress` entries of a Service's status, with the Service's primary address family first. A VIP has
/// `ipMode: VIP` if any of `specs` forwards the VIP's packets without NAT.
pub fn ingress(service: &Service, vips: &[IpAddr], specs: &[&ServiceSpec]) -> Vec<Ingress> {
    let mut vips = vips.to_vec();
    vips.sort_by_key(|vip| service.spec.ip_families.first() != Some(&Family::of(*vip)));
    let describe = |port: &Port| match port.protocol.as_str() {
        "SCTP" => {
            json!({ "port": port.number(), "protocol": "SCTP", "error": "holdfast.internal/UnsupportedProtocol" })
        }
        protocol => json!({ "port": port.number(), "protocol": protocol }),
    };
    let has_error = service.spec.ports.iter().any(|port| port.protocol == "SCTP");
    let ports: Vec<_> = service.spec.ports.iter().filter(|_| has_error).map(describe).collect();
    let entry = |vip: IpAddr| {
        let mut modes = specs.iter().filter_map(|spec| mode_of(spec, Family::of(vip)));
        let ip_mode =
            if modes.all(|mode| mode == ForwardingMode::FullNat) { "Proxy" } else { "VIP" };
        Ingress { ip: vip.to_string(), ip_mode: ip_mode.to_owned(), ports: ports.clone() }
    };
    vips.into_iter().map(entry).collect()
}
