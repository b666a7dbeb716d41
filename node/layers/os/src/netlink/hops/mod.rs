//! Computes next hops from routes, neighbours and the data interfaces. This module does no I/O.
//!
//! A *data interface* is a network interface on which the director forwards traffic.
//!
//! An IPv4 route may have an IPv6 gateway. A packet whose route uses no data interface, or adds an encapsulation, is
//! passed to the kernel. If the kernel does not forward, the packet is dropped as `no_route`.
//!
//! A hash of addresses and ports spreads flows over a route's next hops by their weights, regardless of
//! `fib_multipath_hash_policy`. The smallest MTU applies. A failed gateway is avoided only if another gateway works,
//! even one with a higher metric. Established flows also move to that gateway, within 0.1 s after BFD detects the
//! failure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use holdfast_director::port;
use holdfast_director::tables::{NeighbourRequests, NextHops, Route};
use holdfast_schema::prefix::Prefix;

use super::fib::{RouteEntry, Routes, Unsupported, Via};

/// A data interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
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

/// A neighbour's interface index and address. The index is needed because link-local addresses can repeat on
/// different interfaces.
pub type NeighbourKey = (u32, IpAddr);

pub use holdfast_director::tables::NextHop as Hop;

/// The director's forwarding information about the surrounding network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hops {
    /// The prefixes and how to reach each of them, sorted with the longest prefix first.
    pub table: Vec<(Prefix, Route)>,
    /// The tables that replace `table` for the sources in a prefix. The first match applies.
    pub by_source: Vec<(Prefix, Vec<(Prefix, Route)>)>,
    /// The prefixes that are unusable only because the kernel does not forward.
    unforwarded: BTreeSet<Prefix>,
    /// The gateways on the data interfaces.
    pub gateways: BTreeMap<NeighbourKey, Gateway>,
}

impl Hops {
    /// Builds the workers' table. `via` has the backends' configured next hops. The table's lookups add unresolved
    /// addresses to `requests`.
    pub fn index(
        &self,
        via: &BTreeMap<IpAddr, IpAddr>,
        requests: Option<&Arc<NeighbourRequests>>,
    ) -> NextHops {
        let index = |table: &[(Prefix, Route)]| {
            let routes = backend_routes(table, via).into_iter().chain(table.iter().cloned());
            NextHops::from_routes(routes, requests.cloned())
        };
        index(&self.table).with_source_tables(
            self.by_source.iter().map(|(sources, table)| (*sources, index(table))).collect(),
        )
    }

    /// Whether an address would be reachable if the kernel forwarded packets.
    pub fn needs_forwarding(&self, to: IpAddr) -> bool {
        self.table
            .iter()
            .find(|(prefix, _)| prefix.contains(to))
            .is_some_and(|(prefix, _)| self.unforwarded.contains(prefix))
    }

    /// Whether the workers' table would be the same.
    pub fn routes_like(&self, other: &Hops) -> bool {
        self.table == other.table && self.by_source == other.by_source
    }

    /// Returns the route with the longest prefix that matches the address.
    pub fn route(&self, to: IpAddr) -> Route {
        let found = self.table.iter().find(|(prefix, _)| prefix.contains(to));
        found.map_or(Route::Unusable, |(_, route)| route.clone())
    }
}

/// The host routes of the backends whose next hop is a neighbour. A backend that is a neighbour itself, or whose next hop
/// is this machine or in another subnet, keeps its route in `table`.
fn backend_routes(
    table: &[(Prefix, Route)],
    via: &BTreeMap<IpAddr, IpAddr>,
) -> Vec<(Prefix, Route)> {
    if via.is_empty() {
        return Vec::new();
    }
    let table = NextHops::from_routes(table.iter().cloned(), None);
    let route = |(backend, via): (&IpAddr, &IpAddr)| {
        let route = match [backend, via].map(|ip| table.route(&(*ip).into())) {
            [Some(Route::Neighbour(_) | Route::Cached(_) | Route::OnLink(_)), _] => return None,
            [_, Some(Route::Neighbour(hop) | Route::Cached(hop))]
                if hop.port() < port::kernel_at(0) =>
            {
                Route::Gateway([*hop].into())
            }
            [_, Some(Route::OnLink(_) | Route::Unusable)] => Route::Unusable,
            _ => return None,
        };
        Some((Prefix::host(*backend), route))
    };
    via.iter().filter_map(route).collect()
}

/// The condition of a gateway. The variants are ordered from best to worst. A prefix uses only those of its gateways
/// that are in the best condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Condition {
    /// No fault is known.
    Working,
    /// The router's BGP session is down, while another router's session is up. This covers BFD failures too, because
    /// they end the BGP session.
    SessionDown,
    /// The gateway does not answer. Its last MAC address is kept, so that no packet has to wait when it returns.
    Unresolved,
    /// The interface is down or has no carrier.
    LinkDown,
}

/// The state of a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gateway {
    /// The gateway's condition.
    pub condition: Condition,
    /// The router's address in its BGP session, if it has one.
    pub peer: Option<IpAddr>,
    /// The last known MAC address.
    pub mac: Option<[u8; 6]>,
    /// For IPv4 and for IPv6, the length of the shortest prefix that is routed through this gateway.
    pub lengths: [Option<u8>; 2],
    /// Whether some prefix is routed through this gateway, and none of that prefix's gateways answers address
    /// resolution.
    pub blocks_route: bool,
}

impl Gateway {
    /// Whether the gateway answers address resolution.
    pub fn is_resolved(&self) -> bool {
        self.condition < Condition::Unresolved
    }

    /// Whether a default route leads through the gateway.
    pub fn is_default(&self) -> bool {
        self.lengths.contains(&Some(0))
    }
}

/// Everything from which the next hops are computed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Inputs {
    /// The data interfaces.
    pub links: Vec<Link>,
    /// The routes.
    pub routes: Arc<Routes>,
    /// The routes that replace `routes` for the sources in a prefix. The first match applies.
    pub by_source: Vec<(Prefix, Arc<Routes>)>,
    /// Whether the director is in LAN mode.
    pub is_lan: bool,
    /// Whether this machine can be a `dsr-l2` backend.
    pub translates_vips: bool,
    /// For IPv4 and for IPv6, whether the kernel forwards the packets that arrive on [`Inputs::first_port`].
    pub forwards: [bool; 2],
    /// The MAC addresses in the kernel's neighbour cache, and whether each is static.
    pub cached: BTreeMap<NeighbourKey, ([u8; 6], bool)>,
    /// The neighbours that the [`Resolver`](super::resolver::Resolver) keeps up to date. An entry without a MAC address is an
    /// unresponsive backend.
    pub tracked: BTreeMap<NeighbourKey, Option<[u8; 6]>>,
    /// Whether the BGP session with a neighbour is established.
    pub sessions: BTreeMap<NeighbourKey, bool>,
}

/// A next hop of a route on a data interface.
struct Exit<'a> {
    /// The route's position among those of its prefix.
    rank: usize,
    /// Whether this route has the lowest metric among the routes to the same prefix.
    is_best: bool,
    port: u8,
    mtu: u16,
    via: &'a Via,
}

impl Exit<'_> {
    fn hop(&self, dst_mac: [u8; 6]) -> Hop {
        Hop { src_mac: port::alias(self.port), dst_mac, mtu: self.mtu }
    }
}

impl Inputs {
    /// Returns the next hops in `routes` that use a data interface. All of `routes` have the same prefix. The list is
    /// empty if the routes with the lowest metric use no data interface.
    fn exits<'a>(&self, routes: &'a [RouteEntry]) -> Vec<Exit<'a>> {
        let forwarding = routes.iter().take_while(|r| !r.via.is_empty() && r.unsupported.is_none());
        let mut exits = Vec::new();
        for (rank, route) in forwarding.enumerate() {
            let is_best = route.metric == routes[0].metric;
            if !is_best && exits.is_empty() {
                break;
            }
            exits.extend(route.via.iter().filter(|via| !via.is_dead).filter_map(|via| {
                let (port, link) = (0..).zip(&self.links).find(|(_, l)| l.index == via.ifindex)?;
                let mtu = route.mtu.unwrap_or(link.mtu).min(link.mtu).min(u16::MAX.into()) as u16;
                Some(Exit { rank, is_best, port, mtu, via })
            }));
        }
        exits
    }

    /// Returns the data interfaces on which `ip` is on-link, using longest-prefix match.
    fn on_link(&self, ip: IpAddr) -> impl Iterator<Item = Exit<'_>> {
        let longest = self.routes.covering(Prefix::host(ip)).next();
        let longest = longest.filter(|_| !self.routes.own_addresses.contains(&ip));
        let exits = longest.into_iter().flat_map(|(_, routes)| self.exits(routes));
        exits.filter(|exit| exit.is_best && exit.via.gateway.is_none())
    }

    /// Returns the key for resolving `ip`, or `None` if `ip` is not on-link on a data interface.
    pub fn locate(&self, ip: IpAddr) -> Option<NeighbourKey> {
        self.on_link(ip).next().map(|exit| (exit.via.ifindex, ip))
    }

    /// Computes the next hops. `previous` has the last known MAC addresses of the gateways.
    pub fn compute(&self, previous: &Hops) -> Hops {
        let mut gateways = BTreeMap::new();
        let table = self.table(previous, &mut gateways);
        let by_source = self.by_source.iter().map(|(sources, routes)| {
            let inputs = Inputs { routes: routes.clone(), ..self.clone() };
            (*sources, inputs.table(previous, &mut gateways))
        });
        let unforwarded =
            self.routes.all.iter().filter(|(prefix, routes)| {
                self.needs_kernel(routes) && !self.forwards_to(**prefix)
            });
        Hops {
            table,
            by_source: by_source.collect(),
            unforwarded: unforwarded.map(|(prefix, _)| *prefix).collect(),
            gateways,
        }
    }

    /// The port at which the kernel receives packets that belong to no particular interface.
    pub fn first_port(&self) -> u8 {
        self.links.iter().position(|link| link.up).unwrap_or(0) as u8
    }

    /// The route that passes packets to the kernel, as if they had arrived on `port`.
    fn kernel_at(&self, port: u8) -> Route {
        self.links.get(usize::from(port)).filter(|link| link.up).map_or(Route::Unusable, |link| {
            let mtu = link.mtu.min(u16::MAX.into()) as u16;
            Route::Kernel(Hop {
                src_mac: port::alias(port::kernel_at(port)),
                dst_mac: link.mac,
                mtu,
            })
        })
    }

    /// Whether only the kernel can follow a prefix's routes.
    fn needs_kernel(&self, routes: &[RouteEntry]) -> bool {
        let leads_on = |best: &RouteEntry| {
            !best.via.is_empty() || best.unsupported == Some(Unsupported::HiddenHops)
        };
        routes.first().is_some_and(leads_on) && self.exits(routes).is_empty()
    }

    fn forwards_to(&self, prefix: Prefix) -> bool {
        self.forwards[usize::from(prefix.address().is_ipv6())]
    }

    /// Computes the table of `self.routes`, and adds its gateways to `gateways`.
    fn table(
        &self,
        previous: &Hops,
        gateways: &mut BTreeMap<NeighbourKey, Gateway>,
    ) -> Vec<(Prefix, Route)> {
        let mut routed = BTreeMap::new();
        let mut sets: BTreeSet<Arc<[Hop]>> = BTreeSet::new();
        for (prefix, routes) in &self.routes.all {
            let hops = self.through_gateways(*prefix, routes, previous, gateways);
            if !hops.is_empty() {
                let shared = sets.get(&hops[..]).cloned().unwrap_or_else(|| hops.into());
                sets.insert(shared.clone());
                routed.insert(*prefix, shared);
            }
        }
        let towards = |prefix| self.routes.covering(prefix).filter_map(|(p, _)| routed.get(p));
        let mut table = BTreeMap::new();
        for own in self.routes.own_addresses.iter().copied().map(Prefix::host) {
            // With BGP, the router sends these packets back. On a LAN, they enter where those of other directors do.
            let routed = towards(own).next().filter(|_| !self.is_lan).cloned().map(Route::Gateway);
            let exit = self
                .routes
                .covering(own)
                .find_map(|(_, routes)| Some(self.exits(routes).first()?.port));
            let route = match self.kernel_at(exit.unwrap_or(self.first_port())) {
                // `dsr-l2` forwards only to neighbours.
                Route::Kernel(hop) if self.translates_vips => Route::Neighbour(hop),
                kernel => routed.unwrap_or(kernel),
            };
            table.insert(own, route);
        }
        let tracked = self.tracked.iter().map(|(key, mac)| (key, *mac, true));
        let cached = (self.cached.iter()).map(|(key, (mac, is_static))| {
            (key, Some(*mac), *is_static || gateways.contains_key(key))
        });
        for ((index, ip), mac, is_current) in tracked.chain(cached) {
            if let Some(exit) = self.on_link(*ip).find(|exit| exit.via.ifindex == *index) {
                let kind = if is_current { Route::Neighbour } else { Route::Cached };
                let route = mac.map_or(Route::Unusable, |mac| kind(exit.hop(mac)));
                table.entry(Prefix::host(*ip)).or_insert(route);
            }
        }
        for (prefix, routes) in &self.routes.all {
            let on_link = || {
                let exit = self
                    .exits(routes)
                    .into_iter()
                    .find(|e| e.is_best && e.via.gateway.is_none())?;
                let mut hops = towards(*prefix).flat_map(|hops| hops.iter());
                Some(Route::OnLink(hops.find(|hop| hop.port() == exit.port).copied()))
            };
            let route = routed.get(prefix).cloned().map(Route::Gateway).or_else(on_link);
            let by_kernel = || {
                (self.needs_kernel(routes) && self.forwards_to(*prefix))
                    .then(|| self.kernel_at(self.first_port()))
            };
            table.entry(*prefix).or_insert(route.or_else(by_kernel).unwrap_or(Route::Unusable));
        }
        // Always add an IPv4 default entry. The workers look up IPv4 addresses in their IPv4-mapped form, so `::/0`
        // would otherwise match them.
        table.entry(Prefix::containing(Ipv4Addr::UNSPECIFIED.into(), 0)).or_insert(Route::Unusable);
        let mut table = Vec::from_iter(table);
        table.sort_by_key(|(prefix, _)| (std::cmp::Reverse(prefix.length()), *prefix));
        table
    }

    fn gateway(&self, key: NeighbourKey, link: &Link, previous: &Hops) -> Gateway {
        let mac_of = |key: &NeighbourKey| {
            self.cached.get(key).map(|(mac, _)| *mac).or_else(|| previous.gateways.get(key)?.mac)
        };
        let mac = mac_of(&key);
        // If this address has no BGP session, use a session with another address of the same router, identified by its
        // MAC address. One session usually carries both address families.
        let of_router = self
            .sessions
            .iter()
            .filter(|(peer, _)| peer.0 == key.0 && mac.is_some() && mac_of(peer) == mac);
        let session = self.sessions.get_key_value(&key).or(of_router.max_by_key(|(_, up)| **up));
        let is_down = session.is_some_and(|(_, up)| !up);
        let condition = match () {
            () if !link.carrier => Condition::LinkDown,
            () if !self.cached.contains_key(&key) => Condition::Unresolved,
            () if is_down && self.sessions.values().any(|up| *up) => Condition::SessionDown,
            () => Condition::Working,
        };
        Gateway {
            condition,
            peer: session.map(|(peer, _)| peer.1),
            mac,
            lengths: [None; 2],
            blocks_route: false,
        }
    }

    /// Chooses the gateways of a prefix, and adds all candidates to `gateways`.
    fn through_gateways(
        &self,
        prefix: Prefix,
        routes: &[RouteEntry],
        previous: &Hops,
        gateways: &mut BTreeMap<NeighbourKey, Gateway>,
    ) -> Vec<Hop> {
        let mut candidates = Vec::new();
        for exit in self.exits(routes) {
            let Some(ip) = exit.via.gateway else { break };
            let (key, link) = ((exit.via.ifindex, ip), &self.links[usize::from(exit.port)]);
            let gateway = gateways.entry(key).or_insert_with(|| self.gateway(key, link, previous));
            let length = &mut gateway.lengths[usize::from(prefix.address().is_ipv6())];
            *length = Some(length.unwrap_or(u8::MAX).min(prefix.length()));
            candidates.push((key, *gateway, exit));
        }
        if !candidates.iter().any(|(_, gateway, _)| gateway.is_resolved()) {
            for (key, ..) in &candidates {
                gateways.entry(*key).and_modify(|gateway| gateway.blocks_route = true);
            }
        }
        let known = || {
            candidates
                .iter()
                .filter_map(|(_, g, exit)| Some(((g.condition, exit.rank), g.mac?, exit)))
        };
        let best = known().map(|(order, ..)| order).min();
        let chosen = || known().filter(|(order, ..)| Some(*order) == best);
        let mtu = chosen().map(|(.., exit)| exit.mtu).min().unwrap_or(0);
        let are_equal =
            chosen().all(|(.., a)| chosen().all(|(.., b)| a.via.weight == b.via.weight));
        let copies = |exit: &Exit| if are_equal { 1 } else { exit.via.weight.into() };
        chosen()
            .flat_map(|(_, mac, e)| std::iter::repeat_n(Hop { mtu, ..e.hop(mac) }, copies(e)))
            .collect()
    }
}

#[cfg(test)]
pub(super) mod tests;
