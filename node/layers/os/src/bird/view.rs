//! Interprets BIRD's replies to find the established BGP sessions and the routes that are exported over them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;

use super::reply::Reply;
use crate::netlink::network::RouterSessions;

/// The routes that BIRD currently announces, and the state of its BGP and BFD sessions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exported {
    /// The names of the BGP sessions that are established.
    pub established: Vec<String>,
    /// The number of BGP sessions, whether established or not.
    pub sessions: usize,
    /// The host routes that are exported over at least one established session, each with its lowest metric (MED).
    pub routes: BTreeMap<IpAddr, u32>,
    /// BGP sessions that are not established.
    pub down: Vec<DownSession>,
    /// Whether a BGP session with each router is established. A router with a link-local address is identified by that
    /// address and its interface.
    pub routers: RouterSessions,
    /// All BFD sessions.
    pub bfd: Vec<BfdSession>,
}

/// A BGP session that is not established.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DownSession {
    /// The session's protocol name in BIRD's configuration.
    pub name: String,
    /// The router's address.
    pub neighbor: Option<IpAddr>,
    /// The session's last error or, if there is none, its BGP state, as BIRD prints it.
    pub info: String,
}

fn field<'r>(reply: &'r Reply, label: &str) -> Option<&'r str> {
    reply.lines.iter().find_map(|(_, text)| Some(text.trim().strip_prefix(label)?.trim()))
}

/// Extracts the router's address, and its interface if configured, from BIRD's reply to `show protocols all NAME`.
/// Returns `None` for a protocol with a `neighbor range`.
pub fn neighbor(reply: &Reply) -> Option<(IpAddr, Option<String>)> {
    let mut parts = field(reply, "Neighbor address:")?.split('%');
    Some((parts.next()?.parse().ok()?, parts.next().map(str::to_owned)))
}

/// Whether BIRD's reply to `show protocols all NAME` describes a dynamic BGP protocol (`neighbor range`). Such a
/// protocol spawns sessions, but is not a session itself.
pub fn is_range(reply: &Reply) -> bool {
    field(reply, "Neighbor range:").is_some()
}

impl DownSession {
    /// Reads a reply to `show protocols all NAME`.
    pub fn from_reply(name: String, reply: &Reply) -> DownSession {
        let state = field(reply, "BGP state:").unwrap_or("Down");
        let info = field(reply, "Last error:").map_or_else(|| state.to_owned(), str::to_owned);
        let neighbor = neighbor(reply).map(|(address, _)| address);
        DownSession { name, neighbor, info: info.chars().take(MAX_INFO_CHARS).collect() }
    }
}

/// The maximum length of `DownSession::info`, in characters. Longer texts are truncated.
const MAX_INFO_CHARS: usize = 200;

/// A BFD session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BfdSession {
    /// The router's address.
    pub neighbor: IpAddr,
    /// The interface, or `---` for a multihop session.
    pub interface: String,
    /// `Up`, `Init`, `Down` or `AdminDown`.
    pub state: String,
}

impl BfdSession {
    /// Whether the session is up.
    pub fn is_up(&self) -> bool {
        self.state == "Up"
    }
}

/// The names of the BFD protocols in a reply to `show protocols`.
pub fn bfd_protocols(reply: &Reply) -> Vec<String> {
    let name = |text: &str| {
        let mut words = text.split_whitespace();
        let name = words.next()?;
        (words.next()? == "BFD").then(|| name.to_owned())
    };
    reply
        .lines
        .iter()
        .filter(|(code, _)| *code == 1002)
        .filter_map(|(_, text)| name(text))
        .collect()
}

/// The sessions in a reply to `show bfd sessions`.
pub fn bfd_sessions(reply: &Reply) -> Vec<BfdSession> {
    let session = |text: &str| {
        let mut words = text.split_whitespace();
        Some(BfdSession {
            neighbor: words.next()?.parse().ok()?,
            interface: words.next()?.to_owned(),
            state: words.next()?.to_owned(),
        })
    };
    reply.lines.iter().filter_map(|(_, text)| session(text)).collect()
}

impl Exported {
    /// Whether every address is announced, each with a metric of at most `max_metric`.
    pub fn has_all(&self, addresses: impl IntoIterator<Item = IpAddr>, max_metric: u32) -> bool {
        addresses.into_iter().all(|a| self.routes.get(&a).is_some_and(|m| *m <= max_metric))
    }

    /// Whether none of the addresses is announced with a metric below `min_metric`.
    pub fn none_better(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
        min_metric: u32,
    ) -> bool {
        addresses.into_iter().all(|a| self.routes.get(&a).is_none_or(|m| *m >= min_metric))
    }

    /// The first of these addresses that is not announced at all.
    pub fn first_missing<'a>(
        &self,
        addresses: impl IntoIterator<Item = &'a IpAddr>,
    ) -> Option<IpAddr> {
        addresses.into_iter().find(|a| !self.routes.contains_key(a)).copied()
    }

    /// Adds the routes that one BGP session exports. `reply` lists the routes that currently pass the session's
    /// filters, and `sent` lists those that BIRD has sent. Only routes that appear in both are added.
    pub fn add(&mut self, reply: &Reply, sent: &BTreeSet<IpAddr>) {
        let mut current: Option<IpAddr> = None;
        let (mut med, mut metric) = (None, None);
        let mut close = |current: Option<IpAddr>, med: Option<u32>, metric: Option<u32>| {
            if let Some(address) = current.filter(|address| sent.contains(address)) {
                // The kernel's metric comes first, because a site's policy may add to the MED.
                let value = metric.or(med).unwrap_or(0);
                let slot = self.routes.entry(address).or_insert(value);
                *slot = value.min(*slot);
            }
        };
        for (_, text) in &reply.lines {
            let text = text.trim();
            let (first, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
            if let Some(prefix) = prefix(first) {
                close(current, med, metric);
                (med, metric) = (None, None);
                current = host(prefix);
            // BIRD 3 names these attributes `bgp_med` and `krt_metric`.
            } else if ["BGP.med:", "bgp_med:"].contains(&first) {
                med = med.or(rest.trim().parse().ok());
            } else if ["Kernel.metric:", "krt_metric:"].contains(&first) {
                metric = metric.or(rest.trim().parse().ok());
            }
        }
        close(current, med, metric);
    }
}

/// Parses the prefix at the start of a route line.
fn prefix(word: &str) -> Option<Prefix> {
    word.parse().ok().filter(|_| word.contains('/'))
}

fn host(prefix: Prefix) -> Option<IpAddr> {
    (prefix == Prefix::host(prefix.address())).then(|| prefix.address())
}

/// The host routes in a reply.
pub fn hosts(reply: &Reply) -> BTreeSet<IpAddr> {
    let first = |text: &str| text.split_whitespace().next().and_then(prefix).and_then(host);
    reply.lines.iter().filter_map(|(_, text)| first(text)).collect()
}

/// The BGP sessions in a reply to `show protocols`, and whether each is established.
pub fn bgp_sessions(reply: &Reply) -> Vec<(String, bool)> {
    let rows = reply.lines.iter().filter(|(code, _)| *code == 1002);
    rows.filter_map(|(_, text)| {
        let mut words = text.split_whitespace();
        let (name, kind) = (words.next()?, words.next()?);
        let state = words.nth(1)?;
        let established = state == "up" && words.any(|w| w == "Established");
        (kind == "BGP").then(|| (name.to_owned(), established))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::super::reply::Parser;
    use super::*;

    fn reply(text: &str) -> Reply {
        let mut parser = Parser::default();
        text.lines().find_map(|l| parser.line(l).unwrap()).unwrap()
    }

    #[test]
    fn bgp_sessions_are_parsed_with_their_state() {
        let reply = reply(
            "2002-Name       Proto      Table      State  Since         Info\n\
             1002-device1    Device     ---        up     10:00:00.000  \n \
             served4    Kernel     served4    up     10:00:00.000  \n \
             r1         BGP        ---        up     10:00:01.000  Established   \n \
             r2         BGP        ---        start  10:00:01.000  Active        Socket: refused\n\
             0000 \n",
        );
        assert_eq!(bgp_sessions(&reply), [("r1".to_owned(), true), ("r2".to_owned(), false)]);
    }

    #[test]
    fn bgp_error_and_bfd_state_are_read() {
        let details = reply(
            "1002-r2 BGP --- start 2026-01-01 10:00:01 Idle Received: Bad peer AS\n\
             1006-  BGP state:          Idle\n \
             \tNeighbor address: fe80::1%eth0\n \
             \tLast error:       Received: Bad peer AS\n\
             0000 \n",
        );
        let down = DownSession::from_reply("r2".to_owned(), &details);
        assert_eq!(
            (down.neighbor, &down.info[..]),
            ("fe80::1".parse().ok(), "Received: Bad peer AS")
        );
        let bfd = bfd_sessions(&reply(
            "1020-bfd1:\n \
             IP address  Interface  State  Since         Interval  Timeout\n \
             192.0.2.1   eth0       Up     10:00:00.000    0.100    0.300\n \
             192.0.2.2   eth0       Down   10:00:00.000    1.000    0.000\n\
             0000 \n",
        ));
        assert_eq!(bfd.iter().map(BfdSession::is_up).collect::<Vec<_>>(), [true, false]);
    }

    /// Adds the routes of `reply` as if all of them had been sent.
    fn announce(exported: &mut Exported, reply: &Reply) {
        exported.add(reply, &hosts(reply));
    }

    #[test]
    fn exported_routes_use_their_kernel_metric() {
        let mut exported = Exported::default();
        announce(
            &mut exported,
            &reply(
                "1007-Table master4:\n \
             203.0.113.10/32      unicast [served4 10:00:00.000] * (10)\n \
             \tdev hf0\n\
             1008-\tType: inherit univ\n\
             1012-\tKernel.metric: 300\n \
             \tBGP.med: 350\n\
             1007-10.0.0.0/8           unicast [served4 10:00:00.000] * (10)\n \
             \tdev hf0\n \
             198.51.100.1/32      unicast [served4 10:00:00.000] * (10)\n\
             1012-\tKernel.metric: 200\n\
             0000 \n",
            ),
        );
        let ip = |s: &str| s.parse::<IpAddr>().unwrap();
        let mut from_bird_3 = Exported::default();
        announce(
            &mut from_bird_3,
            &reply(
                "1007-203.0.113.10/32 unicast [served4 10:00:00.000] * (10)\n\
             1012-\tkrt_metric: 300\n \
             \tbgp_med: 350\n\
             0000 \n",
            ),
        );
        assert_eq!(from_bird_3.routes, [(ip("203.0.113.10"), 300)].into_iter().collect());
        assert_eq!(
            exported.routes,
            [(ip("203.0.113.10"), 300), (ip("198.51.100.1"), 200)].into_iter().collect()
        );
        assert!(exported.has_all([ip("203.0.113.10")], 300));
        assert!(!exported.has_all([ip("203.0.113.10")], 299));
        assert!(!exported.has_all([ip("203.0.113.11")], 900));
        assert!(exported.none_better([ip("203.0.113.10"), ip("203.0.113.11")], 300));
    }

    #[test]
    fn ipv4_and_ipv6_exports_are_both_parsed() {
        let mut exported = Exported::default();
        announce(
            &mut exported,
            &reply(
                "1007-Table master4:\n \
             203.0.113.10/32      unicast [served4 10:00:00.000] * (10)\n\
             1012-\tBGP.med: 100\n \
             \n \
             Table master6:\n \
             2001:db8:1::10/128   unicast [served6 10:00:00.000] * (10)\n \
             \tBGP.med: 200\n\
             0000 \n",
            ),
        );
        let ips =
            ["203.0.113.10", "2001:db8:1::10", "2001:db8:1::11"].map(|ip| ip.parse().unwrap());
        assert_eq!(exported.routes, [(ips[0], 100), (ips[1], 200)].into());
        assert_eq!(
            (exported.first_missing(&ips[..2]), exported.first_missing(&ips)),
            (None, Some(ips[2]))
        );
    }
}
