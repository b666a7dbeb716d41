//! Tests a director with several interfaces.

use std::net::Ipv4Addr;
use std::sync::Arc;

use etherparse::PacketBuilder;
use holdfast_director::core::{DropReason, Frame, Verdict};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::port::alias;
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_director::worker::{PacketCore, Pool, PoolConfig, SendPacket};
use holdfast_director::xdp::XdpError;
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_test_support::link::{
    DIRECTOR_MAC, ETHTOOL_SGRO, ETHTOOL_STXCSUM, Link, PEER_MAC, RawSocket, wait_for,
};
use holdfast_test_support::netns::Namespace;
use holdfast_test_support::privileged;

use crate::cluster::{ME, cluster};
use crate::reflector;

const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
const LIP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const SECOND_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xd1];
const INSIDE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x71];

/// A packet handler that sends packets for the VIP to the backend, and all other packets to the client.
struct Relay;

impl PacketCore for Relay {
    fn process(&mut self, _now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        for (frame, verdict) in frames.iter_mut().zip(verdicts) {
            let packet = frame.packet_mut();
            let [to, from] = if packet[30..34] == VIP.octets() {
                [INSIDE_MAC, alias(1)]
            } else {
                [PEER_MAC, alias(0)]
            };
            packet[..6].copy_from_slice(&to);
            packet[6..12].copy_from_slice(&from);
            *verdict = Verdict::Transmit;
        }
    }

    fn run_pending(&mut self, _now_ns: u64, _received: usize, _send: &mut SendPacket<'_>) {}

    fn has_waiting_packets(&self) -> bool {
        false
    }

    fn on_unsent(&mut self, reason: DropReason) {
        panic!("{reason:?}");
    }

    fn on_discarded(&mut self, _frames: u64, _bytes: u64) {}
}

/// Creates the backend-side veth pair: `d1` at the director and `p1` in the returned namespace.
fn backend_side(link: &Link, address: &str) -> Namespace {
    let peer = Namespace::unnamed();
    link.director.ip(&format!(
        "link add d1 address {address} type veth peer name p1 address 02:00:00:00:00:71 netns {}",
        peer.path()
    ));
    peer.ethtool("p1", ETHTOOL_STXCSUM, 0);
    peer.ethtool("p1", ETHTOOL_SGRO, 1);
    for (end, device) in [(&link.director, "d1"), (&peer, "p1")] {
        end.run(|| {
            let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6"), "1");
        });
        end.ip(&format!("link set {device} up"));
    }
    peer
}

fn start(link: &Link) -> Result<Pool, XdpError> {
    let config = PoolConfig { other_interfaces: vec!["d1".to_owned()], ..PoolConfig::new("d0") };
    link.director.run(|| Pool::start(&config, [Addr::from(VIP)], [Addr::from(LIP)], |_, _| Relay))
}

fn datagram(to: Ipv4Addr, [from_mac, to_mac]: [[u8; 6]; 2], bytes: usize) -> Vec<u8> {
    let builder =
        PacketBuilder::ethernet2(from_mac, to_mac).ipv4([192, 0, 2, 9], to.octets(), 64).udp(7, 9);
    let mut frame = Vec::new();
    builder.write(&mut frame, &vec![7; bytes]).unwrap();
    frame
}

#[test]
fn packets_are_forwarded_between_interfaces() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let peer = backend_side(&link, "02:00:00:00:00:d1");
    let pool = start(&link).unwrap();
    let clients = link.raw();
    let backends = peer.run(|| RawSocket::open("p1"));
    for bytes in [20, 1_400] {
        let request = datagram(VIP, [PEER_MAC, DIRECTOR_MAC], bytes);
        clients.send(&request);
        let forwarded_request = [&INSIDE_MAC[..], &SECOND_MAC, &request[12..]].concat();
        backends.receive_matching("the request", |frame| frame == forwarded_request);
        let answer = datagram(LIP, [INSIDE_MAC, SECOND_MAC], bytes);
        backends.send(&answer);
        let forwarded_answer = [&PEER_MAC[..], &DIRECTOR_MAC, &answer[12..]].concat();
        clients.receive_matching("the answer", |frame| frame == forwarded_answer);
    }
    // A frame that is not addressed to the receiving interface's MAC address is passed to the kernel.
    backends.send(&datagram(LIP, [INSIDE_MAC, DIRECTOR_MAC], 20));
    clients.send(&datagram(VIP, [PEER_MAC, DIRECTOR_MAC], 21));
    backends.receive_matching("the last request", |frame| frame.len() == 14 + 28 + 21);
    let counters = pool.counters().unwrap();
    assert_eq!((counters.steer.redirected, counters.queues[0].io.received), (5, 5));
    assert_eq!(counters.queues[0].io.transmitted, 5);
    pool.stop();
}

/// Whether the kernel reports which interfaces send redirected frames.
fn reports_xdp_features() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split('.').take(2).map(|n| n.parse().unwrap()).collect();
    version[..] >= [6, 3][..]
}

/// A veth device drops redirected frames unless its peer has GRO, so the worker must forward them until then.
#[test]
fn fast_lane_redirects_only_to_interfaces_that_send() {
    if !privileged() {
        return;
    }
    for mode in [XdpMode::Native, XdpMode::Tc] {
        let link = Link::new(1);
        let peer = backend_side(&link, "02:00:00:00:00:d1");
        link.peer.ethtool("p0", ETHTOOL_SGRO, 0);
        peer.ethtool("p1", ETHTOOL_SGRO, 0);
        let backend = Ipv4Addr::new(10, 0, 0, 2);
        let hop = |src_mac, dst_mac| Some(NextHop { src_mac, dst_mac, mtu: 1_500 });
        let hops = NextHops::new(vec![
            ("0.0.0.0/0".parse().unwrap(), hop(alias(0), PEER_MAC)),
            ("10.0.0.0/8".parse().unwrap(), hop(alias(1), INSIDE_MAC)),
        ]);
        let state = cluster((VIP, 9).into(), &[LIP.into()], &[(backend, 9).into()]);
        let tables = Arc::new(ForwardingTables::build(&state, ME, &|_| true, Arc::new(hops), None));
        let config = DirectorConfig {
            other_interfaces: vec!["d1".to_owned()],
            mode,
            ..DirectorConfig::new("d0", ME, 1).with_max_sessions(1_024)
        };
        let director = link.director.run(|| Director::start(config, tables)).unwrap();
        let clients = link.raw();
        let backends = peer.run(|| RawSocket::open("p1"));
        // Returns whether the fast lane has forwarded packets in each direction. No packet may be lost.
        let exchange = || {
            clients.send(&datagram(VIP, [PEER_MAC, DIRECTOR_MAC], 20));
            let is_to = |to: [u8; 4]| move |frame: &[u8]| frame.get(30..34) == Some(&to[..]);
            let request = backends.receive_matching("the request", is_to(backend.octets()));
            let mut answer = Vec::new();
            PacketBuilder::ethernet2(INSIDE_MAC, SECOND_MAC)
                .ipv4(backend.octets(), LIP.octets(), 64)
                .udp(9, u16::from_be_bytes([request[34], request[35]]))
                .write(&mut answer, b"answer")
                .unwrap();
            backends.send(&answer);
            clients.receive_matching("the answer", is_to([192, 0, 2, 9]));
            let forwarded = director.fast_lane().0;
            [forwarded.to_backend_packets > 0, forwarded.to_client_packets > 0]
        };
        if mode == XdpMode::Native {
            (0..20).for_each(|_| assert_eq!(exchange(), [false; 2]));
            if !reports_xdp_features() {
                continue;
            }
            peer.ethtool("p1", ETHTOOL_SGRO, 1);
            wait_for("redirected requests", || exchange() == [true, false]);
            link.peer.ethtool("p0", ETHTOOL_SGRO, 1);
        }
        wait_for("redirected packets in both directions", || exchange() == [true; 2]);
        assert_eq!(director.fast_lane().1, None);
    }
}

#[test]
fn sixty_four_interfaces_can_share_a_mac_address() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let other_interfaces = (1..64).map(|n| format!("d{n}")).collect();
    let pool = reflector::start(
        &link,
        &PoolConfig { other_interfaces, workers: 3, ..PoolConfig::new("d0") },
    )
    .unwrap();
    for n in 1..64 {
        let queues = 1 + n % 4;
        let peer = link.peer.path();
        link.director.ip(&format!("link add d{n} up address 02:00:00:00:00:d0 numrxqueues {queues} type veth peer name p{n} netns {peer}"));
        link.peer.ip(&format!("link set p{n} up"));
    }
    for n in 0..64 {
        let raw = link.peer.run(|| RawSocket::open(&format!("p{n}")));
        reflector::wait_for_reflection(&raw, &reflector::datagram(VIP, n));
    }
    assert_eq!(pool.failure(), None);
}
