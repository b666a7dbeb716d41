//! Maintains the kernel state that LAN mode needs: multicast memberships, and *detours* for this machine's own traffic.
//!
//! The kernel cannot resolve an address that its own machine holds, because the machine does not receive its own
//! requests. A detour is a static neighbour entry that maps such an address to the gateway's MAC address. The gateway
//! sends the packets back, and they reach the XDP program like any others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use socket2::{Domain, Socket, Type};

use super::Settings;
use super::frames::{Mac, solicited_node};
use crate::os::clock::mono_ms;
use crate::os::interface::Interface;
use crate::os::netlink::Netlink;
use crate::os::netlink::hops::NeighbourKey;
use crate::os::netlink::watch::Network;

/// The number of groups that one socket joins. The kernel limits the memory of a socket's options.
const GROUPS_PER_SOCKET: usize = 128;

/// The interval at which the detours are compared with the kernel's neighbour table.
const RECONCILE_MS: u64 = 5_000;

/// The state that this daemon has installed.
#[derive(Default)]
pub struct Kernel {
    groups: BTreeSet<(u32, Ipv6Addr)>,
    /// The sockets whose memberships make the card and snooping switches deliver solicitations.
    members: Vec<Socket>,
    detours: BTreeMap<NeighbourKey, Mac>,
    reconcile_ms: u64,
}

/// The MAC address of the gateway through which a worker reaches this machine's own address on an interface.
fn gateway_mac(network: &Network, interface: &Interface, address: IpAddr) -> Option<Mac> {
    let hop = network.hops.route(interface.source_for(address)?).hop()?;
    (hop.src_mac == interface.mac()).then_some(hop.dst_mac)
}

impl Kernel {
    /// Joins the solicited-node groups of all IPv6 addresses, so that a takeover need not wait for the switches.
    pub fn join_groups(&mut self, settings: &Settings) {
        let group = |address: &IpAddr| match address {
            IpAddr::V6(v6) => Some((settings.interface_of(*address)?.index(), solicited_node(*v6))),
            IpAddr::V4(_) => None,
        };
        let groups: BTreeSet<_> = settings.config.addresses.keys().filter_map(group).collect();
        if groups == self.groups {
            return;
        }
        let join = |groups: &[(u32, Ipv6Addr)]| -> io::Result<Socket> {
            let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
            groups.iter().try_for_each(|(index, group)| socket.join_multicast_v6(group, *index))?;
            Ok(socket)
        };
        let list: Vec<_> = groups.iter().copied().collect();
        match list.chunks(GROUPS_PER_SOCKET).map(join).collect::<io::Result<Vec<_>>>() {
            Ok(members) => (self.members, self.groups) = (members, groups),
            Err(error) => tracing::error!(%error, "cannot join the solicited-node groups"),
        }
    }

    /// Installs detours for the held addresses, and removes all others, including those of a previous daemon.
    pub async fn set_detours(
        &mut self,
        netlink: &Netlink,
        settings: &Settings,
        network: &Network,
        held: Vec<IpAddr>,
    ) {
        let detour = |address| {
            let interface = settings.interface_of(address)?;
            Some(((interface.index(), address), gateway_mac(network, interface, address)?))
        };
        let wanted: BTreeMap<NeighbourKey, Mac> = held.into_iter().filter_map(detour).collect();
        if wanted == self.detours && mono_ms() < self.reconcile_ms {
            return;
        }
        self.reconcile_ms = mono_ms() + RECONCILE_MS;
        let mut existing: BTreeMap<NeighbourKey, Mac> = BTreeMap::new();
        for interface in &settings.interfaces {
            let index = interface.index();
            let entries = netlink.neighbours(index).await.unwrap_or_default();
            let entries = entries.into_iter().filter(|(_, entry)| entry.is_static);
            existing.extend(entries.filter_map(|(ip, entry)| Some(((index, ip), entry.mac?))));
        }
        existing.retain(|key, _| {
            settings.config.addresses.contains_key(&key.1) || self.detours.contains_key(key)
        });
        let mut result = Ok(());
        for (key, mac) in &wanted {
            if existing.remove(key) != Some(*mac) {
                result = result.and(netlink.add_static_neighbour(key.0, key.1, *mac).await);
            }
        }
        for (index, address) in existing.into_keys() {
            result = result.and(netlink.remove_neighbour(index, address).await);
        }
        if let Err(error) = result {
            tracing::warn!(%error, "cannot update the neighbour entries of the held addresses");
        }
        self.detours = wanted;
    }
}
