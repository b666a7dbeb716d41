//! Chooses the forwarding mode of the listeners and assigns the addresses of all hosts.
//!
//! Each host has an IPv4 address, called its *canonical address*, and an IPv6 address that ends in the same 32 bits.
//! The simulation identifies hosts and connections by canonical address, whichever address family a packet uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use holdfast_schema::config::{ClientAddress, Tunnel};
use holdfast_schema::session::{ForwardingMode, SessionRecord};

use super::Plan;
use crate::rng::Rng;

/// The VIP's canonical address.
const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);

/// An address family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The address in this family of the host with this canonical address.
    pub fn address(self, canonical_ip: Ipv4Addr) -> IpAddr {
        let [a, b, c, d] = canonical_ip.octets();
        let half = |high, low| u16::from_be_bytes([high, low]);
        match self {
            Family::V4 => canonical_ip.into(),
            Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, half(a, b), half(c, d)).into(),
        }
    }
}

/// The canonical address of the host that has this address.
pub fn canonical_ip(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(canonical_ip) => canonical_ip,
        IpAddr::V6(address) => Ipv4Addr::from_bits(address.to_bits() as u32),
    }
}

/// Replaces the IP address of a socket by its host's canonical address.
pub fn canonical_socket(at: SocketAddr) -> SocketAddrV4 {
    SocketAddrV4::new(canonical_ip(at.ip()), at.port())
}

/// The listeners' forwarding mode and address families.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Forwarding {
    /// The mode of all listeners.
    pub mode: ForwardingMode,
    /// The tunnel, if the mode has one.
    pub tunnel: Tunnel,
    /// The family of clients and of the VIP.
    pub clients: Family,
    /// The address family of backends and of the local IPs (LIPs), which are the source addresses that directors use
    /// towards backends.
    pub backends: Family,
}

impl Default for Forwarding {
    fn default() -> Forwarding {
        let (mode, tunnel) = (ForwardingMode::FullNat, Tunnel::Ipip);
        Forwarding { mode, tunnel, clients: Family::V4, backends: Family::V4 }
    }
}

impl Forwarding {
    /// The TCP listener.
    pub fn tcp(&self) -> SocketAddr {
        SocketAddr::new(self.clients.address(VIP), 80)
    }

    /// The UDP listener.
    pub fn udp(&self) -> SocketAddr {
        // Direct server return does not rewrite ports, so the listener must use the backends' common port.
        let port = if self.mode.is_direct() { 80 } else { 8053 };
        SocketAddr::new(self.clients.address(VIP), port)
    }

    /// The address of a client host. Hosts are numbered from 0.
    pub fn client(&self, n: u32) -> IpAddr {
        self.clients.address(Ipv4Addr::new(198, 51, 100, n as u8 + 1))
    }

    /// The client socket that [`encode_socket`] has encoded.
    pub fn client_socket(&self, encoded: u64) -> SocketAddr {
        SocketAddr::new(
            self.clients.address(Ipv4Addr::from_bits((encoded >> 16) as u32)),
            encoded as u16,
        )
    }

    /// The address of a backend. Backends are numbered from 0.
    pub fn backend(&self, n: u32) -> SocketAddr {
        let port = if self.mode.is_direct() { 80 } else { 8080 };
        SocketAddr::new(self.backends.address(Ipv4Addr::new(10, 1, 0, n as u8 + 1)), port)
    }

    /// The address on which a backend serves. With direct server return this is the VIP.
    pub fn service_address(&self, n: u32) -> SocketAddr {
        if self.mode.is_direct() { self.tcp() } else { self.backend(n) }
    }
}

/// Returns an integer that identifies the backend side of a session. With full NAT, the integer encodes the session's
/// LIP and local port. In other modes the backend sees the client's own address and port, so the integer is the
/// backend's number, which distinguishes the sessions of one client.
pub fn backend_side_id(record: &SessionRecord) -> u64 {
    match record.mode {
        ForwardingMode::FullNat => encode_socket(record.reply.destination()),
        _ => u64::from(backend_of(record)),
    }
}

/// The number of a session's backend.
pub fn backend_of(record: &SessionRecord) -> u32 {
    record.backend.0 - 1
}

/// Encodes a socket address as an integer.
pub fn encode_socket(at: SocketAddr) -> u64 {
    u64::from(canonical_ip(at.ip()).to_bits()) << 16 | u64::from(at.port())
}

/// Draws the forwarding mode and address families of a seed, from a separate random stream.
pub fn draw(plan: &Plan) -> Forwarding {
    use Family::{V4, V6};
    type M = ForwardingMode;
    let rng = &mut Rng::new(plan.seed, "forwarding");
    let mode = match rng.below(8) {
        0 => M::Dnat,
        1 => M::DsrL2,
        2 => M::DsrTunnel,
        _ => M::FullNat,
    };
    let allows_mixed_families = matches!(mode, M::FullNat | M::DsrTunnel);
    let (clients, backends) = match rng.below(8) {
        0 if allows_mixed_families => (V4, V6),
        1 if allows_mixed_families => (V6, V4),
        0..=2 => (V6, V6),
        _ => (V4, V4),
    };
    let tunnel = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue][rng.below(3) as usize];
    Forwarding { mode, tunnel, clients, backends }
}

impl Plan {
    /// Sets the forwarding mode and address families.
    #[must_use]
    pub fn with_forwarding(mut self, forwarding: Forwarding) -> Plan {
        if forwarding.mode != ForwardingMode::FullNat {
            // Without full NAT, backends already see the client's address as the packet's source.
            self.client_address = ClientAddress::None;
        }
        Plan { forwarding, ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::cluster;
    use super::*;

    #[test]
    fn seeds_cover_every_mode_with_all_supported_address_families() {
        let mut drawn: BTreeMap<String, u32> = BTreeMap::new();
        for seed in 1..=1_000 {
            let (plan, base) = (Plan::routed(seed), Plan::without_attacks(seed));
            assert_eq!(base.forwarding, Forwarding::default());
            assert_eq!(Plan::mild(seed).forwarding, Forwarding::default());
            let Forwarding { mode, clients, backends, .. } = plan.forwarding;
            *drawn.entry(format!("{mode:?} {clients:?} {backends:?}")).or_default() += 1;
        }
        let most = drawn.iter().max_by_key(|(_, times)| **times);
        assert_eq!(
            most.map(|(forwarding, _)| forwarding.as_str()),
            Some("FullNat V4 V4"),
            "{drawn:?}"
        );
        // Two modes support all four pairs of families. The other two need the same family on both sides.
        assert_eq!(drawn.len(), 2 * 4 + 2 * 2, "{drawn:?}");
    }

    #[test]
    fn host_address_yields_canonical_address_and_backend_number() {
        for clients in [Family::V4, Family::V6] {
            let forwarding = Forwarding { clients, backends: clients, ..Forwarding::default() };
            assert_eq!(forwarding.client(1).is_ipv6(), clients == Family::V6);
            assert_eq!(canonical_ip(forwarding.client(1)), Ipv4Addr::new(198, 51, 100, 2));
            assert_eq!(cluster::backend_at(canonical_ip(forwarding.backend(3).ip())), Some(3));
        }
        let plan = Plan::fault_free(1);
        let record = cluster::record(&plan);
        let backends = &record.cluster.groups["backends"].backends;
        assert_eq!(backends.len(), plan.backends as usize);
        for backend in backends.values() {
            let number = cluster::backend_at(canonical_ip(backend.spec.address.ip()));
            assert_eq!(number, Some(backend.id.0 - 1));
        }
    }
}
