//! Maps a destination address to its next hop, the MAC address to which its packets are sent.
//!
//! A next hop is provisional while the neighbour's MAC address still has to be resolved or confirmed.

use std::collections::HashMap;
use std::sync::Arc;

use ahash::RandomState;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::prefix::Prefix;

use super::requests::NeighbourRequests;

/// The MAC addresses and the MTU with which a frame leaves this director.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct NextHop {
    /// The [alias](crate::port) of the outgoing interface.
    pub src_mac: [u8; 6],
    /// The destination MAC address, which is that of the neighbour.
    pub dst_mac: [u8; 6],
    /// Largest IP packet that the route carries.
    pub mtu: u16,
}

impl NextHop {
    /// The outgoing interface.
    pub fn port(&self) -> u8 {
        crate::port::of_alias(self.src_mac).unwrap_or(0)
    }
}

/// How packets reach the addresses of a prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route {
    /// The prefix is unreachable: it has no route, the kernel would have to forward its packets but does not, or its
    /// gateway or backend does not answer.
    Unusable,
    /// Packets are passed to this machine's kernel, which delivers or forwards them.
    Kernel(NextHop),
    /// The route has these gateways, and each flow's hash selects one. All have the same MTU, and each is repeated in
    /// proportion to its weight.
    Gateway(Arc<[NextHop]>),
    /// Packets go directly to the neighbour. The daemon keeps the neighbour's MAC address current.
    Neighbour(NextHop),
    /// Packets go directly to the neighbour, with a MAC address from the kernel's cache that may be stale. Using this
    /// route requests address resolution.
    Cached(NextHop),
    /// The prefix is on the local link. Using this route requests address resolution. Until the address is resolved,
    /// packets go through the given gateway, if there is one.
    OnLink(Option<NextHop>),
}

impl Route {
    /// The next hops for packets that are sent now.
    #[inline]
    pub fn hops(&self) -> &[NextHop] {
        match self {
            Route::Unusable => &[],
            Route::Gateway(hops) => hops,
            Route::Neighbour(hop) | Route::Cached(hop) | Route::Kernel(hop) => {
                std::slice::from_ref(hop)
            }
            Route::OnLink(gateway) => gateway.as_slice(),
        }
    }

    /// The next hop for a packet that belongs to no flow.
    pub fn hop(&self) -> Option<NextHop> {
        self.hops().first().copied()
    }

    /// The next hops, or an empty slice if the route still needs address resolution.
    fn resolved(&self) -> &[NextHop] {
        if matches!(self, Route::Cached(_) | Route::OnLink(_)) { &[] } else { self.hops() }
    }
}

/// Selects a flow's next hop. Each hop gets a range of the hash values (RFC 2992).
#[inline]
pub(crate) fn hop_of_flow(hops: &[NextHop], flow: &FlowKey) -> Option<NextHop> {
    const HASHER: RandomState =
        RandomState::with_seeds(0x9e37_79b9, 0x7f4a_7c15, 0xf39c_c060, 0x5ced_c834);
    if let [hop] = hops {
        return Some(*hop);
    }
    hops.get((((HASHER.hash_one(flow) >> 32) * hops.len() as u64) >> 32) as usize).copied()
}

/// The routes of one prefix length, indexed by masked address.
struct PrefixLength {
    mask: u128,
    routes: HashMap<u128, Route, RandomState>,
}

/// A longest-prefix-match table of the data interface's routes. A lookup makes one hash table access per prefix length
/// in use.
#[derive(Default)]
pub struct NextHops {
    /// The routes, grouped by prefix length with the longest first. IPv4 addresses are mapped into IPv6, so an IPv4 /24
    /// counts as a /120.
    lengths: Vec<PrefixLength>,
    requests: Option<Arc<NeighbourRequests>>,
    /// The tables that replace this one for the sources in a prefix. The first match applies.
    by_source: Vec<(Prefix, NextHops)>,
}

fn to_u128(addr: &Addr) -> u128 {
    u128::from_be_bytes(addr.0)
}

impl NextHops {
    /// Builds the table from next hops that need no resolution. A host route leads to a neighbour, and any other route
    /// leads to a gateway. A next hop of `None` marks an unusable route.
    pub fn new(routes: Vec<(Prefix, Option<NextHop>)>) -> NextHops {
        let route = |(prefix, hop): (Prefix, Option<NextHop>)| match hop {
            None => (prefix, Route::Unusable),
            Some(hop) if prefix == Prefix::host(prefix.address()) => {
                (prefix, Route::Neighbour(hop))
            }
            Some(hop) => (prefix, Route::Gateway([hop].into())),
        };
        NextHops::from_routes(routes.into_iter().map(route), None)
    }

    /// Builds the table from routes. An unusable route hides routes with shorter prefixes. If two routes have the same
    /// prefix, the first wins. Lookups add unresolved on-link addresses to `requests`.
    pub fn from_routes(
        routes: impl IntoIterator<Item = (Prefix, Route)>,
        requests: Option<Arc<NeighbourRequests>>,
    ) -> NextHops {
        let mut lengths: Vec<(u8, PrefixLength)> = Vec::new();
        for (prefix, route) in routes {
            let address = Addr::from(prefix.address());
            let bits = prefix.length() + if address.is_v4() { 96 } else { 0 };
            let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
            let index = match lengths.binary_search_by(|(other, _)| bits.cmp(other)) {
                Ok(index) => index,
                Err(index) => {
                    let routes = HashMap::with_hasher(RandomState::new());
                    lengths.insert(index, (bits, PrefixLength { mask, routes }));
                    index
                }
            };
            lengths[index].1.routes.entry(to_u128(&address) & mask).or_insert(route);
        }
        NextHops {
            lengths: lengths.into_iter().map(|(_, length)| length).collect(),
            requests,
            by_source: Vec::new(),
        }
    }

    /// Adds tables that replace this one for the sources in a prefix. The first match applies.
    pub fn with_source_tables(self, by_source: Vec<(Prefix, NextHops)>) -> NextHops {
        NextHops { by_source, ..self }
    }

    /// The table for packets from this source, which is determined only if it matters.
    #[inline]
    pub(super) fn for_source(&self, source: impl FnOnce() -> Option<Addr>) -> &NextHops {
        if self.by_source.is_empty() {
            return self;
        }
        let matching = |ip| self.by_source.iter().find(|(prefix, _)| prefix.contains(ip));
        source().and_then(|source| matching(source.to_ip())).map_or(self, |(_, table)| table)
    }

    /// Whether the next hops depend on a packet's source.
    #[inline]
    pub(super) fn has_source_tables(&self) -> bool {
        !self.by_source.is_empty()
    }

    /// The resolved next hop towards an address, ignoring prefixes longer than `mask`.
    fn resolved_within(&self, addr: u128, mask: u128) -> &[NextHop] {
        let mut lengths = self.lengths.iter().filter(|length| length.mask & !mask == 0);
        lengths.find_map(|l| l.routes.get(&(addr & l.mask))).map_or(&[], Route::resolved)
    }

    /// Whether every address that had a resolved next hop in `before` still has the same next hop.
    pub(super) fn preserves(&self, before: &NextHops) -> bool {
        let resolved_hops = self.lengths.iter().chain(&before.lengths);
        let mut routes = resolved_hops.flat_map(|l| l.routes.keys().map(|addr| (*addr, l.mask)));
        routes.all(|(addr, mask)| {
            let old = before.resolved_within(addr, mask);
            old.is_empty() || old == self.resolved_within(addr, mask)
        }) && self.by_source.len() == before.by_source.len()
            && (self.by_source.iter().zip(&before.by_source)).all(
                |((sources, new), (old_sources, old))| sources == old_sources && new.preserves(old),
            )
    }

    /// The resolved next hops of all routes.
    pub(super) fn resolved_hops(&self) -> impl Iterator<Item = NextHop> {
        let tables = self.by_source.iter().map(|(_, table)| table).chain([self]);
        let routes =
            tables.flat_map(|table| &table.lengths).flat_map(|length| length.routes.values());
        routes.flat_map(Route::resolved).copied()
    }

    /// The longest route that matches an address.
    #[inline]
    pub fn route(&self, addr: &Addr) -> Option<&Route> {
        let addr = to_u128(addr);
        self.lengths.iter().find_map(|l| l.routes.get(&(addr & l.mask)))
    }

    /// The next hop towards an address in the director's own subnet.
    pub fn neighbour(&self, addr: &Addr) -> Option<NextHop> {
        match self.route(addr)? {
            Route::Neighbour(hop) | Route::Cached(hop) => Some(*hop),
            Route::Unusable | Route::Kernel(_) | Route::Gateway(_) | Route::OnLink(_) => None,
        }
    }

    /// The next hops towards an address. The result is empty while the address still needs to be resolved.
    pub fn resolved(&self, addr: &Addr) -> &[NextHop] {
        self.route(addr).map_or(&[], Route::resolved)
    }

    /// The usable next hops towards an address. If the route is `Cached` or `OnLink`, this function also requests
    /// address resolution.
    #[inline]
    pub fn get(&self, addr: &Addr) -> &[NextHop] {
        let Some(route) = self.route(addr) else { return &[] };
        if let (Route::Cached(_) | Route::OnLink(_), Some(requests)) = (route, &self.requests) {
            requests.add(addr);
        }
        route.hops()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn hop(n: u8) -> NextHop {
        NextHop { src_mac: [0; 6], dst_mac: [n; 6], mtu: 1500 }
    }

    fn addr(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    fn hops(routes: &[(&str, Route)], requests: Option<Arc<NeighbourRequests>>) -> NextHops {
        NextHops::from_routes(
            routes.iter().map(|(to, r)| (to.parse().unwrap(), r.clone())),
            requests,
        )
    }

    #[test]
    fn flows_of_one_client_follow_the_weights() {
        let (hops, vip) = ([1, 1, 1, 2].map(hop), "203.0.113.10:80".parse().unwrap());
        let flow = |port| {
            FlowKey::new(holdfast_schema::flow::Protocol::Tcp, ([192, 0, 2, 1], port).into(), vip)
        };
        let second =
            (0..1_000).filter(|n| hop_of_flow(&hops, &flow(64 * n)) == Some(hop(2))).count();
        assert!((200..300).contains(&second), "{second}");
    }

    #[test]
    fn only_provisional_hops_request_resolution() {
        let requests = Arc::new(NeighbourRequests::default());
        let routes = [
            ("0.0.0.0/0", Route::Gateway([hop(1)].into())),
            ("10.0.0.0/24", Route::OnLink(Some(hop(1)))),
            ("10.0.0.2/32", Route::Neighbour(hop(2))),
            ("10.0.0.3/32", Route::Cached(hop(3))),
            ("10.0.0.4/32", Route::Unusable),
            ("10.0.0.5/32", Route::Gateway([hop(1)].into())),
            ("fd00::/64", Route::OnLink(None)),
        ];
        let hops = hops(&routes, Some(requests.clone()));
        for (to, now, direct, provisional) in [
            ("192.0.2.1", Some(1), false, false),
            ("10.0.0.2", Some(2), true, false),
            ("10.0.0.3", Some(3), true, true),
            ("10.0.0.4", None, false, false),
            ("10.0.0.5", Some(1), false, false),
            ("10.0.0.6", Some(1), false, true),
            ("fd00::6", None, false, true),
        ] {
            let (to, now) = (addr(to), now.map(hop));
            assert_eq!(hops.get(&to), now.as_slice(), "{to}");
            assert_eq!(hops.neighbour(&to), now.filter(|_| direct), "{to}");
            assert_eq!(hops.resolved(&to), now.filter(|_| !provisional).as_slice(), "{to}");
            assert_eq!(requests.take().next(), provisional.then_some(to), "{to}");
        }
    }

    #[test]
    fn next_hops_are_preserved_unless_a_resolved_neighbour_changes() {
        let subnet = ("10.0.0.0/24", Route::OnLink(Some(hop(1))));
        let hops_with_route = |route| hops(&[subnet.clone(), ("10.0.0.2/32", route)], None);
        let (unknown, cached) =
            (hops(std::slice::from_ref(&subnet), None), hops_with_route(Route::Cached(hop(9))));
        let resolved = hops_with_route(Route::Neighbour(hop(2)));
        assert!(
            resolved.preserves(&unknown)
                && resolved.preserves(&cached)
                && unknown.preserves(&cached)
        );
        assert!(!hops_with_route(Route::Neighbour(hop(3))).preserves(&resolved));
        assert!(!unknown.preserves(&resolved));
    }
}
