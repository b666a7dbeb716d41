//! Computes next hops from routes, neighbours and the data interfaces. This module does no I/O.
//!
//! A *data interface* is a network interface on which the director forwards traffic.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_director::port;
use holdfast_director::tables::Route;
use holdfast_director::xdp::local_link::MAC;
use holdfast_schema::prefix::Prefix;

/// A data interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Link {
    /// The interface's index.
    pub index: u32,
    /// The interface's MAC address.
    pub mac: [u8; 6],
    /// The interface's MTU in bytes.
    pub mtu: u32,
    /// Whether the interface is up.
    pub up: bool,
    /// Whether the interface has a carrier.
    pub carrier: bool,
}

/// A neighbour on a data interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Neighbour {
    /// The neighbour's MAC address, or `None` if it is unresolved or resolution has failed.
    pub mac: Option<[u8; 6]>,
    /// Whether the kernel has recently confirmed that the neighbour is reachable.
    pub confirmed: bool,
    /// Whether the entry is static, so that the kernel does not resolve it.
    pub is_static: bool,
}

/// One next hop of a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Via {
    /// The outgoing interface.
    pub ifindex: u32,
    /// The gateway; `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
}

/// A route of the main table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteEntry {
    /// The destination prefix.
    pub prefix: Prefix,
    /// Whether the route forwards packets, as opposed to dropping them or delivering them locally.
    pub unicast: bool,
    /// The route's metric. The lowest metric wins.
    pub metric: u32,
    /// The route's own MTU, if it has one.
    pub mtu: Option<u32>,
    /// The route's next hops.
    pub via: Vec<Via>,
}

/// A neighbour's interface index and address. The index is needed because link-local addresses can repeat on
/// different interfaces.
pub type NeighbourKey = (u32, IpAddr);

pub use holdfast_director::tables::NextHop as Hop;

/// The director's forwarding information about the surrounding network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hops {
    /// The prefixes and how to reach each of them, sorted with the longest prefix first.
    pub table: Vec<(Prefix, Route)>,
    /// The gateways on the data interfaces, each with its resolution state.
    pub gateways: BTreeMap<NeighbourKey, Gateway>,
}

impl Hops {
    /// Returns the route with the longest prefix that matches the address.
    pub fn route(&self, to: IpAddr) -> Route {
        let found = self.table.iter().find(|(prefix, _)| prefix.contains(to));
        found.map_or(Route::Unusable, |(_, route)| *route)
    }
}

/// The state of a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gateway {
    /// Whether the gateway's MAC address is currently resolved.
    pub resolved: bool,
    /// Whether the kernel has recently confirmed that the gateway is reachable.
    pub confirmed: bool,
    /// Whether the gateway belongs to a route that has no resolved gateway.
    pub blocks_route: bool,
}

/// The best unicast route to each prefix, and this machine's own addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Routes {
    best: BTreeMap<Prefix, RouteEntry>,
    /// The prefix lengths in use.
    lengths: BTreeSet<u8>,
    own_addresses: BTreeSet<IpAddr>,
    /// The MTU of the local link, if there is one.
    pub local_mtu: Option<u16>,
}

impl Routes {
    /// Keeps the unicast route with the lowest metric for each prefix.
    pub fn new(routes: &[RouteEntry], own_addresses: BTreeSet<IpAddr>) -> Routes {
        let mut best: BTreeMap<Prefix, RouteEntry> = BTreeMap::new();
        for route in routes.iter().filter(|r| r.unicast) {
            match best.entry(route.prefix) {
                Entry::Occupied(mut slot) if route.metric < slot.get().metric => {
                    slot.insert(route.clone());
                }
                // IPv6 can have several routes with the same metric: one per interface, or one per advertising router.
                Entry::Occupied(mut slot) if route.metric == slot.get().metric => {
                    slot.get_mut().via.extend(&route.via);
                }
                Entry::Occupied(_) => {}
                Entry::Vacant(slot) => {
                    slot.insert(route.clone());
                }
            }
        }
        Routes {
            lengths: best.keys().map(Prefix::length).collect(),
            best,
            own_addresses,
            local_mtu: None,
        }
    }

    /// The routes that contain a prefix, longest first.
    fn covering(&self, prefix: Prefix) -> impl Iterator<Item = &RouteEntry> {
        let lengths = self.lengths.range(..=prefix.length()).rev();
        lengths
            .filter_map(move |length| self.best.get(&Prefix::containing(prefix.address(), *length)))
    }

    /// Returns the data interfaces on which a remote address is on-link according to its longest matching route. Each
    /// interface comes with that route's MTU.
    fn on_link<'a>(
        &'a self,
        links: &'a [Link],
        ip: IpAddr,
    ) -> impl Iterator<Item = (&'a Link, Option<u32>)> {
        let route =
            self.covering(Prefix::host(ip)).next().filter(|_| !self.own_addresses.contains(&ip));
        route.into_iter().flat_map(move |route| {
            let direct = exits(links, route).filter(|(_, gateway)| gateway.is_none());
            direct.map(move |(link, _)| (link, route.mtu))
        })
    }

    /// Returns the neighbour key (interface index and address) for resolving `ip`, or `None` if `ip` is not on-link on
    /// a data interface.
    pub fn locate(&self, links: &[Link], ip: IpAddr) -> Option<NeighbourKey> {
        self.on_link(links, ip).next().map(|(link, _)| (link.index, ip))
    }
}

/// The outgoing data interfaces of a route, each with its gateway.
fn exits<'a>(
    links: &'a [Link],
    route: &'a RouteEntry,
) -> impl Iterator<Item = (&'a Link, Option<IpAddr>)> {
    let link = move |via: &Via| links.iter().find(|link| link.index == via.ifindex);
    route.via.iter().filter_map(move |via| Some((link(via)?, via.gateway)))
}

fn port_of(links: &[Link], link: &Link) -> u8 {
    links.iter().position(|other| other.index == link.index).unwrap_or(0) as u8
}

fn hop(links: &[Link], link: &Link, mac: [u8; 6], mtu: Option<u32>) -> Hop {
    let mtu = mtu.unwrap_or(link.mtu).min(link.mtu).min(u32::from(u16::MAX)) as u16;
    Hop { src_mac: port::alias(port_of(links, link)), dst_mac: mac, mtu }
}

/// Computes the next hops.
///
/// `neighbours` is the kernel's neighbour cache. `tracked` holds the neighbours whose MAC addresses the
/// [`Resolver`](super::resolver::Resolver) keeps up to date. A `tracked` entry without a MAC address is an unresponsive
/// backend.
///
/// `last_macs` holds the last known MAC address of each gateway. That address stays in use if the kernel fails to
/// resolve the gateway. Using the old address is harmless, because a router that is down has no BGP session and sends
/// the director no traffic. When the router returns, no packet has to wait for address resolution.
pub fn compute(
    links: &[Link],
    routes: &Routes,
    neighbours: &BTreeMap<NeighbourKey, Neighbour>,
    tracked: &BTreeMap<NeighbourKey, Option<[u8; 6]>>,
    last_macs: &mut BTreeMap<NeighbourKey, [u8; 6]>,
) -> Hops {
    let (routed, gateways) = through_gateways(links, routes, neighbours, last_macs);
    let gateways_towards =
        |prefix| routes.covering(prefix).filter_map(|route| routed.get(&route.prefix).copied());
    let mut table = BTreeMap::new();
    // Without a local link, packets for this machine's own addresses go to the router, which sends them back.
    let local = routes
        .local_mtu
        .map(|mtu| Route::Neighbour(Hop { src_mac: port::alias(port::LOCAL), dst_mac: MAC, mtu }));
    for own in routes.own_addresses.iter().copied().map(Prefix::host) {
        table.insert(
            own,
            local.or(gateways_towards(own).next().map(Route::Gateway)).unwrap_or(Route::Unusable),
        );
    }
    let mut add_neighbour = |(index, ip): NeighbourKey,
                             mac: Option<[u8; 6]>,
                             kind: fn(Hop) -> Route| {
        if let Some((link, mtu)) = routes.on_link(links, ip).find(|(link, _)| link.index == index) {
            let route = mac.map_or(Route::Unusable, |mac| kind(hop(links, link, mac, mtu)));
            table.entry(Prefix::host(ip)).or_insert(route);
        }
    };
    for (key, mac) in tracked {
        add_neighbour(*key, *mac, Route::Neighbour);
    }
    for (key, neighbour) in neighbours.iter().filter(|(_, neighbour)| neighbour.mac.is_some()) {
        let current = neighbour.is_static || gateways.contains_key(key);
        add_neighbour(*key, neighbour.mac, if current { Route::Neighbour } else { Route::Cached });
    }
    for (prefix, route) in &routes.best {
        let direct = exits(links, route).find(|(_, gateway)| gateway.is_none());
        table.entry(*prefix).or_insert(match (routed.get(prefix), direct) {
            (Some(hop), _) => Route::Gateway(*hop),
            (None, Some((link, _))) => Route::OnLink(
                gateways_towards(*prefix).find(|hop| hop.port() == port_of(links, link)),
            ),
            (None, None) => Route::Unusable,
        });
    }
    let mut table = Vec::from_iter(table);
    table.sort_by_key(|(prefix, _)| (std::cmp::Reverse(prefix.length()), *prefix));
    Hops { table, gateways }
}

/// The next hop of each route that has a usable gateway, and the state of all gateways.
fn through_gateways(
    links: &[Link],
    routes: &Routes,
    neighbours: &BTreeMap<NeighbourKey, Neighbour>,
    last_macs: &mut BTreeMap<NeighbourKey, [u8; 6]>,
) -> (BTreeMap<Prefix, Hop>, BTreeMap<NeighbourKey, Gateway>) {
    let (mut routed, mut gateways) = (BTreeMap::new(), BTreeMap::<NeighbourKey, Gateway>::new());
    for (prefix, route) in &routes.best {
        let data_gateways =
            || exits(links, route).filter_map(|(link, ip)| Some((link, (link.index, ip?))));
        // Prefer a resolved gateway. If there is none, use the last known MAC address of an unresponsive gateway.
        let (mut found, mut fallback) = (None, None);
        let blocks_route =
            !data_gateways().any(|(_, key)| neighbours.get(&key).is_some_and(|n| n.mac.is_some()));
        for (link, gateway) in data_gateways() {
            let neighbour = neighbours.get(&gateway);
            let mac = neighbour.and_then(|n| n.mac);
            if let Some(mac) = mac {
                last_macs.insert(gateway, mac);
            }
            let state = Gateway {
                resolved: mac.is_some(),
                confirmed: neighbour.is_some_and(|n| n.confirmed),
                blocks_route: blocks_route
                    || gateways.get(&gateway).is_some_and(|known| known.blocks_route),
            };
            gateways.insert(gateway, state);
            let hop_via = |mac| hop(links, link, mac, route.mtu);
            found = found.or(mac.map(hop_via));
            fallback = fallback.or(last_macs.get(&gateway).copied().map(hop_via));
        }
        routed.extend(found.or(fallback).map(|hop| (*prefix, hop)));
    }
    last_macs.retain(|key, _| gateways.contains_key(key));
    (routed, gateways)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: Link =
        Link { index: 7, mac: [2, 0, 0, 0, 0, 1], mtu: 1500, up: true, carrier: true };
    const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 9];

    fn route(prefix: &str, metric: u32, via: Vec<Via>) -> RouteEntry {
        let prefix = prefix.parse().unwrap();
        RouteEntry { prefix, unicast: true, metric, mtu: None, via }
    }

    fn via(ifindex: u32, gateway: Option<&str>) -> Vec<Via> {
        vec![Via { ifindex, gateway: gateway.map(|g| g.parse().unwrap()) }]
    }

    fn neighbours(mac: Option<[u8; 6]>) -> BTreeMap<NeighbourKey, Neighbour> {
        [(
            (7, "10.0.0.1".parse().unwrap()),
            Neighbour { mac, confirmed: mac.is_some(), is_static: false },
        )]
        .into()
    }

    fn lookup(hops: &Hops, ip: &str) -> Option<Hop> {
        hops.route(ip.parse().unwrap()).hop()
    }

    /// Computes the next hops without local addresses or tracked neighbours.
    fn compute(
        links: &[Link],
        routes: &[RouteEntry],
        neighbours: &BTreeMap<NeighbourKey, Neighbour>,
        last_macs: &mut BTreeMap<NeighbourKey, [u8; 6]>,
    ) -> Hops {
        let routes = Routes::new(routes, BTreeSet::new());
        super::compute(links, &routes, neighbours, &BTreeMap::new(), last_macs)
    }

    #[test]
    fn on_link_next_hop_depends_on_neighbour_state() {
        let key = |host: u8| (7, IpAddr::from([10, 0, 0, host]));
        let entries = [
            route("0.0.0.0/0", 0, via(7, Some("10.0.0.1"))),
            route("10.0.0.0/24", 0, via(7, None)),
            route("10.0.0.8/32", 0, via(7, Some("10.0.0.1"))),
            route("10.0.0.16/28", 0, via(7, Some("10.0.0.1"))),
        ];
        let routes = Routes::new(&entries, [key(2).1].into());
        let mut kernel = neighbours(Some(ROUTER));
        for host in [3, 5, 6, 8, 17] {
            let entry = Neighbour { mac: Some([host; 6]), confirmed: false, is_static: host == 6 };
            kernel.insert(key(host), entry);
        }
        let tracked = [(key(3), Some([3; 6])), (key(4), None), (key(9), Some([9; 6]))].into();
        let hops = super::compute(&[LINK], &routes, &kernel, &tracked, &mut BTreeMap::new());
        let to = |mac| hop(&[LINK], &LINK, mac, None);
        for (host, expected, case) in [
            (1, Route::Neighbour(to(ROUTER)), "the gateway"),
            (2, Route::Gateway(to(ROUTER)), "this machine"),
            (3, Route::Neighbour(to([3; 6])), "tracked"),
            (4, Route::Unusable, "a backend that does not answer"),
            (5, Route::Cached(to([5; 6])), "only in the kernel's cache"),
            (6, Route::Neighbour(to([6; 6])), "static"),
            (7, Route::OnLink(Some(to(ROUTER))), "unknown"),
            (8, Route::Gateway(to(ROUTER)), "a host route beats a cached neighbour"),
            (9, Route::Neighbour(to([9; 6])), "evicted from the kernel's cache"),
            (17, Route::Gateway(to(ROUTER)), "a longer route beats a cached neighbour"),
        ] {
            assert_eq!(hops.route(key(host).1), expected, "{case}");
        }
        let located = [2, 7, 8].map(|host| routes.locate(&[LINK], key(host).1));
        assert_eq!(located, [None, Some(key(7)), None]);
    }

    #[test]
    fn default_route_uses_router_mac() {
        let routes = [
            route("0.0.0.0/0", 0, via(7, Some("10.0.0.1"))),
            route("10.0.0.0/24", 0, via(7, None)),
            route("10.9.0.0/24", 0, via(3, Some("10.8.0.1"))),
        ];
        let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
        let expected = Hop { src_mac: port::alias(0), dst_mac: ROUTER, mtu: 1500 };
        assert_eq!(lookup(&hops, "192.0.2.1"), Some(expected));
        assert_eq!(
            lookup(&hops, "10.0.0.1"),
            Some(expected),
            "an on-link neighbour is reached directly"
        );
        assert_eq!(
            lookup(&hops, "10.0.0.77"),
            Some(expected),
            "an unresolved on-link address is reached through the router"
        );
        assert_eq!(
            lookup(&hops, "10.9.0.5"),
            None,
            "a route through a non-data interface has no next hop"
        );
        assert_eq!(hops.gateways.len(), 1);
    }

    #[test]
    fn unresponsive_gateway_keeps_last_mac_but_is_marked_unresolved() {
        let routes = [route("0.0.0.0/0", 0, via(7, Some("10.0.0.1")))];
        let mut last_macs = BTreeMap::new();
        compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut last_macs);
        let hops = compute(&[LINK], &routes, &neighbours(None), &mut last_macs);
        assert_eq!(lookup(&hops, "192.0.2.1").unwrap().dst_mac, ROUTER);
        assert!(hops.gateways.values().all(|g| !g.resolved && !g.confirmed));
        let never = compute(&[LINK], &routes, &neighbours(None), &mut BTreeMap::new());
        assert_eq!(lookup(&never, "192.0.2.1"), None);
    }

    #[test]
    fn responsive_gateway_is_preferred() {
        let two = [via(7, Some("10.0.0.1")), via(7, Some("10.0.0.2"))].concat();
        let routes = [route("0.0.0.0/0", 0, two)];
        let (first, second) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let other = [2, 0, 0, 0, 0, 8];
        let mut last_macs = BTreeMap::new();
        let mut leads_to = |macs: [Option<[u8; 6]>; 2]| {
            let state = |mac: Option<[u8; 6]>| Neighbour {
                mac,
                confirmed: mac.is_some(),
                is_static: false,
            };
            let current_neighbours =
                [((7, first), state(macs[0])), ((7, second), state(macs[1]))].into();
            let hops = compute(&[LINK], &routes, &current_neighbours, &mut last_macs);
            lookup(&hops, "192.0.2.1").unwrap().dst_mac
        };
        assert_eq!(leads_to([Some(ROUTER), Some(other)]), ROUTER);
        assert_eq!(leads_to([None, Some(other)]), other, "the first gateway stopped responding");
        assert_eq!(leads_to([None, None]), ROUTER, "no gateway responds");
    }

    #[test]
    fn next_hop_has_mtu_of_route_with_lowest_metric() {
        let mut low = route("0.0.0.0/0", 10, via(7, Some("10.0.0.1")));
        low.mtu = Some(1400);
        let routes = [route("0.0.0.0/0", 100, via(3, Some("10.8.0.1"))), low];
        let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
        assert_eq!(lookup(&hops, "192.0.2.1").unwrap().mtu, 1400);
    }

    #[test]
    fn neighbour_has_mtu_of_longest_matching_route() {
        for longer in ["10.0.0.0/28", "10.0.0.1/32"] {
            let narrow = RouteEntry { mtu: Some(1400), ..route(longer, 0, via(7, None)) };
            let routes = [route("10.0.0.0/24", 0, via(7, None)), narrow];
            let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
            assert_eq!(lookup(&hops, "10.0.0.1").unwrap().mtu, 1400, "{longer}");
        }
    }

    #[test]
    fn ipv6_routes_with_equal_metric_are_merged() {
        let routes = [
            route("fe80::/64", 256, via(3, None)),
            route("fe80::/64", 256, via(7, None)),
            route("::/0", 1024, via(3, Some("fe80::3"))),
            route("::/0", 1024, via(7, Some("fe80::1"))),
        ];
        let router = Neighbour { mac: Some(ROUTER), confirmed: true, is_static: false };
        let neighbours = [((7, "fe80::1".parse().unwrap()), router)].into();
        let hops = compute(&[LINK], &routes, &neighbours, &mut BTreeMap::new());
        assert_eq!(lookup(&hops, "2001:db8::1").map(|hop| hop.dst_mac), Some(ROUTER));
        assert_eq!(
            hops.gateways.keys().collect::<Vec<_>>(),
            [&(7, "fe80::1".parse::<IpAddr>().unwrap())]
        );
    }

    /// Clients are behind one interface, and backends are behind the other. The routers on the two interfaces may have
    /// the same link-local address.
    #[test]
    fn each_interface_has_its_own_next_hops() {
        let inside = Link { index: 9, mac: [2, 0, 0, 0, 0, 2], mtu: 9000, up: true, carrier: true };
        let routes = [
            route("::/0", 0, via(7, Some("fe80::1"))),
            route("2001:db8::/64", 0, via(9, Some("fe80::1"))),
            route("10.1.0.0/24", 0, via(9, None)),
        ];
        let at = |index, ip: &str, last| {
            let mac = Some([2, 0, 0, 0, 1, last]);
            ((index, ip.parse().unwrap()), Neighbour { mac, confirmed: true, is_static: false })
        };
        let neighbours =
            [at(7, "fe80::1", 1), at(9, "fe80::1", 2), at(9, "10.1.0.5", 3), at(7, "10.1.0.6", 4)];
        let hops = compute(&[LINK, inside], &routes, &neighbours.into(), &mut BTreeMap::new());
        for (ip, link, last) in
            [("2600::1", LINK, 1), ("2001:db8::7", inside, 2), ("10.1.0.5", inside, 3)]
        {
            let hop = lookup(&hops, ip).unwrap();
            assert_eq!((hop.port(), hop.dst_mac[5]), (u8::from(link != LINK), last), "{ip}");
            assert_eq!(u32::from(hop.mtu), link.mtu, "{ip}");
        }
        assert_eq!(
            lookup(&hops, "10.1.0.6"),
            None,
            "a neighbour on the wrong interface is not used"
        );
    }
}
