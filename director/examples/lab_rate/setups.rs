//! Lists the forwarders, and the addresses that they use.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result};
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_schema::config::Tunnel;
use holdfast_schema::session::ForwardingMode;
use holdfast_test_support::link::PEER_MAC;

use crate::support::cluster::{ME, cluster};

pub const PORT: u16 = 8053;
pub const BACKEND_PORT: u16 = 5353;

/// The number of local IP addresses (LIPs) that NAT uses as source addresses, and also the number of backends. Together
/// they provide enough ports for a million flows that are all new at once.
pub const ADDRESS_PAIRS: u8 = 16;

/// An address family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Family {
    V4 = 4,
    V6 = 6,
}

impl Family {
    /// The IPv4 address, or an IPv6 address that ends with it.
    fn address(self, v4: impl Into<Ipv4Addr>) -> IpAddr {
        match self {
            Family::V4 => IpAddr::V4(v4.into()),
            Family::V6 => {
                Ipv6Addr::from((0x2001_0db8 << 96) | u128::from(v4.into().to_bits())).into()
            }
        }
    }

    pub fn vip(self) -> SocketAddr {
        (self.address([203, 0, 113, 10]), PORT).into()
    }

    pub fn client(self, n: usize) -> SocketAddr {
        let first = Ipv4Addr::new(10, 0, 0, 1).to_bits();
        (self.address(first + (n >> 14) as u32), 1024 + (n & 0x3fff) as u16).into()
    }

    pub fn backends(self) -> impl Iterator<Item = IpAddr> {
        (1..=ADDRESS_PAIRS).map(move |n| self.address([198, 18, 0, n]))
    }

    fn lips(self) -> impl Iterator<Item = IpAddr> {
        (1..=ADDRESS_PAIRS).map(move |n| self.address([198, 51, 100, n]))
    }
}

/// A configuration of Holdfast.
#[derive(Clone, Copy, Debug)]
pub struct Holdfast {
    pub mode: ForwardingMode,
    pub tunnel: Tunnel,
    pub backend: Family,
    /// Whether the XDP program forwards established sessions. Otherwise a worker thread forwards every packet.
    pub fast_lane: bool,
}

const FULL_NAT: Holdfast = Holdfast {
    mode: ForwardingMode::FullNat,
    tunnel: Tunnel::Ipip,
    backend: Family::V4,
    fast_lane: true,
};

impl Holdfast {
    pub fn tables(self, client: Family) -> Arc<ForwardingTables> {
        let lips: Vec<IpAddr> = self.backend.lips().collect();
        let backends: Vec<SocketAddr> =
            self.backend.backends().map(|ip| (ip, BACKEND_PORT).into()).collect();
        let mut cluster = cluster(client.vip(), &lips, &backends);
        for listener in cluster.listeners.values_mut() {
            (listener.spec.mode, listener.spec.options.tunnel) = (self.mode, self.tunnel);
        }
        let hop = Some(NextHop {
            src_mac: holdfast_director::port::alias(0),
            dst_mac: PEER_MAC,
            mtu: 1_500,
        });
        // In `dsr-l2` mode, the backends must be on the local link, so each backend gets a host route.
        let bits = if self.backend == Family::V4 { 32 } else { 128 };
        let hosts = self.backend.backends().map(|ip| format!("{ip}/{bits}"));
        let prefixes = hosts.chain(["0.0.0.0/0", "::/0"].map(str::to_owned));
        let hops = prefixes.map(|prefix| (prefix.parse().expect("valid prefix"), hop)).collect();
        Arc::new(ForwardingTables::build(
            &cluster,
            ME,
            &|_| true,
            Arc::new(NextHops::new(hops)),
            None,
        ))
    }
}

/// What forwards the packets.
#[derive(Clone, Copy, Debug)]
pub enum Forwarder {
    /// An XDP program that only sends each frame back.
    BareXdp,
    /// A worker thread that only sends each frame back, through its AF_XDP rings.
    BareWorker,
    /// The kernel's NAT of both addresses, with nftables.
    Nat,
    /// The kernel's IPVS, with direct routing or with NAT of the destination.
    Ipvs {
        direct: bool,
    },
    Holdfast(Holdfast),
}

impl Forwarder {
    pub fn has_fast_lane(self) -> bool {
        matches!(self, Forwarder::Holdfast(Holdfast { fast_lane: true, .. }))
    }
}

/// A forwarder, and the address family of its clients.
pub struct Setup {
    pub name: String,
    pub forwarder: Forwarder,
    pub client: Family,
}

/// Tables for a forwarder that needs only the VIP.
pub fn plain_tables() -> Arc<ForwardingTables> {
    FULL_NAT.tables(Family::V4)
}

/// All setups. The names of Holdfast's setups end with the families of the client and of the backend.
pub fn all() -> Vec<Setup> {
    use Family::{V4, V6};
    use ForwardingMode::{Dnat, DsrL2, DsrTunnel, FullNat};
    let baselines = [
        // The bare program's ratio to itself shows the noise.
        ("bare-xdp", Forwarder::BareXdp),
        ("bare-af-xdp", Forwarder::BareWorker),
        ("kernel-nat", Forwarder::Nat),
        ("ipvs-nat", Forwarder::Ipvs { direct: false }),
        ("ipvs-direct", Forwarder::Ipvs { direct: true }),
        ("worker", Forwarder::Holdfast(Holdfast { fast_lane: false, ..FULL_NAT })),
    ];
    let mut all = Vec::from(baselines.map(|(name, forwarder)| Setup {
        name: name.to_owned(),
        forwarder,
        client: V4,
    }));
    let modes = [
        ("full-nat", FullNat, Tunnel::Ipip),
        ("dnat", Dnat, Tunnel::Ipip),
        ("dsr-l2", DsrL2, Tunnel::Ipip),
        ("ipip", DsrTunnel, Tunnel::Ipip),
        ("gre", DsrTunnel, Tunnel::Gre),
        ("gue", DsrTunnel, Tunnel::Gue),
    ];
    for (name, mode, tunnel) in modes {
        for (client, backend) in [(V4, V4), (V6, V6), (V4, V6), (V6, V4)] {
            if client == backend || matches!(mode, FullNat | DsrTunnel) {
                let forwarder =
                    Forwarder::Holdfast(Holdfast { mode, tunnel, backend, fast_lane: true });
                all.push(Setup {
                    name: format!("{name}-{}-{}", client as u8, backend as u8),
                    forwarder,
                    client,
                });
            }
        }
    }
    all
}

/// The setup with this name.
pub fn find(name: &str) -> Result<Setup> {
    all().into_iter().find(|setup| setup.name == name).with_context(|| {
        let names: Vec<String> = all().into_iter().map(|setup| setup.name).collect();
        format!("--only: `{name}` is not one of {}", names.join(", "))
    })
}
