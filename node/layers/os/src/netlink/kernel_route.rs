//! Parses the kernel's messages about routes.

use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric,
    RouteNextHopAttribute as Hop, RouteNextHopFlags, RoutePreference, RouteType, RouteVia,
};

use super::fib::{RouteEntry, Unsupported, Via};

pub(super) const MAIN_TABLE: u32 = 254;

/// The table with the routes to the machine's own addresses.
pub(super) const LOCAL_TABLE: u32 = 255;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KernelRoute {
    pub prefix: Prefix,
    pub entry: RouteEntry,
    pub table: u32,
    /// The original message, which is needed to delete the route.
    pub message: RouteMessage,
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// A route with a single next hop has that hop's attributes among its own.
fn of_hop(attribute: &RouteAttribute) -> Option<Hop> {
    match attribute {
        RouteAttribute::Gateway(ip) => Some(Hop::Gateway(ip.clone())),
        RouteAttribute::Via(via) => Some(Hop::Via(via.clone())),
        RouteAttribute::EncapType(kind) => Some(Hop::EncapType(*kind)),
        _ => None,
    }
}

/// Adds the next hop with these attributes to a route.
fn add_hop(route: &mut RouteEntry, mut via: Via, attributes: impl Iterator<Item = Hop>) {
    for attribute in attributes {
        match attribute {
            Hop::Gateway(ip) => via.gateway = ip_of(&ip),
            Hop::Via(RouteVia::Inet6(ip)) => via.gateway = Some(ip.into()),
            Hop::EncapType(_) => route.unsupported = Some(Unsupported::Encapsulation),
            _ => {}
        }
    }
    route.via.reserve_exact(1);
    route.via.push(via);
}

impl KernelRoute {
    /// Parses an IPv4 or IPv6 route. Returns `None` for other address families and for cached (cloned) routes.
    pub fn parse(message: RouteMessage) -> Option<KernelRoute> {
        let header = &message.header;
        let mut destination: IpAddr = match header.address_family {
            _ if header.flags.contains(RouteFlags::Cloned) => return None,
            AddressFamily::Inet => [0u8; 4].into(),
            AddressFamily::Inet6 => [0u8; 16].into(),
            _ => return None,
        };
        let (mut table, mut entry) = (u32::from(header.table), RouteEntry::default());
        entry.throws = header.kind == RouteType::Throw;
        let is_unicast = header.kind == RouteType::Unicast;
        let via = |ifindex, weight, is_dead| Via { ifindex, gateway: None, weight, is_dead };
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(ip) => destination = ip_of(ip)?,
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::Priority(metric) => entry.metric = *metric,
                RouteAttribute::Preference(RoutePreference::High) => entry.preference = 1,
                RouteAttribute::Preference(RoutePreference::Low) => entry.preference = -1,
                RouteAttribute::Metrics(metrics) => {
                    entry.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                RouteAttribute::Oif(index) if is_unicast => {
                    let is_dead = header.flags.contains(RouteFlags::Dead);
                    add_hop(
                        &mut entry,
                        via(*index, 1, is_dead),
                        message.attributes.iter().filter_map(of_hop),
                    );
                }
                RouteAttribute::MultiPath(hops) if is_unicast => {
                    for hop in hops {
                        let is_dead = hop.flags.contains(RouteNextHopFlags::Dead);
                        let via = via(hop.interface_index, u16::from(hop.hops) + 1, is_dead);
                        add_hop(&mut entry, via, hop.attributes.iter().cloned());
                    }
                }
                _ => {}
            }
        }
        if header.tos != 0 || header.source_prefix_length != 0 {
            entry.unsupported = Some(Unsupported::Selector);
        } else if is_unicast && entry.via.is_empty() {
            entry.unsupported = Some(Unsupported::HiddenHops);
        }
        let prefix = Prefix::containing(destination, header.destination_prefix_length);
        Some(KernelRoute { prefix, entry, table, message })
    }

    /// Returns the route's address if this is a local host route for one of this machine's non-loopback addresses.
    pub fn own_address(&self) -> Option<IpAddr> {
        let (address, local) =
            (self.prefix.address(), self.message.header.kind == RouteType::Local);
        (local && self.prefix == Prefix::host(address) && !address.is_loopback()).then_some(address)
    }

    pub fn is_blackhole(&self) -> bool {
        self.message.header.kind == RouteType::BlackHole
    }
}
