//! Resolves the host names in a list of peers.
//!
//! Names are resolved every 5 s. A list with a name that has never had an address removes no member, and creates no
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_config::peer_list::{Entry, Host, MAX_ENTRIES, Mark, families};
use holdfast_state_store::life::roster::{PeerList, Wish};

/// How long the result of a lookup is used.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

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
            let wish = match entry.mark {
                None => Wish::Serve,
                Some(Mark::Drained) => Wish::Drain,
                Some(Mark::Leaving) => Wish::Leave,
            };
            list.entries.extend(addresses.into_iter().map(|address| (address, wish)));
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
    use holdfast_config::peer_list::{DEFAULT_PORT, parse};

    use super::*;

    fn address(last: u8) -> SocketAddr {
        ([192, 0, 2, last], DEFAULT_PORT).into()
    }

    #[test]
    fn names_resolve_in_the_own_family_and_loopback_is_this_machine() {
        let known = [("lb1", "127.0.1.1"), ("lb2", "2001:db8::2 192.0.2.2"), ("lb3", "")];
        let known = known.map(|(name, ips)| {
            let ips = ips.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
            (name.to_owned(), (ips, Instant::now() + Duration::from_secs(3_600)))
        });
        let entries = parse("lb1 LB2=drained lb3").unwrap();
        let list = Names(known.into()).resolve(&entries, address(1)).unwrap();
        assert!(list.entries.keys().eq(&[address(1), address(2)]));
        assert_eq!(list.wish(address(2)), Some(Wish::Drain));
        assert_eq!(list.wish(address(3)), None, "an unresolved name omits no machine");
    }
}
