//! Maintains the kernel state that LAN mode needs: multicast memberships, and routes for this machine's own traffic.
//!
//! The kernel cannot resolve an address that its own machine holds, because the machine does not receive its own
//! requests. Such an address is therefore routed through the *local link*, a veth pair between the kernel and the
//! daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use holdfast_director::xdp::local_link::KERNEL_END;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::netlink::{Netlink, NetlinkError};
use socket2::{Domain, Socket, Type};

use super::Settings;
use super::frames::solicited_node;

/// The number of groups that one socket joins. The kernel limits the memory of a socket's options.
const GROUPS_PER_SOCKET: usize = 128;

/// The interval at which the routes and filters are set again, in case another program has changed them.
const RECONCILE_MS: u64 = 5_000;

/// The state that this daemon has installed.
#[derive(Default)]
pub struct Kernel {
    groups: BTreeSet<(u32, Ipv6Addr)>,
    /// The sockets whose memberships make the card and snooping switches deliver solicitations.
    members: Vec<Socket>,
    /// The routed addresses, each with the source address of its route.
    routes: BTreeMap<IpAddr, Option<IpAddr>>,
    /// The interfaces whose reverse-path filter must not be strict. An interface is left out if its filter cannot be
    /// changed.
    filtered: Vec<String>,
    reconcile_ms: u64,
}

/// Changes a strict reverse-path filter to loose. Every director sends from the VIPs and LIPs, so packets from these
/// addresses can arrive on both the local link and the LAN. A strict filter would accept them only on the interface
/// through which the kernel routes to their source address.
fn loosen_filter(interface: &str) -> io::Result<()> {
    let path = |name: &str| format!("/proc/sys/net/ipv4/conf/{name}/rp_filter");
    let read = |name| std::fs::read_to_string(path(name)).unwrap_or_default();
    // The kernel uses the larger of the settings for `all` and for the interface. 1 is strict, and 2 is loose.
    if read("all").max(read(interface)).trim() == "1" && std::fs::exists(path(interface))? {
        std::fs::write(path(interface), "2")?;
        tracing::info!(interface, "changed the reverse-path filter from strict to loose");
    }
    Ok(())
}

impl Kernel {
    /// Creates the state for a director with these data interfaces.
    pub fn new<'a>(interfaces: impl Iterator<Item = &'a str>) -> Kernel {
        let filtered = interfaces.chain([KERNEL_END]).map(str::to_owned).collect();
        Kernel { filtered, ..Kernel::default() }
    }

    /// Joins the solicited-node multicast groups of all IPv6 addresses in advance, so that a failover need not wait for
    /// the switches to learn the membership.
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

    /// Routes the addresses in `held` through the local link, and removes the link's other routes.
    pub async fn set_routes(&mut self, netlink: &Netlink, settings: &Settings, held: Vec<IpAddr>) {
        let source = |address: IpAddr| {
            let interface = settings.interface_of(address)?;
            let own = interface
                .addresses
                .iter()
                .map(|(own, _)| *own)
                .find(|own| own.is_ipv4() == address.is_ipv4());
            interface.source_for(address).or(own)
        };
        let wanted: BTreeMap<_, _> =
            held.into_iter().map(|address| (address, source(address))).collect();
        if wanted == self.routes && mono_ms() < self.reconcile_ms {
            return;
        }
        self.reconcile_ms = mono_ms() + RECONCILE_MS;
        self.filtered.retain(|name| {
            let result = loosen_filter(name).inspect_err(|error| {
                tracing::warn!(%error, "programs on this machine lose connections when an address moves: set rp_filter=2 on {name}");
            });
            result.is_ok()
        });
        if wanted.is_empty() && self.routes.is_empty() {
            return;
        }
        if let (Err(NetlinkError::NoInterface(_)), Some(first)) =
            (netlink.link(KERNEL_END).await, settings.interfaces.first())
        {
            // Ignore an error here, because `set_local_routes` then fails too and is logged.
            let _ = netlink.create_local_link(&first.name).await;
        }
        if let Err(error) = netlink.set_local_routes(&self.routes, &wanted).await {
            tracing::warn!(%error, "programs on this machine may not reach the addresses that it holds");
        }
        self.routes = wanted;
    }
}
