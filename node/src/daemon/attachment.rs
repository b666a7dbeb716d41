//! Derives a container's further data interfaces and its routers from the subnets of its machine, so that unequal
//! machines can share one set of settings.
//!
//! A director uses the interfaces whose subnets contain a range or a router, and restarts when such an interface
//! appears. It omits the routers in other subnets, so one list can name the routers of all racks.

use std::net::IpAddr;

use anyhow::{anyhow, ensure};
use holdfast_config::{NodeSpec, parse_node};
use holdfast_schema::prefix::{Prefix, parse_range};
use nix::sys::socket::SockaddrStorage;
use toml::{Table, Value};

pub(super) const RANGE: &str = "HOLDFAST_RANGE";

/// The addresses that the cluster serves, and the subnets in which this machine may find them.
pub(super) struct Attachment {
    ranges: Vec<Prefix>,
    /// Each subnet of the machine, with its interface.
    subnets: Vec<(String, Prefix)>,
}

fn ip(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
    v4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
}

impl Attachment {
    /// Reads the machine's subnets. `text` is the value of [`RANGE`].
    pub(super) fn read(text: &str) -> anyhow::Result<Attachment> {
        let ranges: Result<Vec<_>, _> = text.split(',').map(|r| parse_range(r.trim())).collect();
        let ranges = ranges.map_err(|cause| anyhow!("{RANGE}: {cause}"))?.concat();
        let subnets = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
            let length = match ip(entry.netmask?)? {
                IpAddr::V4(mask) => mask.to_bits().count_ones(),
                IpAddr::V6(mask) => mask.to_bits().count_ones(),
            };
            let subnet = Prefix::containing(ip(entry.address?)?, length as u8);
            // A label such as `eth0:1` names an address, and not an interface.
            let name = entry.interface_name.split(':').next()?.to_owned();
            (subnet.size() > 1).then_some((name, subnet))
        });
        Ok(Attachment { ranges, subnets: subnets.collect() })
    }

    /// The interface in whose subnet an address lies. One that `spec` already uses is preferred.
    fn interface(&self, spec: &NodeSpec, address: IpAddr) -> Option<&String> {
        let subnets = self.subnets.iter().filter(|(_, subnet)| subnet.contains(address));
        subnets.map(|(name, _)| name).min_by_key(|name| **name != spec.interface)
    }

    /// Fails if a director in LAN mode could not answer for a range.
    pub(super) fn require_ranges(&self, spec: &NodeSpec) -> anyhow::Result<()> {
        for range in self.ranges.iter().filter(|_| spec.is_lan()) {
            ensure!(
                self.interface(spec, range.address()).is_some(),
                "{} of {RANGE} is in no subnet of this machine; choose addresses of such a subnet, or use BGP",
                range.address()
            );
        }
        Ok(())
    }

    /// Adds the interfaces of the ranges and the routers to a node file, unless it has `extra-interfaces`. Omits the
    /// routers in other subnets, unless all are.
    pub(super) fn adapt(&self, text: &str, spec: &NodeSpec) -> anyhow::Result<(String, NodeSpec)> {
        let mut file: Table = text.parse()?;
        let peers = spec.announce.as_ref().map_or(&[][..], |announce| &announce.peers);
        let routers = peers.iter().filter(|peer| !peer.is_local()).filter_map(|peer| peer.address);
        let ranges = self.ranges.iter().filter(|_| spec.is_lan()).map(Prefix::address);
        let mut extra = Vec::new();
        for name in ranges.chain(routers).filter_map(|address| self.interface(spec, address)) {
            if *name != spec.interface && !extra.contains(name) {
                extra.push(name.clone());
            }
        }
        if !extra.is_empty() {
            file.entry("extra-interfaces").or_insert(extra.into());
        }
        let is_near = |peer: &holdfast_config::PeerSpec| {
            peer.is_local() || peer.address.is_none_or(|ip| self.interface(spec, ip).is_some())
        };
        if let Some(Value::Array(tables)) = file.get_mut("announce").and_then(|a| a.get_mut("peer"))
            && peers.iter().any(is_near)
        {
            let mut near = peers.iter().map(is_near);
            tables.retain(|_| near.next() == Some(true));
        }
        let text = file.to_string();
        let spec = parse_node(&text, "the derived keys")?;
        Ok((text, spec))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "kind = 'node'\nid = 'a'\npeer-address = '192.0.2.1:7400'\ninterface = 'eth0'\n";
    const LAN: &str = "[announce]\nmode = 'lan'\n";

    /// Adapts a node file to a machine with three subnets. Also returns whether the machine suits the range.
    fn adapt(range: &str, keys: &str) -> (NodeSpec, bool) {
        let subnets =
            [("eth1", "192.0.2.0/24"), ("eth0", "192.0.2.0/24"), ("eth2", "198.51.100.0/24")];
        let machine = Attachment {
            ranges: parse_range(range).unwrap(),
            subnets: subnets.map(|(name, subnet)| (name.into(), subnet.parse().unwrap())).into(),
        };
        let text = format!("{HEAD}{keys}");
        let spec = parse_node(&text, "test").unwrap();
        (machine.adapt(&text, &spec).unwrap().1, machine.require_ranges(&spec).is_ok())
    }

    #[test]
    fn range_selects_its_interface() {
        let interfaces = |range, keys| {
            let (spec, suits) = adapt(range, keys);
            (spec.extra_interfaces.join(" "), suits)
        };
        assert_eq!(interfaces("192.0.2.9-192.0.2.30", LAN), (String::new(), true));
        assert_eq!(interfaces("198.51.100.9-198.51.100.30", LAN), ("eth2".into(), true));
        assert_eq!(interfaces("203.0.113.0/28", LAN), (String::new(), false));
        let given = format!("extra-interfaces = ['eth7']\n{LAN}");
        assert_eq!(interfaces("198.51.100.16/28", &given), ("eth7".into(), true));
    }

    #[test]
    fn machine_keeps_the_routers_of_its_rack() {
        let peers = |addresses: [&str; 2]| {
            let tables =
                addresses.map(|ip| format!("[[announce.peer]]\naddress = '{ip}'\nas = 65000\n"));
            let keys = format!("[announce]\nlocal-as = 65100\n{}", tables.concat());
            let (spec, suits) = adapt("203.0.113.0/28", &keys);
            assert!(suits);
            let labels = spec.announce.iter().flat_map(|a| &a.peers).map(|peer| peer.label());
            Vec::from_iter(labels.chain(spec.extra_interfaces)).join(" ")
        };
        assert_eq!(peers(["10.0.0.1", "198.51.100.1"]), "198.51.100.1 eth2");
        assert_eq!(peers(["10.0.0.1", "10.0.1.1"]), "10.0.0.1 10.0.1.1");
    }
}
