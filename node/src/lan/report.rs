//! Describes the state of LAN mode to the operator: status, readiness, outages and the checks of a configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_schema::admin::{AddressKind, AddressState, LanAddress, LanStatus, OutageKind};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::ClusterSpec;

use super::Settings;
use super::frames::mac_text;
use super::view::{Attachment, View};
use crate::netlink::watch::Network;
use crate::node::Node;
use crate::outages::list;
use crate::outages::report::Finding;

/// The number of rounds of the outage checks after which missing heartbeats are reported.
const UNHEARD_ROUNDS: u32 = 4;

/// The maximum number of foreign hosts that are reported as outages. The status lists all conflicts.
const MAX_FOREIGN_HOSTS: usize = 8;

/// The holders of all addresses, or `None` if this director is not in LAN mode.
pub fn status(node: &Node) -> Option<LanStatus> {
    let view = node.lan.as_ref()?.view();
    let Some(cluster) = node.cluster() else { return Some(LanStatus::default()) };
    let vips = cluster.vips().into_iter().map(|vip| (vip, AddressKind::Vip));
    let lips = cluster.lips.keys().map(|lip| (*lip, AddressKind::Lip));
    let settings = node.lan.as_ref()?.settings();
    let describe = |(address, kind): (IpAddr, AddressKind)| {
        let known = view.addresses.get(&address);
        // The thread may not have received a new configuration yet.
        let is_new = settings.as_ref().is_some_and(|s| s.interface_of(address).is_some());
        let unknown = if is_new { AddressState::Probing } else { AddressState::Unheld };
        LanAddress {
            address,
            kind,
            state: known.map_or(unknown, |known| known.state()),
            holder: known.and_then(|known| Some(cluster.members.get(&known.holder?)?.name.clone())),
            foreign_mac: known.and_then(|known| known.foreign).map(mac_text),
        }
    };
    Some(LanStatus { addresses: vips.chain(lips).map(describe).collect() })
}

/// The reasons why the addresses have not settled. A conflict is an outage instead, because waiting does not end it.
pub fn unsettled(node: &Node) -> Vec<String> {
    let (Some(lan), Some(status)) = (&node.lan, status(node)) else { return Vec::new() };
    let in_state = |state| -> Vec<IpAddr> {
        status.addresses.iter().filter(|a| a.state == state).map(|a| a.address).collect()
    };
    let view = lan.view();
    let moving = view.addresses.iter().filter(|(_, view)| view.moving && view.holder.is_some());
    let reasons = [
        ("checking that no other host uses", in_state(AddressState::Probing)),
        ("no director holds", in_state(AddressState::Unheld)),
        ("another director is taking over", moving.map(|(address, _)| *address).collect()),
    ];
    let reasons = reasons.into_iter().filter(|(_, addresses)| !addresses.is_empty());
    reasons.map(|(reason, addresses)| format!("{reason} {}", list(&addresses))).collect()
}

/// The reason why this director cannot hold any address, if it has lost the LAN.
pub fn detachment(node: &Node) -> Option<String> {
    let interfaces = || node.spec.interfaces().collect::<Vec<_>>().join(" or ");
    match node.lan.as_ref()?.view().attachment {
        Attachment::Listening | Attachment::Attached => None,
        Attachment::NoCarrier => Some(format!("interface {} has no carrier", interfaces())),
        Attachment::Silent => Some(format!(
            "nothing arrives on {} from another director, a gateway or a backend",
            node.spec.interface
        )),
    }
}

fn off_link(settings: &Settings, addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    addresses.filter(|address| settings.interface_of(*address).is_none()).collect()
}

/// The backends on this machine that the workers cannot reach, because no gateway sends their packets back.
fn unreachable_local(
    settings: &Settings,
    network: &Network,
    backends: impl Iterator<Item = IpAddr>,
) -> Vec<IpAddr> {
    let has_gateway =
        |ip: IpAddr| network.hops.gateways.keys().any(|(_, g)| g.is_ipv4() == ip.is_ipv4());
    let is_own = |ip: IpAddr| {
        settings.interfaces.iter().any(|i| i.addresses.iter().any(|(own, _)| *own == ip))
    };
    let found: BTreeSet<IpAddr> = backends.filter(|ip| is_own(*ip) && !has_gateway(*ip)).collect();
    found.into_iter().collect()
}

/// The faults of a configuration that only a director's own routes and interfaces show.
pub fn config_problems(node: &Node, cluster: &ClusterState, spec: &ClusterSpec) -> Vec<String> {
    let Some(settings) = node.lan.as_ref().and_then(|lan| lan.settings()) else {
        return Vec::new();
    };
    let (network, mut problems) = (node.network.borrow().clone(), Vec::new());
    for (_, gateway) in network.hops.gateways.keys() {
        if spec.listeners.iter().any(|listener| listener.vip == *gateway) {
            problems.push(format!("VIP {gateway} is the gateway: choose a free address"));
        }
        for pool in spec.lip_pool.iter().filter(|pool| pool.contains(*gateway)) {
            problems.push(format!(
                "LIP pool {pool} contains the gateway {gateway}: choose a prefix of free addresses"
            ));
        }
    }
    // The cluster refuses an address outside all subnets. Only the director knows which are on data interfaces.
    let me = cluster.members.get(&settings.config.me);
    let is_connected =
        |ip: &IpAddr| me.is_some_and(|m| m.connected.iter().any(|p| p.contains(*ip)));
    let pools = spec.lip_pool.iter().map(|pool| pool.address());
    let addresses: BTreeSet<IpAddr> = spec.listeners.iter().map(|l| l.vip).chain(pools).collect();
    for address in off_link(&settings, addresses.into_iter().filter(is_connected)) {
        problems.push(format!(
            "{address} is not in a subnet of a data interface: choose a free address in the subnet of {}",
            node.spec.interface
        ));
    }
    let backends = spec.groups.iter().flat_map(|group| &group.backends);
    let backends = backends.map(|backend| backend.address.ip());
    // Packets from the other directors' machines need a gateway as well.
    let local = |ip: &IpAddr| {
        let host = holdfast_schema::prefix::Prefix::host(*ip);
        cluster.members.values().any(|member| member.connected.contains(&host))
    };
    for ip in backends.filter(local).collect::<BTreeSet<_>>() {
        if !network.hops.gateways.keys().any(|(_, gateway)| gateway.is_ipv4() == ip.is_ipv4()) {
            problems.push(format!(
                "backend {ip} is on a director's machine, which needs a gateway that sends packets back to the LAN: \
                 add a default route on the directors, or move the backend"
            ));
        }
    }
    problems
}

/// Finds the outages of LAN mode, once in each round of the outage checks.
#[derive(Default)]
pub struct Outages {
    /// The directors that the store reaches but the heartbeats do not, with the number of rounds.
    unheard: BTreeMap<DirectorId, u32>,
}

impl Outages {
    /// Runs one round.
    pub fn findings(&mut self, node: &Node, cluster: &ClusterState) -> Vec<Finding> {
        let mut findings = Vec::from_iter(mixed_modes(cluster));
        let Some((lan, settings)) = node.lan.as_ref().and_then(|l| Some((l, l.settings()?))) else {
            return findings;
        };
        let (view, network) = (lan.view(), node.network.borrow().clone());
        let mut add = |message: String, remedy: &str| {
            findings.push(Finding::new(OutageKind::Lan, message, remedy));
        };
        let unheard = settings.config.linked.difference(&view.alive);
        self.unheard = unheard.map(|id| (*id, self.unheard.get(id).map_or(1, |n| n + 1))).collect();
        let unheard = self.unheard.iter().filter(|(_, rounds)| **rounds >= UNHEARD_ROUNDS);
        let unheard = unheard.filter_map(|(id, _)| cluster.members.get(id).filter(|m| m.is_lan()));
        let unheard: Vec<&str> = unheard.map(|member| member.name.as_str()).collect();
        if let Some(cause) = detachment(node) {
            add(
                format!("holds no address: {cause}"),
                "check the cable, the switch port and its VLAN",
            );
        } else if !unheard.is_empty() {
            add(
                format!(
                    "exchanges no heartbeats on the LAN with {}, which is running",
                    list(&unheard)
                ),
                "connect the data interfaces of all directors to one LAN, and allow broadcasts of EtherType 0x88b5",
            );
        }
        let outside =
            off_link(&settings, cluster.vips().into_iter().chain(cluster.lips.keys().copied()));
        if !outside.is_empty() {
            add(
                format!(
                    "cannot hold {}, which no data interface has in its subnet",
                    list(&outside)
                ),
                "choose VIPs and `lip-pool` from the subnet of `interface`, or correct the interface's address",
            );
        }
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        let local = unreachable_local(&settings, &network, backends.map(|b| b.spec.address.ip()));
        if !local.is_empty() {
            add(
                format!("cannot reach the backend or proxy at {} on its own machine", list(&local)),
                "add a default route through a gateway that sends packets back to the LAN, or move the program to \
                 another machine",
            );
        }
        findings.extend(conflicts(&view));
        findings
    }
}

fn mixed_modes(cluster: &ClusterState) -> Option<Finding> {
    let names = |lan: bool| -> Vec<&str> {
        cluster.members.values().filter(|m| m.is_lan() == lan).map(|m| m.name.as_str()).collect()
    };
    let (lan, others) = (names(true), names(false));
    (!lan.is_empty() && !others.is_empty()).then(|| {
        Finding::new(
            OutageKind::Lan,
            format!("LAN mode is set on {}, but not on {}", list(&lan), list(&others)),
            "give all directors the same `mode` in `[announce]`, and restart those that change",
        )
    })
}

/// One finding for each foreign host and each consequence.
fn conflicts(view: &View) -> Vec<Finding> {
    let mut hosts: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    for (address, view) in &view.addresses {
        if let Some(mac) = view.foreign {
            hosts.entry((mac, view.holder.is_some())).or_default().push(*address);
        }
    }
    let finding = |((mac, held), addresses): (_, Vec<IpAddr>)| {
        let (mac, addresses) = (mac_text(mac), list(&addresses));
        let message = match held {
            true => format!("host {mac} also answers for {addresses}, which a director holds"),
            false => format!("host {mac} answers for {addresses}, so no director takes over"),
        };
        let remedy = "remove the address from that host, or choose a free address; a backend with direct server \
                      return needs `holdfast-backend`, which stops it from answering";
        Finding::new(OutageKind::AddressConflict, message, remedy)
    };
    hosts.into_iter().take(MAX_FOREIGN_HOSTS).map(finding).collect()
}
