//! Describes the machine on which the command runs, for `holdfast setup` and `holdfast doctor`. This file does no I/O.

pub mod bird;
#[cfg(test)]
pub mod example;
mod parse;
pub mod probe;
pub mod read;
pub mod token;

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_schema::config::limits;
use holdfast_schema::prefix::Prefix;

/// The path of the node file.
pub const NODE_FILE: &str = "/etc/holdfast/node.toml";

/// The warning about dynamic ARP inspection.
pub const ARP_INSPECTION: &str = "ARP inspection blocks the VIPs and can disable the port, unless it has `ip arp inspection trust`";

/// The largest number of workers that `setup` chooses.
const MAX_DEFAULT_WORKERS: u32 = 2;

/// The properties of a machine that matter to a director.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The kernel's release, as `uname -r` prints it.
    pub kernel: String,
    /// The processor architecture, such as `x86_64`.
    pub architecture: String,
    /// The number of processors.
    pub cpus: u32,
    /// The size of the memory in bytes, or 0 if it is unknown.
    pub memory_bytes: u64,
    /// Whether nftables or iptables has rules.
    pub has_firewall: bool,
    /// Whether those rules also apply to bridged packets, whose sequence numbers connection tracking checks.
    pub filters_bridges: bool,
    pub firewall_manager: Option<FirewallManager>,
    pub host_name: String,
    /// Whether the kernel has AF_XDP sockets.
    pub has_af_xdp: bool,
    /// Whether those sockets have refused frames of several buffers. The test needs privileges.
    pub lacks_jumbo_frames: bool,
    /// Whether `/dev/net/tun` exists.
    pub has_tun: bool,
    /// Whether BIRD is installed.
    pub has_bird: bool,
    /// BIRD's configuration file, or an empty string if it cannot be read.
    pub bird_config: String,
    /// Whether ethtool is installed. Without it, drivers and offloads are unknown.
    pub has_ethtool: bool,
    /// Whether new interfaces, such as the guard's TUN device, have IPv6 disabled.
    pub disables_ipv6: bool,
    /// The lowest ephemeral port.
    pub first_ephemeral_port: u16,
    /// Whether a time service has synchronised the clock; `None` if unknown.
    pub clock_synchronised: Option<bool>,
    /// The network interfaces.
    pub links: Vec<Link>,
    /// The routes of the main table. A route with several next hops appears once for each.
    pub routes: Vec<Route>,
}

/// A network interface.
#[derive(Clone, Debug, Default)]
pub struct Link {
    pub name: String,
    pub index: u32,
    /// The type of a virtual interface, such as `vlan`, `bond` or `veth`.
    pub kind: Option<String>,
    /// The bond or bridge to which the interface belongs.
    pub master: Option<String>,
    pub bond_mode: Option<String>,
    pub is_ethernet: bool,
    pub is_up: bool,
    pub has_carrier: bool,
    pub has_xdp_program: bool,
    pub has_strict_rp_filter: bool,
    pub mtu: u32,
    /// The global addresses, without temporary IPv6 addresses. IPv4 comes first, and static addresses come first within
    /// each family.
    pub addresses: Vec<Address>,
    pub driver: Option<String>,
    /// The number of receive queues on which packets arrive.
    pub queues: u32,
    /// The offloads, by their names in `ethtool -k`.
    pub offloads: BTreeMap<String, Offload>,
    /// All interfaces below this one, such as a VLAN's bond and that bond's members. Only their names and offloads are
    /// known.
    pub lower: Vec<Link>,
}

/// An address of an interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Address {
    pub ip: IpAddr,
    pub subnet: Prefix,
    /// Whether the address expires, as those from DHCP and router advertisements do.
    pub is_dynamic: bool,
}

/// The state of an offload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Offload {
    pub on: bool,
    /// Whether the driver does not let the state change.
    pub fixed: bool,
}

/// A unicast route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    pub destination: Prefix,
    pub gateway: Option<IpAddr>,
    pub interface: String,
    pub metric: u64,
}

/// A running program that manages the machine's firewall.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirewallManager {
    Firewalld,
    Ufw,
}

impl Facts {
    /// Looks up an interface.
    pub fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// The global addresses of the loopback interface, IPv4 first.
    pub fn loopbacks(&self) -> Vec<IpAddr> {
        self.link("lo").iter().flat_map(|link| &link.addresses).map(|address| address.ip).collect()
    }

    /// The interface that has this address.
    pub fn owner_of(&self, ip: IpAddr) -> Option<&Link> {
        self.links.iter().find(|link| link.addresses.iter().any(|address| address.ip == ip))
    }

    /// The gateways on an interface, IPv4 first.
    pub fn gateways(&self, interface: &str) -> Vec<IpAddr> {
        let routes = self.routes.iter().filter(|route| route.interface == interface);
        let mut gateways: Vec<IpAddr> = routes.filter_map(|route| route.gateway).collect();
        gateways.sort();
        gateways.dedup();
        gateways
    }

    /// The route that the kernel selects for a destination.
    pub fn route_to(&self, ip: IpAddr) -> Option<&Route> {
        let matching = self.routes.iter().filter(|route| route.destination.contains(ip));
        matching.min_by_key(|route| (u8::MAX - route.destination.length(), route.metric))
    }

    /// The preferred default route of an address family.
    pub fn default_route(&self, ipv6: bool) -> Option<&Route> {
        let is_default = |route: &&Route| {
            route.destination.length() == 0 && route.destination.address().is_ipv6() == ipv6
        };
        self.routes.iter().filter(is_default).min_by_key(|route| route.metric)
    }

    /// The interfaces that are most likely the data interface. Of the usable interfaces, these are preferred in turn:
    /// those in a router's subnet, those in another director's subnet, and those with a gateway.
    pub fn candidates(&self, routers: &[IpAddr], directors: &[IpAddr]) -> Vec<&Link> {
        let is_usable = |link: &&Link| {
            link.is_ethernet
                && link.has_carrier
                && link.master.is_none()
                && !link.addresses.is_empty()
        };
        let mut links: Vec<&Link> = self.links.iter().filter(is_usable).collect();
        let mut prefer = |test: &dyn Fn(&Link) -> bool| {
            if links.iter().any(|link| test(link)) {
                links.retain(|link| test(link));
            }
        };
        prefer(&|link| routers.iter().any(|ip| link.address_towards(*ip).is_some()));
        prefer(&|link| directors.iter().any(|ip| link.address_towards(*ip).is_some()));
        prefer(&|link| !self.gateways(&link.name).is_empty());
        links
    }
}

impl Link {
    /// The interface's address in the subnet of `neighbour`.
    pub fn address_towards(&self, neighbour: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().find(|a| a.subnet.contains(neighbour)).map(|a| a.ip)
    }

    /// The state of an offload. An offload that the driver does not list is off.
    pub fn offload(&self, name: &str) -> Offload {
        self.offloads.get(name).copied().unwrap_or_default()
    }

    /// The number of workers that suits this interface. Only new connections need a worker, and each worker wakes and
    /// batches alone, so more of them need more CPU time for the same load.
    pub fn recommended_workers(&self, cpus: u32) -> u32 {
        self.queues.min(cpus).clamp(1, MAX_DEFAULT_WORKERS)
    }

    /// The interface's name and first address, for a list of candidates.
    pub fn summary(&self) -> String {
        let name = self.name.escape_debug();
        match self.addresses.first() {
            Some(Address { ip, subnet, .. }) => format!("{name} ({ip}/{})", subnet.length()),
            None => name.to_string(),
        }
    }
}

/// Validates an interface name. Linux also permits quotes, `%`, `$` and other characters that are syntax in units, in
/// BIRD's configuration or in shells.
pub fn interface_name(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let starts_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && text.chars().all(is_plain) && text.len() <= limits::INTERFACE_CHARS {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "an interface name must have 1 to {} letters, digits, `.`, `_` or `-`, and begin with a letter or digit",
            limits::INTERFACE_CHARS
        ))
    }
}

/// Parses a unicast address that needs no interface name.
pub fn unicast_address(text: &str) -> Result<IpAddr, String> {
    let ip = holdfast_schema::config::parse_address(text).map_err(|e| e.hint)?;
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() || is_link_local {
        Err("it must be a unicast address, and neither loopback nor link-local".to_owned())
    } else {
        Ok(ip)
    }
}

/// Formats a list with commas.
pub fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::example::{facts, ip, link, route};
    use super::*;

    fn names(facts: &Facts, routers: &[IpAddr], directors: &[IpAddr]) -> String {
        list(facts.candidates(routers, directors).iter().map(|link| &link.name))
    }

    #[test]
    fn candidates_narrow_by_router_director_and_gateway() {
        let mut facts = facts();
        facts.links.push(link("docker0", "172.17.0.1/16"));
        facts.links.push(Link { master: Some("bond0".into()), ..link("eth2", "10.2.0.2/24") });
        facts.links.push(Link { has_carrier: false, ..link("eth3", "10.3.0.2/24") });
        assert_eq!(names(&facts, &[], &[]), "eth1");
        assert_eq!(names(&facts, &[ip("10.2.0.1"), ip("10.3.0.1")], &[]), "eth1");
        facts.links.push(link("bond0.10", "10.0.0.2/24"));
        facts.routes.push(route("10.0.0.0/8", "10.0.0.1", "bond0.10"));
        assert_eq!(names(&facts, &[], &[]), "eth1, bond0.10");
        assert_eq!(names(&facts, &[], &[ip("10.0.0.3")]), "bond0.10");
        assert_eq!(names(&facts, &[ip("192.0.2.1")], &[ip("10.0.0.3")]), "eth1");
    }

    #[test]
    fn interface_names_with_syntax_are_rejected() {
        assert!(interface_name("bond0.10").is_ok());
        for name in ["", "-x", "a\"b", "a%i", "a$b", "a;b", "a*", "a\nb", "0123456789abcdef"] {
            assert!(interface_name(name).is_err(), "{name}");
        }
    }
}
