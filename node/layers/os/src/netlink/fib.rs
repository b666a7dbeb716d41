//! Keeps a copy of the kernel's main routing table. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;

/// One next hop of a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Via {
    /// The outgoing interface.
    pub ifindex: u32,
    /// The gateway, which may be of the other family (RFC 8950); `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
    /// The hop's share of the flows, from 1 to 256.
    pub weight: u16,
    /// Whether the kernel skips the hop, because its link is down.
    pub is_dead: bool,
}

/// The reason why a director cannot forward packets along a kernel route.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Unsupported {
    /// The route applies only to some sources, or to a type of service.
    Selector,
    /// The route adds a header, for example for MPLS or segment routing.
    Encapsulation,
    /// The kernel reports only the ID of a next-hop object.
    HiddenHops,
}

/// A route, without its prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RouteEntry {
    /// The route's metric. The lowest metric wins.
    pub metric: u32,
    /// The preference of an IPv6 router (RFC 4191). Among equal metrics, the highest wins.
    pub preference: i8,
    /// The route's own MTU, if it has one.
    pub mtu: Option<u32>,
    /// The route's next hops. A route that discards packets has none.
    pub via: Vec<Via>,
    /// The reason why the route cannot be followed.
    pub unsupported: Option<Unsupported>,
    /// Whether the lookup continues with the next rule.
    pub throws: bool,
}

/// The kind of a notification about a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the names are those of `ip route`")]
pub enum Edit {
    Add,
    Replace,
    Delete,
}

/// The routes of the main table, and this machine's own addresses.
#[derive(Debug, Default)]
pub struct Fib {
    /// The routes of each prefix, best first.
    routes: BTreeMap<Prefix, Vec<RouteEntry>>,
    /// This machine's addresses.
    pub own_addresses: BTreeSet<IpAddr>,
}

impl Fib {
    /// Adds a route after any routes with the same metric and preference.
    pub fn insert(&mut self, prefix: Prefix, route: RouteEntry) {
        let routes = self.routes.entry(prefix).or_default();
        routes.reserve_exact(1);
        routes.push(route);
        routes.sort_by_key(|route| (route.metric, -route.preference));
    }

    /// Applies a notification. Returns false if the table must be read again. This is necessary if several routes share
    /// a prefix and metric, because notifications do not show how the kernel orders, merges and splits such routes.
    #[must_use]
    pub fn apply(&mut self, edit: Edit, prefix: Prefix, route: RouteEntry) -> bool {
        let all = self.routes.get(&prefix).map_or(&[][..], Vec::as_slice);
        let mut rivals = all.iter().filter(|other| other.metric == route.metric);
        let replaces = |old: &RouteEntry| {
            edit == Edit::Replace && old.unsupported.or(route.unsupported).is_none()
        };
        if !rivals.next().is_none_or(|old| *old == route || replaces(old))
            || rivals.next().is_some()
        {
            return false;
        }
        let others = self.routes.remove(&prefix).into_iter().flatten();
        let metric = route.metric;
        for route in
            others.filter(|r| r.metric != metric).chain((edit != Edit::Delete).then_some(route))
        {
            self.insert(prefix, route);
        }
        true
    }

    /// Whether `other` has an IPv6 prefix that this table lacks.
    pub fn lacks_ipv6_of(&self, other: &Fib) -> bool {
        other
            .routes
            .keys()
            .any(|prefix| prefix.address().is_ipv6() && !self.routes.contains_key(prefix))
    }

    /// Adds the prefixes that only `other` has.
    pub fn complete_with(&mut self, other: Fib) {
        other
            .routes
            .into_iter()
            .for_each(|(prefix, routes)| _ = self.routes.entry(prefix).or_insert(routes));
    }

    /// Whether a route leads through an interface.
    pub fn uses(&self, ifindex: u32) -> bool {
        self.routes.values().flatten().flat_map(|route| &route.via).any(|v| v.ifindex == ifindex)
    }

    /// Returns warnings about unsupported routes on the data interfaces. There is one warning for each kind of
    /// `Unsupported`, and it names one route as an example. In a family that the kernel `forwards`, only selectors count.
    pub fn warnings(&self, is_data: impl Fn(u32) -> bool, forwards: [bool; 2]) -> Vec<String> {
        let mut examples = BTreeMap::new();
        for (prefix, routes) in self.routes.iter().rev() {
            let relevant = routes
                .iter()
                .filter(|r| {
                    r.unsupported == Some(Unsupported::Selector)
                        || !forwards[usize::from(prefix.address().is_ipv6())]
                })
                .filter(|r| r.via.is_empty() || r.via.iter().any(|v| is_data(v.ifindex)));
            examples.extend(relevant.filter_map(|route| Some((route.unsupported?, prefix))));
        }
        let describe = |(reason, prefix)| {
            let reason = match reason {
                Unsupported::Selector => {
                    "it depends on the source or the type of service, and is ignored"
                }
                Unsupported::Encapsulation => {
                    "it encapsulates packets, which are dropped unless the kernel forwards"
                }
                Unsupported::HiddenHops => {
                    "its packets are dropped unless `net.ipv4.nexthop_compat_mode` is 1"
                }
            };
            format!("the route to {prefix} cannot be followed: {reason}")
        };
        examples.into_iter().map(describe).collect()
    }

    /// The routes that the kernel may use. A prefix is omitted if it has the same routes as its nearest enclosing
    /// prefix. In a data-centre fabric, this leaves little more than the default route.
    pub fn routes(&self) -> Routes {
        let mut kept: BTreeMap<Prefix, Vec<RouteEntry>> = BTreeMap::new();
        let mut covering: Vec<Prefix> = Vec::new();
        for (prefix, routes) in &self.routes {
            while covering.last().is_some_and(|last| !last.contains(prefix.address())) {
                covering.pop();
            }
            let live = || {
                routes.iter().filter(|route| {
                    route.unsupported != Some(Unsupported::Selector)
                        && (route.via.is_empty() || route.via.iter().any(|via| !via.is_dead))
                })
            };
            if live().next().is_some() && covering.last().is_none_or(|last| !live().eq(&kept[last]))
            {
                kept.insert(*prefix, live().cloned().collect());
                covering.push(*prefix);
            }
        }
        let lengths = kept.keys().map(Prefix::length).collect();
        Routes { all: kept, lengths, own_addresses: self.own_addresses.clone() }
    }
}

/// The result of [`Fib::routes`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Routes {
    /// The routes of each prefix, best first. No list is empty.
    pub(super) all: BTreeMap<Prefix, Vec<RouteEntry>>,
    /// The prefix lengths in use.
    lengths: BTreeSet<u8>,
    pub(super) own_addresses: BTreeSet<IpAddr>,
}

impl Routes {
    /// The prefixes that contain the given prefix, longest first, with their routes.
    pub(super) fn covering(
        &self,
        prefix: Prefix,
    ) -> impl Iterator<Item = (&Prefix, &Vec<RouteEntry>)> {
        let lengths = self.lengths.range(..=prefix.length()).rev();
        lengths
            .filter_map(move |n| self.all.get_key_value(&Prefix::containing(prefix.address(), *n)))
    }
}
