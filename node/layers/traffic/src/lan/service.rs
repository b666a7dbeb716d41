//! Builds the settings of the LAN thread from the cluster state and the network, and logs the thread's decisions.
//!
//! The thread answers for an address on the data interface in that address's subnet, and sends heartbeats on the node
//! file's `interface`. These rules apply at the edges:
//!
//! - A MAC address that also answers for the subnet's own address, such as 192.0.2.0, is no conflict, because some
//!   providers answer all ARP requests in the name of the hosts.
//! - If the LAN has neither a gateway nor a backend on another machine, only the carrier shows whether the LAN is lost.
//! - After a pause of over 300 ms, the director holds no address for 0.4 s, unless no other director could have
//!   replaced it. A `guard-timeout` above 200 ms extends these times by the difference.
//! - When a client requests a VIP's MAC address, all directors resolve the client's MAC address. The holder delays its
//!   answer by up to 100 ms to give them time.
//! - A director whose LIPs are all in conflict holds VIPs only if no other director can.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_admin::AddressKind;
use holdfast_config::NodeSpec;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::{mono_ms, next_tick};
use holdfast_node_os::interface::Interface;
use holdfast_node_os::netlink::network::Network;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;
use nix::ifaddrs::getifaddrs;

use super::frames::mac_text;
use super::heartbeat::Key;
use super::linked::Linked;
use super::machine::Config;
use super::multicast::Memberships;
use super::view::View;
use super::{Lan, PeerMachine, Settings, fallback};

/// Polling interval.
const TICK: Duration = Duration::from_millis(100);

/// The interval at which the interfaces are read even if the network watcher reports no change.
const REFRESH_MS: u64 = 2_000;

/// A longer `guard-timeout` shows that the machines pause, and extends the timeouts of the heartbeats by the difference.
const USUAL_GUARD_TIMEOUT_MS: u32 = 200;

/// The time that is added to the timeouts while a director may run release 0.6.0, whose heartbeats are 100 ms apart.
const SLOW_HEARTBEATS_MS: u64 = 250;

/// The maximum number of backends that link checks use.
const MAX_NEIGHBOURS: usize = 64;

/// Builds the settings for the given members and interfaces.
fn settings(
    cluster: &ClusterState,
    (me, incarnation): (DirectorId, u64),
    spec: &NodeSpec,
    network: &Network,
    interfaces: Vec<Interface>,
    (linked, has_quorum, is_confirmed): (BTreeSet<DirectorId>, bool, bool),
) -> Option<Settings> {
    let vips = cluster.vips().into_iter().map(|vip| (vip, AddressKind::Vip));
    let mut addresses: BTreeMap<IpAddr, AddressKind> =
        cluster.lips.keys().map(|lip| (*lip, AddressKind::Lip)).chain(vips).collect();
    let outside = cluster.spec.listeners.iter().filter(|listener| listener.options.outside_subnet);
    let outside: BTreeSet<IpAddr> = outside.map(|listener| listener.vip).collect();
    addresses.retain(|ip, _| {
        outside.contains(ip) || interfaces.iter().any(|i| i.source_for(*ip).is_some())
    });
    let is_director =
        |ip: &IpAddr| cluster.members.values().any(|m| m.connected.contains(&Prefix::host(*ip)));
    let hosts_on = |interface: &Interface| -> Vec<IpAddr> {
        let gateways =
            network.hops.gateways.keys().filter(|(index, _)| *index == interface.index());
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        let backends = backends.map(|backend| backend.spec.address.ip());
        (gateways.map(|(_, gateway)| *gateway).chain(backends))
            .filter(|ip| interface.source_for(*ip).is_some() && !is_director(ip))
            .take(MAX_NEIGHBOURS)
            .collect()
    };
    let neighbours = Vec::from_iter(interfaces.iter().map(hosts_on));
    let mut distinct = BTreeSet::new();
    let config = Config {
        me,
        incarnation,
        macs: interfaces.iter().map(Interface::mac).filter(|mac| distinct.insert(*mac)).collect(),
        others: cluster.members.keys().copied().filter(|id| *id != me).collect(),
        peer_address: Some(spec.peer_address),
        slack_ms: u64::from(spec.guard_timeout_ms.saturating_sub(USUAL_GUARD_TIMEOUT_MS))
            + if cluster.format < Format::TWELFTH { SLOW_HEARTBEATS_MS } else { 0 },
        linked,
        has_quorum,
        is_unconfirmed: !is_confirmed,
        addresses,
        own_lips: cluster.lips_of(me).collect(),
        carrier: network
            .links
            .iter()
            .take(spec.required_interfaces())
            .all(|(_, link)| link.up && link.carrier),
        has_neighbours: !neighbours.first()?.is_empty(),
        checks_second_link: neighbours.iter().skip(1).any(|hosts| !hosts.is_empty()),
    };
    let key =
        Key::derive(&cluster.cluster_id, &cluster.bucket_key, cluster.authentication_secret());
    let machine = |member: &Member| {
        let hosts =
            member.connected.iter().filter(|prefix| **prefix == Prefix::host(prefix.address()));
        let addresses = [member.address.ip()].into_iter().chain(hosts.map(Prefix::address));
        let is_global = |ip: &IpAddr| !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
        (
            member.id,
            PeerMachine {
                addresses: addresses.filter(is_global).collect(),
                port: fallback::port(member.address),
            },
        )
    };
    let peers = cluster.members.values().filter(|member| member.id != me).map(machine).collect();
    Some(Settings { config, key, interfaces, neighbours, peers })
}

/// Reads the data interfaces. If a required interface has disappeared, its last known state is used. An extra interface
/// is omitted if it is unusable.
fn read_interfaces(
    spec: &NodeSpec,
    network: &Network,
    old: Option<&Settings>,
) -> Option<Vec<Interface>> {
    let (all, mut interfaces) = (Vec::from_iter(getifaddrs().into_iter().flatten()), Vec::new());
    for (index, (name, link)) in network.links.iter().enumerate() {
        let found = Interface::find(name, &all).ok();
        if index < spec.required_interfaces() {
            interfaces.push(found.or_else(|| old?.interfaces.get(index).cloned())?)
        } else {
            interfaces.extend(found.filter(|_| link.up && link.carrier))
        }
    }
    Some(interfaces)
}

/// Runs until the daemon withdraws its addresses to shut down.
pub async fn run(lan: Arc<Lan>) {
    let node = &lan.node;
    let (mut cluster_changed, mut network_changed) = (node.store.cluster(), node.network.clone());
    let (mut memberships, mut logged) = (Memberships::default(), lan.view());
    let mut linked = Linked::default();
    let (mut refresh_ms, mut last_contact) = (0, (BTreeSet::new(), false, false));
    while !node.has_begun(Shutdown::Withdrawing) {
        let now_ms = mono_ms();
        let up = node.store.peers().into_iter().filter(|peer| peer.up);
        let is_confirmed = last_contact.2 || node.store.has_current_cluster();
        let contact = (
            linked.observe(up.map(|peer| peer.id), now_ms),
            node.store.has_majority(),
            is_confirmed,
        );
        let network = network_changed.borrow_and_update().clone();
        if (now_ms >= refresh_ms || contact != last_contact)
            && let (Some(cluster), Some(me), incarnation @ 1..) =
                (node.cluster(), node.me(), node.store.incarnation())
        {
            (refresh_ms, last_contact) = (now_ms + REFRESH_MS, contact.clone());
            let old = lan.settings();
            let interfaces =
                read_interfaces(&node.spec, &network, old.as_deref()).unwrap_or_default();
            let new =
                settings(&cluster, (me, incarnation), &node.spec, &network, interfaces, contact);
            if let Some(new) = new.filter(|new| old.as_deref() != Some(new)) {
                memberships.join_groups(&new);
                lan.settings.store(Some(Arc::new(new)));
                lan.wake();
            }
        }
        if let Some(settings) = lan.settings() {
            let (view, me) = (lan.view(), settings.config.me);
            for (director, address) in &view.peer_addresses {
                node.store.suggest_address(*director, *address);
            }
            if !Arc::ptr_eq(&view, &logged) {
                log_changes(&lan, &logged, &view, me);
                logged = view;
            }
        }
        tokio::select! {
            Ok(()) = cluster_changed.changed() => refresh_ms = 0,
            Ok(()) = network_changed.changed() => {
                let new = network_changed.borrow().clone();
                if new.links != network.links || new.connected != network.connected || !new.hops.gateways.keys().eq(network.hops.gateways.keys()) {
                    refresh_ms = 0;
                }
            }
            () = next_tick(TICK) => {}
        }
    }
}

fn log_changes(lan: &Lan, old: &View, new: &View, me: DirectorId) {
    if old.attachment != new.attachment {
        tracing::info!(from = ?old.attachment, to = ?new.attachment, "connection to the LAN");
    }
    match (old.second_link_silent, new.second_link_silent) {
        (false, true) => tracing::warn!("no host replies on one of the further interfaces"),
        (true, false) => tracing::info!("the further interfaces work again"),
        _ => {}
    }
    for director in old.alive.symmetric_difference(&new.alive) {
        if new.alive.contains(director) {
            tracing::info!(%director, "exchanging heartbeats on the LAN")
        } else {
            tracing::warn!(%director, "no heartbeats on the LAN any more")
        }
    }
    let [before, held] = [old, new].map(|view| view.held_by(me).collect::<BTreeSet<_>>());
    for address in before.symmetric_difference(&held) {
        lan.address_changes.fetch_add(1, Ordering::Relaxed);
        if held.contains(address) {
            tracing::info!(%address, "took the address")
        } else {
            tracing::info!(%address, "released the address")
        }
    }
    for (address, view) in &new.addresses {
        match (old.addresses.get(address).and_then(|view| view.foreign), view.foreign) {
            (None, Some(mac)) => {
                tracing::warn!(%address, mac = mac_text(mac), "another host answers for the address");
            }
            (Some(_), None) => tracing::info!(%address, "the address conflict has ended"),
            _ => {}
        }
    }
}
