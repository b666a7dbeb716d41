//! Reads and changes the kernel's routes, rules, neighbours and links through rtnetlink.
//!
//! [`fib`] copies the routes, [`hops`] turns them into next hops, and [`watch`] keeps them up to date. [`resolver`] decides which
//! neighbours to resolve, and when. [`routes`] installs the routes that the director announces. [`rules`] checks the
//! routing rule and maintains the blackhole routes, which make the kernel drop packets that are meant for the daemon.
//! [`cover`] aggregates the addresses of those routes into prefixes.
//!
//! # Repairs
//!
//! Other programs change the kernel's state, and notifications can be lost. The daemon therefore compares everything
//! that it installs or copies with the kernel again. The watcher does so after notifications and once a minute.
//!
//! - The watcher replaces its copies of routes, rules, addresses, links, `forwarding` and neighbours. Probes also
//!   verify the neighbours.
//! - The routing rule and the blackhole routes are restored when the watcher has read the rules. If that fails, the
//!   director is not ready.
//! - The interface monitor (`director/src/worker/monitor.rs`) checks the BPF programs, the AF_XDP sockets and the
//!   settings of the private pair every second. It restores them, or else reports an outage. Every 10 s, it disables
//!   the unsuitable offloads again.
//! - The announcer periodically restores the announced routes on the TUN device.
//! - In LAN mode, multicast groups are joined again when an interface or an address changes.
//!
//! A dump of IPv6 routes can skip routes while others are deleted. A route is therefore removed only if two dumps lack
//! it, and a dump that may have overlapped a deletion is repeated.

pub mod cover;
mod events;
pub mod fib;
pub mod hops;
mod kernel_route;
pub mod network;
pub mod policy;
pub mod resolver;
pub mod routes;
pub mod rules;
pub mod watch;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::TryStreamExt;
pub use holdfast_common::netlink::errno;
use holdfast_common::netlink::whole;
use holdfast_schema::prefix::Prefix;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteType};
use rtnetlink::{Handle, LinkUnspec, NeighbourMessageBuilder, RouteMessageBuilder};
use tokio::sync::Mutex;

use hops::{Link, Neighbour, NeighbourKey};
use kernel_route::KernelRoute;

/// A request to the kernel failed.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket: {0}")]
    Socket(#[from] io::Error),
    /// The kernel refused the request.
    #[error("{what}: {source}{}", hint(.source))]
    Request {
        /// A description of the request.
        what: String,
        /// The kernel's error.
        source: rtnetlink::Error,
    },
    /// No such interface.
    #[error("there is no interface `{0}`; `ip link` lists those of this network namespace")]
    NoInterface(String),
}

fn hint(error: &rtnetlink::Error) -> &'static str {
    match errno(error) {
        Some(libc::EPERM) => " (needs CAP_NET_ADMIN)",
        Some(libc::EACCES) => {
            " (IPv6 is disabled on the device: set net.ipv6.conf.default.disable_ipv6 to 0 and restart holdfastd)"
        }
        _ => "",
    }
}

/// A connection to the kernel. Clones share the socket.
#[derive(Clone)]
pub struct Netlink {
    handle: Handle,
    /// Allows only one dump request at a time. The kernel refuses a second concurrent dump on a socket with EBUSY.
    dumping: Arc<Mutex<()>>,
}

impl Netlink {
    /// Opens a connection. A task on the current tokio runtime handles its messages.
    pub fn open() -> Result<Netlink, NetlinkError> {
        // Enable strict checking, because the kernel otherwise ignores the table filter in a route dump.
        let (connection, handle, _) = rtnetlink::new_connection_with_strict_check()?;
        tokio::spawn(connection);
        Ok(Netlink { handle, dumping: Arc::default() })
    }

    /// Looks up the interface with the given name.
    pub async fn link(&self, name: &str) -> Result<Link, NetlinkError> {
        let mut found = self.handle.link().dump().match_name(name).execute();
        let message = match found.try_next().await {
            Ok(Some(message)) => message,
            Ok(None) => return Err(NetlinkError::NoInterface(name.to_owned())),
            Err(e) if errno(&e) == Some(libc::ENODEV) => {
                return Err(NetlinkError::NoInterface(name.to_owned()));
            }
            Err(source) => return Err(request_error(format!("interface `{name}`"))(source)),
        };
        let mut link = Link {
            index: message.header.index,
            mac: [0; 6],
            mtu: 1500,
            up: message.header.flags.contains(LinkFlags::Up),
            carrier: message.header.flags.contains(LinkFlags::LowerUp),
        };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::Address(bytes) => {
                    if let Ok(mac) = <[u8; 6]>::try_from(bytes.as_slice()) {
                        link.mac = mac;
                    }
                }
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                _ => {}
            }
        }
        Ok(link)
    }

    /// Passes the IPv4 and IPv6 routes in `table` to `visit`.
    async fn visit_routes(
        &self,
        table: u32,
        mut visit: impl FnMut(KernelRoute),
    ) -> Result<(), NetlinkError> {
        let _dump_lock = self.dumping.lock().await;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut dump =
                self.handle.route().dump().match_family(family).match_table(table).execute();
            loop {
                let message = match dump.try_next().await {
                    // Treat a missing table as empty, because the kernel creates a table only when its first route is
                    // added.
                    Err(error) if errno(&error) == Some(libc::ENOENT) => None,
                    result => result.map_err(request_error("list routes"))?,
                };
                let Some(message) = message else { break };
                // Filter by family, because a kernel without IPv6 answers an IPv6 query with the routes of all
                // families.
                if message.header.address_family == family {
                    KernelRoute::parse(message)
                        .into_iter()
                        .filter(|r| r.table == table)
                        .for_each(&mut visit);
                }
            }
        }
        Ok(())
    }

    async fn routes(&self, table: u32) -> Result<Vec<KernelRoute>, NetlinkError> {
        let mut routes = Vec::new();
        self.visit_routes(table, |route| routes.push(route)).await.map(|()| routes)
    }

    /// Waits until the kernel has finished its current network change. A route dump does not wait by itself, so it
    /// could still list the routes of a link or address that was just reported as lost. This function therefore sends
    /// an empty change of `lo`, which blocks until the kernel releases its lock for network changes.
    async fn settle(&self) {
        let _ = self.handle.link().set(LinkUnspec::new_with_ifindex(1).build()).execute().await;
    }

    /// Removes the veth pair that an earlier release has left in LAN mode, and its routes with it.
    pub async fn remove_local_link(&self) -> Result<(), NetlinkError> {
        let Ok(old) = self.link("hf-local").await else { return Ok(()) };
        self.handle
            .link()
            .del_ifindex(old.index)
            .execute()
            .await
            .map_err(request_error("remove hf-local"))
    }

    /// The neighbours on these interfaces.
    pub async fn neighbours(
        &self,
        links: &[Link],
    ) -> Result<BTreeMap<NeighbourKey, Neighbour>, NetlinkError> {
        let _dump_lock = self.dumping.lock().await;
        let mut found = BTreeMap::new();
        let mut dump = self.handle.neighbour().dump().execute();
        while let Some(message) = dump.try_next().await.map_err(request_error("list neighbours"))? {
            if links.iter().all(|link| link.index != message.header.ifindex) {
                continue;
            }
            let (mut address, mut mac) = (None, None);
            for attribute in &message.attributes {
                match attribute {
                    NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                        address = Some(IpAddr::V4(*ip));
                    }
                    NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                        address = Some(IpAddr::V6(*ip));
                    }
                    NeighbourAttribute::LinkLayerAddress(bytes) => {
                        mac = <[u8; 6]>::try_from(bytes.as_slice()).ok();
                    }
                    _ => {}
                }
            }
            let Some(address) = address else { continue };
            use NeighbourState as S;
            let state = message.header.state;
            let confirmed = state.intersects(S::Reachable | S::Permanent | S::NoArp);
            let usable = confirmed || state.intersects(S::Stale | S::Delay | S::Probe);
            let is_static = state.intersects(S::Permanent | S::NoArp)
                || message.header.flags.contains(NeighbourFlags::ExtLearned);
            // A packet's forged source address may be the subnet's broadcast address, which resolves to a broadcast MAC
            // address. Broadcast and multicast MAC addresses are therefore ignored unless the entry is permanent.
            let mac = mac.filter(|mac| usable && (mac[0] & 1 == 0 || state == S::Permanent));
            found
                .insert((message.header.ifindex, address), Neighbour { mac, confirmed, is_static });
        }
        Ok(found)
    }

    /// Makes the kernel resolve a neighbour, as if the kernel had a packet to send to that neighbour.
    pub async fn resolve(&self, ifindex: u32, neighbour: IpAddr) -> Result<(), NetlinkError> {
        let entry = NeighbourMessageBuilder::new().ifindex(ifindex).destination(neighbour);
        let entry = entry.state(NeighbourState::empty()).flags(NeighbourFlags::Use);
        let query = self.handle.neighbour().replace(entry.build());
        query.execute().await.map_err(request_error(format!("resolve {neighbour}")))
    }

    /// Makes the kernel verify a neighbour's MAC address by unicast now, even if the address was confirmed recently.
    pub async fn probe(&self, ifindex: u32, neighbour: IpAddr) -> Result<(), NetlinkError> {
        let entry = NeighbourMessageBuilder::new().ifindex(ifindex).destination(neighbour);
        let probe = self.handle.neighbour().replace(entry.state(NeighbourState::Probe).build());
        probe.execute().await.map_err(request_error(format!("probe {neighbour}")))
    }

    /// Removes a neighbour from the kernel's cache.
    pub async fn remove_neighbour(
        &self,
        ifindex: u32,
        neighbour: IpAddr,
    ) -> Result<(), NetlinkError> {
        let removal = self.handle.neighbour().del_neigh(ifindex, neighbour);
        removal.execute().await.map_err(request_error(format!("remove neighbour {neighbour}")))
    }

    /// Lists the prefixes that are directly connected to this machine, except loopback and link-local prefixes. Each of
    /// the machine's addresses is also listed as a host prefix, so that the cluster can recognise a backend that runs
    /// on a director.
    pub async fn connected(&self, except: &[u32]) -> Result<Vec<Prefix>, NetlinkError> {
        let _dump_lock = self.dumping.lock().await;
        let mut found = Vec::new();
        let addresses = whole(|| self.handle.address().dump().execute()).await;
        for message in addresses.map_err(request_error("list addresses"))? {
            if except.contains(&message.header.index) {
                continue;
            }
            for attribute in &message.attributes {
                let AddressAttribute::Address(ip) = attribute else { continue };
                let link_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
                if !ip.is_loopback() && !link_local {
                    found.push(Prefix::containing(*ip, message.header.prefix_len));
                    found.push(Prefix::host(*ip));
                }
            }
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    async fn add_route(&self, route: RouteMessage) -> Result<(), NetlinkError> {
        let what = format!("add route {}", describe(&route));
        match self.handle.route().add(route).execute().await {
            Err(e) if errno(&e) == Some(libc::EEXIST) => Ok(()),
            result => result.map_err(request_error(what)),
        }
    }

    async fn delete_route(&self, route: RouteMessage) -> Result<(), NetlinkError> {
        let what = format!("delete route {}", describe(&route));
        match self.handle.route().del(route).execute().await {
            // The route is already gone: its device was removed, or another process deleted it first.
            Err(e) if matches!(errno(&e), Some(libc::ESRCH | libc::ENODEV)) => Ok(()),
            result => result.map_err(request_error(what)),
        }
    }
}

fn request_error(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> NetlinkError {
    move |source| NetlinkError::Request { what: what.into(), source }
}

fn describe(route: &RouteMessage) -> String {
    KernelRoute::parse(route.clone())
        .map(|r| format!("{} in table {}", r.prefix, r.table))
        .unwrap_or_else(|| "of an unknown family".to_owned())
}

/// Builds a host route in `table` through the device `ifindex`.
fn host_route(address: IpAddr, table: u32, (ifindex, metric): (u32, u32)) -> RouteMessage {
    let build = RouteMessageBuilder::<IpAddr>::new_static().table_id(table);
    with_destination(Prefix::host(address), build.output_interface(ifindex).priority(metric))
}

/// A blackhole route in a table, tagged with the routing protocol `writer`.
fn blackhole(prefix: Prefix, table: u32, writer: RouteProtocol) -> RouteMessage {
    let build = RouteMessageBuilder::<IpAddr>::new_static().table_id(table);
    with_destination(prefix, build.kind(RouteType::BlackHole).protocol(writer))
}

fn with_destination(prefix: Prefix, build: RouteMessageBuilder<IpAddr>) -> RouteMessage {
    build.destination_prefix(prefix.address(), prefix.length()).build()
}
