//! Configures the listener that a fuzz script exercises. The test cluster keeps its plain IPv4 listeners as well.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, Group, GroupId, LipAssignment, Listener, ListenerId,
};
use holdfast_schema::config::{
    BackendSpec, ClientAddress, GroupSpec, ListenerOptions, ListenerSpec, Tunnel,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::traffic::Input;
use crate::support::{BACKEND_PORT, BACKENDS, CLIENT, ME, OWN_LIPS, cluster};

const OWN_LIP_V6: [u16; 8] = [0x2001, 0xdb8, 9, 0, 0, 0, 0, 1];

/// The ID of the TCP listener. The UDP listener has the next ID.
pub const LISTENER: ListenerId = ListenerId(20);

/// Every distinct combination of forwarding mode, method of passing on the client's address, and tunnel type.
pub const VARIANTS: [(ForwardingMode, ClientAddress, Tunnel); 9] = [
    (ForwardingMode::FullNat, ClientAddress::None, Tunnel::Ipip),
    (ForwardingMode::FullNat, ClientAddress::Toa, Tunnel::Ipip),
    (ForwardingMode::FullNat, ClientAddress::ProxyV2, Tunnel::Ipip),
    (ForwardingMode::Dnat, ClientAddress::None, Tunnel::Ipip),
    (ForwardingMode::DsrL2, ClientAddress::None, Tunnel::Ipip),
    (ForwardingMode::DsrTunnel, ClientAddress::None, Tunnel::Ipip),
    (ForwardingMode::DsrTunnel, ClientAddress::None, Tunnel::Gre),
    (ForwardingMode::DsrTunnel, ClientAddress::None, Tunnel::Gue),
    (ForwardingMode::FullNat, ClientAddress::ProxyV1, Tunnel::Ipip),
];

#[derive(Clone, Debug)]
pub struct Setup {
    pub mode: ForwardingMode,
    pub options: ListenerOptions,
    client_v6: bool,
    backend_v6: bool,
}

impl Setup {
    /// Decodes three bytes. The first is an index into [`VARIANTS`]. The second selects the address families: bit 0
    /// makes the client IPv6, and bit 1 the backend. The third is the `mss` option divided by 8, or 0 to leave the
    /// option unset.
    pub fn decode(bytes: &[u8]) -> Setup {
        let [variant, families, mss] = Input(bytes).array();
        let (mode, client_address, tunnel) = VARIANTS[usize::from(variant) % VARIANTS.len()];
        let mss = (mss > 0).then_some(u16::from(mss) * 8);
        let client_v6 = families & 1 != 0;
        let may_differ = matches!(mode, ForwardingMode::FullNat | ForwardingMode::DsrTunnel);
        Setup {
            mode,
            options: ListenerOptions { client_address, tunnel, mss, ..Default::default() },
            client_v6,
            backend_v6: if may_differ { families & 2 != 0 } else { client_v6 },
        }
    }

    pub fn client(&self, second: bool) -> SocketAddr {
        let port = 41_000 + u16::from(second);
        if self.client_v6 {
            ([0x2001, 0xdb8, 0x51, 0, 0, 0, 0, 7], port).into()
        } else {
            (CLIENT, port).into()
        }
    }

    pub fn vip(&self) -> SocketAddr {
        let port = if self.mode.is_direct() { BACKEND_PORT } else { 80 };
        if self.client_v6 {
            ([0x2001, 0xdb8, 0x113, 0, 0, 0, 0, 0x20], port).into()
        } else {
            ([203, 0, 113, 20], port).into()
        }
    }

    pub fn backend(&self) -> SocketAddr {
        if self.backend_v6 {
            ([0x2001, 0xdb8, 1, 0, 0, 0, 0, 1], BACKEND_PORT).into()
        } else {
            (BACKENDS[0], BACKEND_PORT).into()
        }
    }

    pub fn is_own_lip(addr: IpAddr) -> bool {
        addr == IpAddr::from(OWN_LIP_V6) || OWN_LIPS.iter().any(|lip| addr == *lip)
    }

    pub fn cluster(&self) -> ClusterState {
        let mut cluster = cluster();
        let lip = LipAssignment { owner: Some(ME), quarantined: false };
        cluster.lips.insert(OWN_LIP_V6.into(), lip);
        let spec = BackendSpec::new("b", self.backend());
        let mut group = GroupSpec::new("fuzz");
        group.backends.push(spec.clone());
        let backends = [("b".into(), Backend { id: BackendId(20), spec: spec.into() })].into();
        cluster.groups.insert("fuzz".into(), Group { id: GroupId(9), spec: group, backends });
        for (protocol, id) in [Protocol::Tcp, Protocol::Udp].into_iter().zip(LISTENER.0..) {
            let (name, vip) = (format!("fuzz-{protocol}"), self.vip());
            let mut spec = ListenerSpec::new(&name, vip.ip(), vip.port(), protocol, "fuzz");
            (spec.mode, spec.options) = (self.mode, self.options.clone());
            cluster.listeners.insert(name, Listener { id: ListenerId(id), spec });
        }
        (cluster.next.listener, cluster.next.group, cluster.next.backend) = (22, 10, 21);
        cluster
    }
}
