//! Parses a list of peers, and resolves its host names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use holdfast_state_store::life::roster::{PeerList, Wish};

const DEFAULT_PORT: u16 = 7_400;

/// How long the result of a lookup is used.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// The longest list. It has room for the replacement of each member.
const MAX_ENTRIES: usize = 2 * holdfast_state_store::control::MAX_MEMBERS;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Host {
    Address(IpAddr),
    Name(String),
}

/// One item of a list.
#[derive(Clone, PartialEq, Debug)]
pub struct Entry {
    host: Host,
    port: u16,
    wish: Wish,
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    // A mistyped address is no name.
    name.split('.').all(is_label) && !name.rsplit('.').take(1).all(|l| l.parse::<u32>().is_ok())
}

fn parse_entry(item: &str) -> anyhow::Result<Entry> {
    let (machine, wish) = match item.split_once('=') {
        None => (item, Wish::Serve),
        Some((machine, "drained")) => (machine, Wish::Drain),
        Some((machine, "leaving")) => (machine, Wish::Leave),
        Some(_) => bail!("only `=drained` or `=leaving` may follow a machine"),
    };
    let (host, port) = if let Ok(address) = machine.parse::<SocketAddr>() {
        (Host::Address(address.ip()), address.port())
    } else if let Ok(ip) = machine.parse() {
        (Host::Address(ip), DEFAULT_PORT)
    } else {
        let (name, port) = machine.split_once(':').map_or((machine, None), |(n, p)| (n, Some(p)));
        ensure!(is_host_name(name), "it is no IP address or host name with an optional port");
        let port = port.map_or(Ok(DEFAULT_PORT), str::parse).context("its port is invalid")?;
        (Host::Name(name.to_ascii_lowercase()), port)
    };
    ensure!((1..u16::MAX).contains(&port), "its port must be 1 to 65534");
    Ok(Entry { host, port, wish })
}

/// Parses items that are separated by commas or white space. A `#` begins a comment.
pub fn parse(list: &str) -> anyhow::Result<Vec<Entry>> {
    let lines = list.lines().map(|line| line.split('#').next().unwrap_or_default());
    let items = lines.flat_map(|line| line.split(|c: char| c == ',' || c.is_whitespace()));
    let (mut entries, mut machines) = (Vec::new(), BTreeSet::new());
    for item in items.filter(|item| !item.is_empty()) {
        let entry = parse_entry(item).with_context(|| format!("{item:?}"))?;
        // A mistyped list of two would otherwise create a cluster of one.
        ensure!(machines.insert((entry.host.clone(), entry.port)), "{item} is listed twice");
        ensure!(entries.len() < MAX_ENTRIES, "the list has more than {MAX_ENTRIES} machines");
        entries.push(entry);
    }
    ensure!(!entries.is_empty(), "the list is empty");
    ensure!(families(&entries).len() <= 1, "the addresses must be of one family");
    Ok(entries)
}

/// For each family among the literal addresses, whether it is IPv4.
fn families(entries: &[Entry]) -> BTreeSet<bool> {
    let family = |entry: &Entry| match entry.host {
        Host::Address(ip) => Some(ip.is_ipv4()),
        Host::Name(_) => None,
    };
    entries.iter().filter_map(family).collect()
}

/// The addresses of the listed names, and the times of their lookups. A failed lookup leaves a name its last addresses.
#[derive(Default)]
pub struct Names(BTreeMap<String, (Vec<IpAddr>, Instant)>);

impl Names {
    fn look_up(&mut self, entries: &[Entry]) {
        let mut known = std::mem::take(&mut self.0);
        for entry in entries {
            let Host::Name(name) = &entry.host else { continue };
            let result = match known.remove(name) {
                Some(recent) if recent.1.elapsed() < LOOKUP_INTERVAL => recent,
                old => {
                    let found = (name.as_str(), 0).to_socket_addrs();
                    let found = found.map(|all| all.map(|address| address.ip()).collect());
                    (found.unwrap_or(old.map(|old| old.0).unwrap_or_default()), Instant::now())
                }
            };
            self.0.entry(name.clone()).or_insert(result);
        }
    }

    /// An entry's addresses in one family. `/etc/hosts` often gives the machine's own name a loopback address, which
    /// stands for `own`.
    fn addresses(&self, entry: &Entry, is_ipv4: bool, own: Option<IpAddr>) -> Vec<SocketAddr> {
        let ips = match &entry.host {
            Host::Address(ip) => vec![*ip],
            Host::Name(name) => {
                let found = self.0.get(name).into_iter().flat_map(|(ips, _)| ips);
                let found = found.filter_map(|ip| if ip.is_loopback() { own } else { Some(*ip) });
                found.filter(|ip| ip.is_ipv4() == is_ipv4).collect()
            }
        };
        ips.into_iter().map(|ip| SocketAddr::new(ip, entry.port)).collect()
    }

    /// Resolves a list for the machine with the peer address `me`.
    pub fn resolve(&mut self, entries: &[Entry], me: SocketAddr) -> anyhow::Result<PeerList> {
        let has_other_family = families(entries).contains(&!me.is_ipv4());
        ensure!(!has_other_family, "the list of peers is not of the family of {me}");
        self.look_up(entries);
        let mut list = PeerList::default();
        for entry in entries {
            let addresses = self.addresses(entry, me.is_ipv4(), Some(me.ip()));
            if let (Host::Name(name), []) = (&entry.host, &addresses[..]) {
                list.unresolved.insert(name.clone());
            }
            list.entries.extend(addresses.into_iter().map(|address| (address, entry.wish)));
        }
        ensure!(list.entries.len() <= MAX_ENTRIES, "the names have over {MAX_ENTRIES} addresses");
        Ok(list)
    }

    /// The addresses among which a machine finds its own. A list of names uses IPv4, unless no name has such an address.
    pub fn candidates(&mut self, entries: &[Entry]) -> BTreeSet<SocketAddr> {
        self.look_up(entries);
        let all = |is_ipv4, own| -> BTreeSet<_> {
            entries.iter().flat_map(|entry| self.addresses(entry, is_ipv4, own)).collect()
        };
        let is_ipv4 = families(entries).pop_first().unwrap_or_else(|| !all(true, None).is_empty());
        let own = all(is_ipv4, None).into_iter().find_map(source_towards);
        all(is_ipv4, own)
    }
}

/// The address from which this machine would reach a peer. No packet is sent.
fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> SocketAddr {
        ([192, 0, 2, last], DEFAULT_PORT).into()
    }

    #[test]
    fn list_is_read_as_people_type_it() {
        let resolve = |text| Names::default().resolve(&parse(text).unwrap(), address(1)).unwrap();
        let clean = resolve("192.0.2.1:7400,192.0.2.2:7400");
        assert_eq!(resolve("# rack 1, row 2\r\n 192.0.2.2, 192.0.2.1,\r\n"), clean);
        assert_eq!(resolve("192.0.2.1=drained").wish(address(1)), Some(Wish::Drain));
        for wrong in [
            ",",
            "192.0.2",
            "192.0.2.256",
            "lb1:port",
            "lb1=off",
            "lb1,LB1",
            "192.0.2.1,192.0.2.1",
            "192.0.2.1:65535",
            "192.0.2.1/24",
            "192.0.2.1,2001:db8::1",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_resolve_in_the_own_family_and_loopback_is_this_machine() {
        let known = [("lb1", "127.0.1.1"), ("lb2", "2001:db8::2 192.0.2.2"), ("lb3", "")];
        let known = known.map(|(name, ips)| {
            let ips = ips.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
            (name.to_owned(), (ips, Instant::now() + Duration::from_secs(3_600)))
        });
        let entries = parse("lb1 LB2 lb3").unwrap();
        let list = Names(known.into()).resolve(&entries, address(1)).unwrap();
        assert!(list.entries.keys().eq(&[address(1), address(2)]));
        assert_eq!(list.wish(address(3)), None, "an unresolved name omits no machine");
    }
}
