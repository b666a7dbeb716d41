//! Tests that simulated clients and backends work through a stateless load balancer that rewrites addresses. The
//! balancer sends to backends from its local IP (LIP).

use std::net::SocketAddr;

use super::*;
use crate::endpoint::segment::{Flags, Segment};
use crate::endpoint::{PlanParams, Target, Transport, datagram::Datagram, packet};

const VIP: &str = "203.0.113.1";
const LIP: &str = "10.0.0.1";
const BACKENDS: [&str; 2] = ["198.51.100.1", "198.51.100.2"];

/// How the load balancer passes the client's address to the backend.
#[derive(Clone, Copy, PartialEq)]
enum AddressMode {
    Nothing,
    Address,
    WrongAddress,
    /// Like [`AddressMode::Address`], but does not reduce the MSS to make room for the TCP option with the address.
    AddressWithoutMssClamp,
}

/// Returns a hook that performs full NAT: it rewrites both source and destination. The load balancer uses the client's
/// port as its own source port, so replies can be translated without a table.
fn translate(mode: AddressMode) -> OnPath {
    let (vip, lip): (IpAddr, IpAddr) = (VIP.parse().unwrap(), LIP.parse().unwrap());
    let map = move |src: SocketAddr, dst: SocketAddr| {
        if dst.ip() == vip {
            let backend: IpAddr = BACKENDS[usize::from(src.port() % 2)].parse().unwrap();
            (SocketAddr::new(lip, src.port()), SocketAddr::new(backend, dst.port()))
        } else {
            let client = SocketAddr::new(CLIENT.parse().unwrap(), dst.port());
            (SocketAddr::new(vip, src.port()), client)
        }
    };
    Box::new(move |_, bytes| {
        let ip = Packet::parse(&bytes).unwrap();
        if ip.protocol == packet::UDP {
            let datagram = Datagram::parse(&ip).unwrap();
            let (src, dst) = map(datagram.src, datagram.dst);
            return vec![Datagram { src, dst, ..datagram }.encode()];
        }
        let mut segment = Segment::parse(&ip).unwrap();
        let (src, dst) = map(segment.src, segment.dst);
        if mode != AddressMode::Nothing {
            segment.toa = None; // remove the client's forged option
        }
        if mode != AddressMode::Nothing && segment.dst.ip() == vip && !segment.flags.has(Flags::SYN)
        {
            let mut reported = segment.src;
            if mode == AddressMode::WrongAddress {
                reported.set_port(reported.port() + 1);
            }
            segment.toa = Some(reported);
        }
        if mode != AddressMode::AddressWithoutMssClamp {
            segment.mss = segment.mss.map(|mss| mss - 8);
        }
        (segment.src, segment.dst) = (src, dst);
        vec![segment.encode(&[])]
    })
}

fn world(seed: u64, mode: AddressMode, expects_address: bool) -> Network {
    let target = |port, transport| Target {
        address: SocketAddr::new(VIP.parse().unwrap(), port),
        transport,
        idle_timeout_us: 2_000_000,
    };
    let params = PlanParams {
        address: CLIENT.parse().unwrap(),
        targets: vec![target(80, Transport::Tcp), target(53, Transport::Udp)],
        connections: 20,
        first_id: 100,
        begin_us: (0, 1_000_000),
        tcp: TcpConfig { retransmit_max_us: 5_000_000, ..TcpConfig::default() },
        stall_timeout_us: 300_000_000,
    };
    let mut network = Network::lossy(seed);
    network.add_client(ClientPlan::draw(&params, seed), seed);
    for (identity, address) in (1..).zip(BACKENDS) {
        let config = BackendConfig { expects_address, ..backend_config(identity, address) };
        network.add_backend(config, seed);
    }
    network.on_path = translate(mode);
    network
}

#[test]
fn full_nat_causes_no_faults() {
    for seed in 0..40 {
        for (mode, expects) in [(AddressMode::Nothing, false), (AddressMode::Address, true)] {
            let mut network = world(seed, mode, expects);
            network.run(HOUR_US);
            assert_eq!(network.faults(), [""; 0], "seed {seed}:\n{}", network.trace());
            assert_eq!(network.client(CLIENT).open(), []);
        }
    }
}

#[test]
fn backend_detects_missing_wrong_and_forged_addresses() {
    let missing = |kind: &EventKind| *kind == EventKind::AddressMissing;
    let wrong = |kind: &EventKind| matches!(kind, EventKind::AddressWrong { .. });
    let mut network = world(1, AddressMode::Nothing, true);
    network.run(HOUR_US);
    assert!(network.has(missing), "{}", network.trace());
    let mut network = world(1, AddressMode::WrongAddress, true);
    network.run(HOUR_US);
    assert!(network.has(wrong) && !network.has(missing), "{}", network.trace());
    // Some clients forge an address, which reaches the backend unless the load balancer removes it.
    let forged = (0..10).any(|seed| {
        let mut network = world(seed, AddressMode::Nothing, true);
        network.run(HOUR_US);
        network.has(wrong)
    });
    assert!(forged);
}

#[test]
fn segment_enlarged_beyond_mtu_is_detected() {
    let too_big = EventKind::Damaged(packet::Damage::TooBig);
    let noticed = (0..10).any(|seed| {
        let mut network = world(seed, AddressMode::AddressWithoutMssClamp, true);
        network.run(HOUR_US);
        network.has(|kind| *kind == too_big)
    });
    assert!(noticed);
}
