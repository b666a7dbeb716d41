//! Describes the state of LAN mode to the operator: status, readiness and the checks of a configuration.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_admin::{AddressKind, AddressState, Finding, FindingKind, LanAddress, LanStatus};
use holdfast_node_cluster::text::list;
use holdfast_node_cluster::unsettled::Unsettled;
use holdfast_schema::cluster::{ClusterState, MemberState};
use holdfast_schema::config::ClusterSpec;

use super::frames::mac_text;
use super::view::Attachment;
use super::{Lan, Settings};

/// The holders of all addresses.
pub fn status(lan: &Lan) -> LanStatus {
    let view = lan.view();
    let Some(cluster) = lan.node.cluster() else { return LanStatus::default() };
    let vips = cluster.vips().into_iter().map(|vip| (vip, AddressKind::Vip));
    let lips = cluster.lips.keys().map(|lip| (*lip, AddressKind::Lip));
    let settings = lan.settings();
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
    LanStatus { addresses: vips.chain(lips).map(describe).collect() }
}

/// Adds the reasons why the addresses have not settled. A conflict is an outage instead, because waiting does not end it.
pub fn unsettled(lan: &Lan, unsettled: &mut Unsettled) {
    let status = status(lan);
    let in_state = |state| -> Vec<IpAddr> {
        status.addresses.iter().filter(|a| a.state == state).map(|a| a.address).collect()
    };
    let view = lan.view();
    if view.is_detached() {
        // Report nothing, because a director that is cut off from the LAN does not know which addresses the others
        // hold.
        return;
    }
    let moving = view.addresses.iter().filter(|(_, view)| view.moving && view.holder.is_some());
    let steps = [
        ("checking that no other host uses", in_state(AddressState::Probing)),
        ("another director is taking over", moving.map(|(address, _)| *address).collect()),
    ];
    for (step, addresses) in steps.into_iter().filter(|(_, addresses)| !addresses.is_empty()) {
        unsettled.step(format!("{step} {}", list(&addresses)));
    }
    let unheld = in_state(AddressState::Unheld);
    if !unheld.is_empty() {
        unsettled.fault(FindingKind::Lan.warning(
            "",
            format!("no director holds {}", list(&unheld)),
            "a VIP needs a ready director and a healthy backend",
        ));
    }
}

/// The reason why this director cannot hold any address, if it has lost the LAN.
pub fn detachment(lan: &Lan) -> Option<String> {
    let node = &lan.node;
    let interfaces = || {
        let network = node.network.borrow();
        let down = network.links.iter().filter(|(_, link)| !link.up || !link.carrier);
        down.map(|(name, _)| name.clone()).next().unwrap_or_else(|| node.spec.interface.clone())
    };
    match lan.view().attachment {
        Attachment::Listening | Attachment::Attached => None,
        Attachment::NoCarrier => {
            let cause = node.network.borrow().link_problems(node.spec.required_interfaces()).pop();
            cause.or_else(|| Some(format!("interface {} has no carrier", interfaces())))
        }
        Attachment::Silent => Some(format!(
            "no other director, gateway or backend replies on {}",
            node.spec.interface
        )),
    }
}

/// Returns a warning for each director whose LAN heartbeats arrive, but which is down as a cluster peer.
pub fn unreachable_directors(lan: &Lan, cluster: &ClusterState) -> Vec<Finding> {
    let (view, peers, own) = (lan.view(), lan.node.store.peers(), &lan.node.spec.id);
    let is_active = |id| cluster.members.get(id).is_some_and(|m| m.state == MemberState::Active);
    let unreachable =
        peers.iter().filter(|p| !p.up && view.alive.contains(&p.id) && is_active(&p.id));
    let describe = |name: &str| {
        FindingKind::PeerLink.warning(
            name,
            format!("{name} is running on the LAN, but exchanges no sessions with {own}"),
            "run `holdfast status` on both, and allow UDP between their peer addresses",
        )
    };
    unreachable.map(|peer| describe(&peer.name)).collect()
}

/// Warns if a `preferred-holder` is not a member of the cluster. A cluster of one director gets no warning, because the
/// others may have yet to join.
pub fn unknown_holders(cluster: &ClusterState) -> Option<Finding> {
    let preferred = cluster.all_listeners().filter_map(|l| l.options.preferred_holder.as_deref());
    let unknown: BTreeSet<&str> =
        preferred.filter(|name| cluster.member_named(name).is_none()).collect();
    (!unknown.is_empty() && cluster.members.len() > 1).then(|| {
        let names = list(&Vec::from_iter(unknown));
        FindingKind::Configuration.warning(
            "preferred-holder",
            format!("`preferred-holder` has no effect, because no director is called {names}"),
            "use a name that `holdfast node list` shows",
        )
    })
}

/// Returns the addresses that are outside the subnets of all data interfaces.
pub fn off_link(settings: &Settings, addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    addresses.filter(|address| settings.interface_of(*address).is_none()).collect()
}

/// The faults of a configuration that only a director's own routes and interfaces show.
pub fn config_problems(lan: &Lan, cluster: &ClusterState, spec: &ClusterSpec) -> Vec<String> {
    let (node, Some(settings)) = (&lan.node, lan.settings()) else { return Vec::new() };
    let (network, mut problems) = (node.network.borrow().clone(), Vec::new());
    for (_, gateway) in network.hops.gateways.keys() {
        if spec.listeners.iter().any(|listener| listener.vip == *gateway) {
            problems.push(format!("VIP {gateway} is the gateway: choose a free address"));
        }
        for (kind, pool) in spec.pools().filter(|(_, pool)| pool.contains(*gateway)) {
            problems.push(format!(
                "{kind} pool {pool} contains the gateway {gateway}: choose a prefix of free addresses"
            ));
        }
    }
    // The cluster refuses an address outside all subnets. Only the director knows which are on data interfaces.
    let me = cluster.members.get(&settings.config.me);
    let is_connected =
        |ip: &IpAddr| me.is_some_and(|m| m.connected.iter().any(|p| p.contains(*ip)));
    let pools = spec.pools().map(|(_, pool)| pool.address());
    let vips = spec.listeners.iter().filter(|l| !l.options.outside_subnet).map(|l| l.vip);
    let addresses: BTreeSet<IpAddr> = vips.chain(pools).collect();
    for address in off_link(&settings, addresses.into_iter().filter(is_connected)) {
        problems.push(format!(
            "{address} is not in a subnet of a data interface: choose a free address in the subnet of {}",
            node.spec.interface
        ));
    }
    problems
}
