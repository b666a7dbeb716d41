//! Reads this machine's network state, and changes the addresses on `lo` and two kernel settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::Context;
use futures_util::TryStreamExt;
use holdfast_common::netlink::{errno, whole};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle};
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::programs::{FILTER_HANDLE, FILTER_PRIORITY};

/// The interface index of `lo` in every network namespace.
pub const LOOPBACK: u32 = 1;

/// The kernel settings that stop ARP from announcing VIPs. Each entry is the setting's name under
/// `/proc/sys/net/ipv4/conf/all` and the minimum value that is required.
pub const ARP_SETTINGS: [(&str, u32); 2] = [("arp_ignore", 1), ("arp_announce", 2)];

/// A network interface.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Link {
    /// The interface's index.
    pub index: u32,
    /// The interface's name.
    pub name: String,
    /// The interface's MTU.
    pub mtu: u32,
    /// Whether the interface's frames begin with an Ethernet header.
    pub ethernet: bool,
    /// Whether the interface is up.
    pub up: bool,
}

/// The direction of a tc hook.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Ingress.
    In,
    /// Egress.
    Out,
}

impl Direction {
    /// The direction's name in `tc` commands.
    pub fn name(self) -> &'static str {
        match self {
            Direction::In => "ingress",
            Direction::Out => "egress",
        }
    }
}

/// A summary of the tc filters on one interface in one direction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Filters {
    /// Whether our filter is attached.
    pub has_our_filter: bool,
    /// The number of other filters.
    pub others: usize,
    /// The priorities of the other filters that can run before ours.
    pub earlier_priorities: BTreeSet<u32>,
}

/// A netlink connection to the kernel.
pub struct Machine(Handle);

/// Reads a setting under `/proc/sys/net/ipv4/conf`.
pub fn setting(interface: &str, name: &str) -> anyhow::Result<u32> {
    let path = setting_path(interface, name);
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    text.trim().parse().with_context(|| {
        format!("{} contains `{}`, which is not a number", path.display(), text.trim())
    })
}

/// Writes a setting under `/proc/sys/net/ipv4/conf`.
pub fn set_setting(interface: &str, name: &str, value: u32) -> anyhow::Result<()> {
    let path = setting_path(interface, name);
    std::fs::write(&path, value.to_string())
        .with_context(|| format!("cannot write {}", path.display()))
}

fn setting_path(interface: &str, name: &str) -> PathBuf {
    // Use the file path, because `sysctl` would read dots in an interface name as slashes.
    PathBuf::from("/proc/sys/net/ipv4/conf").join(interface).join(name)
}

impl Machine {
    /// Opens the netlink connection, and spawns a task on the current runtime that drives the connection.
    pub fn open() -> anyhow::Result<Machine> {
        let (connection, handle, _) =
            rtnetlink::new_connection().context("cannot open a netlink socket")?;
        tokio::spawn(connection);
        Ok(Machine(handle))
    }

    /// All interfaces.
    pub async fn links(&self) -> anyhow::Result<Vec<Link>> {
        let mut found = Vec::new();
        let links = whole(|| self.0.link().dump().execute()).await;
        for message in links.context("cannot list interfaces")? {
            let mut link = Link {
                index: message.header.index,
                ethernet: message.header.link_layer_type == LinkLayerType::Ether,
                up: message.header.flags.contains(LinkFlags::Up),
                ..Link::default()
            };
            for attribute in message.attributes {
                match attribute {
                    LinkAttribute::IfName(name) => link.name = name,
                    LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                    _ => {}
                }
            }
            found.push(link);
        }
        Ok(found)
    }

    /// The outgoing interface for this address, or `None` if there is no route.
    pub async fn interface_to(&self, address: IpAddr) -> anyhow::Result<Option<u32>> {
        let length = if address.is_ipv4() { 32 } else { 128 };
        let request =
            RouteMessageBuilder::<IpAddr>::new().destination_prefix(address, length).build();
        let mut response = self.0.route().lookup(request)?.execute();
        match response.try_next().await {
            Ok(route) => Ok(route.as_ref().and_then(output_interface)),
            Err(error) if matches!(errno(&error), Some(libc::ENETUNREACH | libc::EHOSTUNREACH)) => {
                Ok(None)
            }
            Err(error) => {
                Err(error).with_context(|| format!("cannot look up the route to {address}"))
            }
        }
    }

    /// Returns the indexes of the interfaces that default routes use.
    pub async fn default_interfaces(&self) -> anyhow::Result<BTreeSet<u32>> {
        let mut found = BTreeSet::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut dump = self.0.route().dump().match_family(family).execute();
            while let Some(route) = dump.try_next().await.context("cannot list routes")? {
                let default = route.header.destination_prefix_length == 0;
                found
                    .extend(output_interface(&route).filter(|index| default && *index != LOOPBACK));
            }
        }
        Ok(found)
    }

    async fn address_messages(&self) -> anyhow::Result<Vec<AddressMessage>> {
        whole(|| self.0.address().dump().execute()).await.context("cannot list addresses")
    }

    async fn loopback_messages(&self) -> anyhow::Result<impl Iterator<Item = AddressMessage>> {
        let messages = self.address_messages().await?.into_iter();
        Ok(messages.filter(|message| message.header.index == LOOPBACK))
    }

    /// Returns all addresses of this machine, each with the index of its interface.
    pub async fn addresses(&self) -> anyhow::Result<BTreeMap<IpAddr, u32>> {
        let mut found = BTreeMap::new();
        for message in self.address_messages().await? {
            let (mut local, mut address) = (None, None);
            for attribute in message.attributes {
                match attribute {
                    AddressAttribute::Local(ip) => local = Some(ip),
                    AddressAttribute::Address(ip) => address = Some(ip),
                    _ => {}
                }
            }
            // On a point-to-point link, `Address` is the peer's address, so prefer `Local`.
            found.extend(local.or(address).map(|ip| (ip, message.header.index)));
        }
        Ok(found)
    }

    /// The interfaces that have the qdisc `ingress`, which prevents adding the qdisc `clsact`.
    pub async fn ingress_qdiscs(&self) -> anyhow::Result<BTreeSet<u32>> {
        let kind = TcAttribute::Kind("ingress".to_owned());
        let mut found = BTreeSet::new();
        let mut dump = self.0.qdisc().dump().execute();
        while let Some(message) = dump.try_next().await.context("cannot list qdiscs")? {
            if message.attributes.contains(&kind) {
                found.insert(message.header.index.cast_unsigned());
            }
        }
        Ok(found)
    }

    /// The addresses on `lo`.
    pub async fn loopback_addresses(&self) -> anyhow::Result<BTreeSet<IpAddr>> {
        let mut found = BTreeSet::new();
        for message in self.loopback_messages().await? {
            found.extend(message.attributes.iter().filter_map(|attribute| match attribute {
                AddressAttribute::Address(address) => Some(*address),
                _ => None,
            }));
        }
        Ok(found)
    }

    /// Adds an address to `lo` as a host address.
    pub async fn add_to_loopback(&self, address: IpAddr) -> anyhow::Result<()> {
        let length = if address.is_ipv4() { 32 } else { 128 };
        match self.0.address().add_ip(LOOPBACK, address, length).execute().await {
            Err(error) if errno(&error) != Some(libc::EEXIST) => {
                Err(error).with_context(|| format!("cannot add {address} to `lo`"))
            }
            _ => Ok(()),
        }
    }

    /// Removes an address from `lo`.
    pub async fn remove_from_loopback(&self, address: IpAddr) -> anyhow::Result<()> {
        for message in self.loopback_messages().await? {
            if message.attributes.contains(&AddressAttribute::Address(address)) {
                let result = self.0.address().del(message).execute().await;
                return result.with_context(|| format!("cannot remove {address} from `lo`"));
            }
        }
        Ok(())
    }

    /// Summarizes the tc filters on an interface in one direction.
    pub async fn filters(&self, index: u32, direction: Direction) -> anyhow::Result<Filters> {
        let mut filters = self.0.traffic_filter().dump().dev(index)?;
        filters = match direction {
            Direction::In => filters.parent_ingress(),
            Direction::Out => filters.parent_egress(),
        };
        let mut found = Filters::default();
        let mut dump = filters.execute();
        loop {
            match dump.try_next().await {
                Ok(Some(message)) => {
                    let (priority, handle) = (message.header.info >> 16, message.header.handle);
                    // The dump has an extra entry without a handle for each priority that has filters. Skip that entry.
                    if handle == TcHandle::UNSPEC {
                        continue;
                    }
                    let is_own = priority == u32::from(FILTER_PRIORITY)
                        && (handle.major, handle.minor) == (0, FILTER_HANDLE);
                    found.has_our_filter |= is_own;
                    found.others += usize::from(!is_own);
                    // Packets start in chain 0, so filters in other chains cannot run first. A filter with the same
                    // priority as ours can, because the newest filter of a priority runs first.
                    let in_other_chain =
                        message.attributes.iter().any(|a| matches!(a, TcAttribute::Chain(1..)));
                    if !is_own && !in_other_chain && priority <= u32::from(FILTER_PRIORITY) {
                        found.earlier_priorities.insert(priority);
                    }
                }
                Ok(None) => return Ok(found),
                // The qdisc does not exist, or the interface no longer exists.
                Err(error)
                    if matches!(
                        errno(&error),
                        Some(libc::EINVAL | libc::ENODEV | libc::ENOENT)
                    ) =>
                {
                    return Ok(found);
                }
                Err(error) => return Err(error).context("cannot list traffic filters"),
            }
        }
    }

    /// Removes the qdisc `clsact` from an interface, unless a filter is still attached to that qdisc.
    pub async fn remove_qdisc(&self, index: u32) -> anyhow::Result<()> {
        for direction in [Direction::In, Direction::Out] {
            let filters = self.filters(index, direction).await?;
            if filters.has_our_filter || filters.others > 0 {
                return Ok(());
            }
        }
        let mut request = self.0.qdisc().del_ifindex(index)?;
        request.message_mut().header.parent = TcHandle::CLSACT;
        match request.execute().await {
            Err(error)
                if !matches!(errno(&error), Some(libc::ENOENT | libc::EINVAL | libc::ENODEV)) =>
            {
                Err(error).with_context(|| format!("cannot remove clsact from interface {index}"))
            }
            _ => Ok(()),
        }
    }
}

fn output_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        RouteAttribute::MultiPath(hops) => hops.first().map(|hop| hop.interface_index),
        _ => None,
    })
}
