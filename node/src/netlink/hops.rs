//! Next hops out of routes, neighbours and the data interfaces: pure.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr};

use holdfast_schema::prefix::Prefix;

/// A data interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Link {
    /// Its index.
    pub index: u32,
    /// Its address.
    pub mac: [u8; 6],
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Whether it is up.
    pub up: bool,
}

/// A neighbour on a data interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Neighbour {
    /// Its address, if it is known and not given up.
    pub mac: Option<[u8; 6]>,
    /// Whether the kernel has confirmed it lately.
    pub confirmed: bool,
}

/// One way a route may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Via {
    /// Out of this interface,
    pub ifindex: u32,
    /// to this gateway; none: the destination is on the link.
    pub gateway: Option<IpAddr>,
}

/// A route of the main table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteEntry {
    /// Where it leads.
    pub prefix: Prefix,
    /// Whether it forwards (and does not drop or deliver).
    pub unicast: bool,
    /// Its metric: lower wins.
    pub metric: u32,
    /// Its MTU, if it has one of its own.
    pub mtu: Option<u32>,
    /// The ways it may take.
    pub via: Vec<Via>,
}

/// Somebody on an interface, by its index: link-local addresses may be the same on another one.
pub type On = (u32, IpAddr);

/// How to reach what lies behind a prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hop {
    /// Source MAC.
    pub src_mac: [u8; 6],
    /// Destination MAC.
    pub dst_mac: [u8; 6],
    /// MTU in bytes.
    pub mtu: u16,
}

/// What the director needs to know of the network around it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hops {
    /// Prefixes and how to reach them; none: known, but not resolved or not through a data interface.
    pub table: Vec<(Prefix, Option<Hop>)>,
    /// Gateways on the data interfaces, and whether they are resolved now.
    pub gateways: BTreeMap<On, Gateway>,
}

/// What is known of a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gateway {
    /// It has a MAC now.
    pub resolved: bool,
    /// The kernel has confirmed it lately.
    pub confirmed: bool,
    /// Without it some route has no gateway that is resolved.
    pub missed: bool,
}

/// No address comes before it.
const FIRST: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Computes the next hops.
///
/// `remembered` holds the last MAC of each gateway. A gateway that the kernel has given up keeps
/// it: when the router is gone BGP is gone too, and when it comes back no packet has to wait.
pub fn compute(
    links: &[Link],
    routes: &[RouteEntry],
    neighbours: &BTreeMap<On, Neighbour>,
    remembered: &mut BTreeMap<On, [u8; 6]>,
) -> Hops {
    let mut best: BTreeMap<Prefix, RouteEntry> = BTreeMap::new();
    for route in routes.iter().filter(|r| r.unicast) {
        match best.entry(route.prefix) {
            Entry::Occupied(mut slot) if route.metric < slot.get().metric => {
                slot.insert(route.clone());
            }
            // IPv6 has several routes of one metric: one for each interface, or for each router heard.
            Entry::Occupied(mut slot) if route.metric == slot.get().metric => {
                slot.get_mut().via.extend(&route.via);
            }
            Entry::Occupied(_) => {}
            Entry::Vacant(slot) => {
                slot.insert(route.clone());
            }
        }
    }
    let hop = |link: &Link, mac: [u8; 6], mtu: Option<u32>| Hop {
        src_mac: link.mac,
        dst_mac: mac,
        mtu: mtu.unwrap_or(link.mtu).min(link.mtu).min(u32::from(u16::MAX)) as u16,
    };
    let (mut hops, mut on_link) = (Hops::default(), Vec::new());
    for (prefix, route) in best {
        let of = |via: &Via| links.iter().find(|link| link.index == via.ifindex);
        let ours = || route.via.iter().filter_map(|via| Some((of(via)?, via.gateway)));
        // A gateway that fell silent is better than none, but not than one that answers.
        let (mut found, mut silent) = (None, None);
        let resolved = |(link, gateway): (&Link, Option<IpAddr>)| {
            neighbours.get(&(link.index, gateway?)).and_then(|neighbour| neighbour.mac)
        };
        let missed = !ours().any(|way| resolved(way).is_some());
        for (link, gateway) in ours().filter_map(|(link, gateway)| Some((link, gateway?))) {
            let gateway = (link.index, gateway);
            let neighbour = neighbours.get(&gateway);
            let mac = neighbour.and_then(|n| n.mac);
            if let Some(mac) = mac {
                remembered.insert(gateway, mac);
            }
            let known = hops.gateways.get(&gateway);
            let state = Gateway {
                resolved: mac.is_some(),
                confirmed: neighbour.is_some_and(|n| n.confirmed),
                missed: missed || known.is_some_and(|known| known.missed),
            };
            hops.gateways.insert(gateway, state);
            let by = |mac| hop(link, mac, route.mtu);
            found = found.or(mac.map(by));
            silent = silent.or(remembered.get(&gateway).copied().map(by));
        }
        for (link, _) in ours().filter(|(_, gateway)| gateway.is_none()) {
            let there =
                neighbours.range((link.index, FIRST)..).take_while(|(on, _)| on.0 == link.index);
            for ((_, ip), neighbour) in there.filter(|((_, ip), _)| prefix.contains(*ip)) {
                if let Some(mac) = neighbour.mac {
                    on_link.push((prefix.length(), *ip, hop(link, mac, route.mtu)));
                }
            }
        }
        hops.table.push((prefix, found.or(silent)));
    }
    // A neighbour has interface and MTU of the longest route that puts it on a link.
    on_link.sort_by_key(|(length, ..)| std::cmp::Reverse(*length));
    hops.table.splice(..0, on_link.into_iter().map(|(_, ip, hop)| (Prefix::host(ip), Some(hop))));
    // Longest first; for the same prefix (an on-link neighbour with a host route) the first stays.
    hops.table.sort_by_key(|(prefix, _)| (std::cmp::Reverse(prefix.length()), *prefix));
    hops.table.dedup_by_key(|(prefix, _)| *prefix);
    remembered.retain(|on, _| hops.gateways.contains_key(on));
    hops
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: Link = Link { index: 7, mac: [2, 0, 0, 0, 0, 1], mtu: 1500, up: true };
    const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 9];

    fn route(prefix: &str, metric: u32, via: Vec<Via>) -> RouteEntry {
        let prefix = prefix.parse().unwrap();
        RouteEntry { prefix, unicast: true, metric, mtu: None, via }
    }

    fn via(ifindex: u32, gateway: Option<&str>) -> Vec<Via> {
        vec![Via { ifindex, gateway: gateway.map(|g| g.parse().unwrap()) }]
    }

    fn neighbours(mac: Option<[u8; 6]>) -> BTreeMap<On, Neighbour> {
        [((7, "10.0.0.1".parse().unwrap()), Neighbour { mac, confirmed: mac.is_some() })].into()
    }

    fn lookup(hops: &Hops, ip: &str) -> Option<Hop> {
        let ip = ip.parse().unwrap();
        hops.table.iter().find(|(p, _)| p.contains(ip)).and_then(|(_, hop)| *hop)
    }

    #[test]
    fn the_default_route_leads_to_the_routers_mac() {
        let routes = [
            route("0.0.0.0/0", 0, via(7, Some("10.0.0.1"))),
            route("10.0.0.0/24", 0, via(7, None)),
            route("10.9.0.0/24", 0, via(3, Some("10.8.0.1"))),
        ];
        let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
        let expected = Hop { src_mac: LINK.mac, dst_mac: ROUTER, mtu: 1500 };
        assert_eq!(lookup(&hops, "192.0.2.1"), Some(expected));
        assert_eq!(lookup(&hops, "10.0.0.1"), Some(expected), "a neighbour on the link");
        assert_eq!(lookup(&hops, "10.0.0.77"), None, "on the link, but nobody has seen it");
        assert_eq!(lookup(&hops, "10.9.0.5"), None, "out of another interface");
        assert_eq!(hops.gateways.len(), 1);
    }

    #[test]
    fn a_gateway_that_fell_silent_keeps_its_mac_but_is_not_resolved() {
        let routes = [route("0.0.0.0/0", 0, via(7, Some("10.0.0.1")))];
        let mut remembered = BTreeMap::new();
        compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut remembered);
        let hops = compute(&[LINK], &routes, &neighbours(None), &mut remembered);
        assert_eq!(lookup(&hops, "192.0.2.1").unwrap().dst_mac, ROUTER);
        assert!(hops.gateways.values().all(|g| !g.resolved && !g.confirmed));
        let never = compute(&[LINK], &routes, &neighbours(None), &mut BTreeMap::new());
        assert_eq!(lookup(&never, "192.0.2.1"), None);
    }

    #[test]
    fn of_two_gateways_the_one_that_answers_is_taken() {
        let two = [via(7, Some("10.0.0.1")), via(7, Some("10.0.0.2"))].concat();
        let routes = [route("0.0.0.0/0", 0, two)];
        let (first, second) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let other = [2, 0, 0, 0, 0, 8];
        let mut remembered = BTreeMap::new();
        let mut leads_to = |macs: [Option<[u8; 6]>; 2]| {
            let state = |mac: Option<[u8; 6]>| Neighbour { mac, confirmed: mac.is_some() };
            let now = [((7, first), state(macs[0])), ((7, second), state(macs[1]))].into();
            let hops = compute(&[LINK], &routes, &now, &mut remembered);
            lookup(&hops, "192.0.2.1").unwrap().dst_mac
        };
        assert_eq!(leads_to([Some(ROUTER), Some(other)]), ROUTER);
        assert_eq!(leads_to([None, Some(other)]), other, "the first one fell silent");
        assert_eq!(leads_to([None, None]), ROUTER, "there is nothing better");
    }

    #[test]
    fn the_lowest_metric_wins_and_mtus_are_respected() {
        let mut low = route("0.0.0.0/0", 10, via(7, Some("10.0.0.1")));
        low.mtu = Some(1400);
        let routes = [route("0.0.0.0/0", 100, via(3, Some("10.8.0.1"))), low];
        let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
        assert_eq!(lookup(&hops, "192.0.2.1").unwrap().mtu, 1400);
    }

    #[test]
    fn a_neighbour_has_the_mtu_of_its_longest_route() {
        for longer in ["10.0.0.0/28", "10.0.0.1/32"] {
            let narrow = RouteEntry { mtu: Some(1400), ..route(longer, 0, via(7, None)) };
            let routes = [route("10.0.0.0/24", 0, via(7, None)), narrow];
            let hops = compute(&[LINK], &routes, &neighbours(Some(ROUTER)), &mut BTreeMap::new());
            assert_eq!(lookup(&hops, "10.0.0.1").unwrap().mtu, 1400, "{longer}");
        }
    }

    #[test]
    fn ipv6_routes_of_one_metric_are_looked_at_together() {
        let routes = [
            route("fe80::/64", 256, via(3, None)),
            route("fe80::/64", 256, via(7, None)),
            route("::/0", 1024, via(3, Some("fe80::3"))),
            route("::/0", 1024, via(7, Some("fe80::1"))),
        ];
        let router = Neighbour { mac: Some(ROUTER), confirmed: true };
        let neighbours = [((7, "fe80::1".parse().unwrap()), router)].into();
        let hops = compute(&[LINK], &routes, &neighbours, &mut BTreeMap::new());
        assert_eq!(lookup(&hops, "2001:db8::1").map(|hop| hop.dst_mac), Some(ROUTER));
        assert_eq!(
            hops.gateways.keys().collect::<Vec<_>>(),
            [&(7, "fe80::1".parse::<IpAddr>().unwrap())]
        );
    }

    /// Clients are behind one interface, backends behind the other. Routers of both may have one address.
    #[test]
    fn each_of_two_interfaces_has_its_own_ways() {
        let inside = Link { index: 9, mac: [2, 0, 0, 0, 0, 2], mtu: 9000, up: true };
        let routes = [
            route("::/0", 0, via(7, Some("fe80::1"))),
            route("2001:db8::/64", 0, via(9, Some("fe80::1"))),
            route("10.1.0.0/24", 0, via(9, None)),
        ];
        let at = |index, ip: &str, last| {
            let mac = Some([2, 0, 0, 0, 1, last]);
            ((index, ip.parse().unwrap()), Neighbour { mac, confirmed: true })
        };
        let neighbours =
            [at(7, "fe80::1", 1), at(9, "fe80::1", 2), at(9, "10.1.0.5", 3), at(7, "10.1.0.6", 4)];
        let hops = compute(&[LINK, inside], &routes, &neighbours.into(), &mut BTreeMap::new());
        for (ip, link, last) in
            [("2600::1", LINK, 1), ("2001:db8::7", inside, 2), ("10.1.0.5", inside, 3)]
        {
            let hop = lookup(&hops, ip).unwrap();
            assert_eq!((hop.src_mac, hop.dst_mac[5]), (link.mac, last), "{ip}");
            assert_eq!(u32::from(hop.mtu), link.mtu, "{ip}");
        }
        assert_eq!(lookup(&hops, "10.1.0.6"), None, "seen on the other interface only");
    }
}
