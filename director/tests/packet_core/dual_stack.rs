//! Provides helpers that build and parse IPv4 and IPv6 packets with etherparse. `Case` sets up a director whose
//! listeners accept these packets.

use std::net::{IpAddr, SocketAddr};

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use holdfast_schema::cluster::*;
use holdfast_schema::config::*;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionRecord, SessionSink};

use super::support::packet::{ACK, FIN, RST, SYN};
use super::support::*;

const PORT: u16 = 8_080;
const CLIENTS: [&str; 2] = ["198.51.100.7", "2001:db8:51::7"];
const VIPS: [&str; 2] = ["203.0.113.20", "2001:db8:113::20"];
const SERVERS: [&str; 2] = ["10.1.0.1", "2001:db8:1::1"];
pub(super) const OWN_LIP_V6: &str = "2001:db8:9::1";

pub(super) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A packet's fields, after etherparse has verified its lengths and checksums.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ParsedPacket {
    pub(super) src: SocketAddr,
    pub(super) dst: SocketAddr,
    pub(super) protocol: Protocol,
    /// Flags, sequence number and acknowledgement number.
    pub(super) tcp: (u8, u32, u32),
    pub(super) payload: Vec<u8>,
    pub(super) ttl: u8,
    /// DSCP and ECN.
    pub(super) class: u8,
}

#[derive(Clone, Copy)]
pub(super) struct PacketSpec<'p> {
    pub(super) src: SocketAddr,
    pub(super) dst: SocketAddr,
    pub(super) protocol: Protocol,
    pub(super) tcp: (u8, u32, u32),
    pub(super) payload: &'p [u8],
}

/// The traffic class byte (DSCP and ECN) of all packets that this module builds.
pub(super) const CLASS: u8 = 0xb9;

pub(super) fn write(sent: &PacketSpec<'_>) -> Vec<u8> {
    write_with(sent, &[])
}

/// Like `write`, with TCP options.
pub(super) fn write_with(sent: &PacketSpec<'_>, options: &[u8]) -> Vec<u8> {
    let link = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME);
    let net = match (sent.src.ip(), sent.dst.ip()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            let mut header = etherparse::Ipv4Header::new(
                0,
                60,
                etherparse::IpNumber::TCP,
                src.octets(),
                dst.octets(),
            )
            .unwrap();
            header.dscp = (CLASS >> 2).try_into().unwrap();
            header.ecn = (CLASS & 3).try_into().unwrap();
            link.ip(etherparse::IpHeaders::Ipv4(header, Default::default()))
        }
        (IpAddr::V6(src), IpAddr::V6(dst)) => {
            let header = etherparse::Ipv6Header {
                traffic_class: CLASS,
                source: src.octets(),
                destination: dst.octets(),
                hop_limit: 60,
                ..Default::default()
            };
            link.ip(etherparse::IpHeaders::Ipv6(header, Default::default()))
        }
        _ => panic!("both addresses must be of the same family"),
    };
    let mut bytes = Vec::new();
    let (from, to) = (sent.src.port(), sent.dst.port());
    if sent.protocol == Protocol::Udp {
        net.udp(from, to).write(&mut bytes, sent.payload).unwrap();
        return bytes;
    }
    let (flags, seq, ack) = sent.tcp;
    let mut tcp = etherparse::TcpHeader::new(from, to, seq, 5_000);
    tcp.acknowledgment_number = ack;
    (tcp.syn, tcp.ack) = (flags & SYN != 0, flags & ACK != 0);
    (tcp.fin, tcp.rst) = (flags & FIN != 0, flags & RST != 0);
    tcp.set_options_raw(options).unwrap();
    net.tcp_header(tcp).write(&mut bytes, sent.payload).unwrap();
    bytes
}

#[track_caller]
pub(super) fn read(frame: &[u8]) -> ParsedPacket {
    let sliced = SlicedPacket::from_ethernet(frame).expect("the length fields match the frame");
    let (src, dst, ttl, class) = match sliced.net.as_ref().unwrap() {
        NetSlice::Ipv4(ip) => {
            let header = ip.header().to_header();
            assert_eq!(
                header.header_checksum,
                header.calc_header_checksum(),
                "the IP checksum is wrong"
            );
            let class = header.dscp.value() << 2 | header.ecn.value();
            let ends = (IpAddr::from(header.source), IpAddr::from(header.destination));
            (ends.0, ends.1, header.time_to_live, class)
        }
        NetSlice::Ipv6(ip) => {
            let header = ip.header().to_header();
            let ends = (IpAddr::from(header.source), IpAddr::from(header.destination));
            (ends.0, ends.1, header.hop_limit, header.traffic_class)
        }
        other => panic!("{other:?}"),
    };
    let (from, to, protocol, tcp, payload) = match sliced.transport.as_ref().unwrap() {
        TransportSlice::Tcp(tcp) => {
            let sum = match sliced.net.as_ref().unwrap() {
                NetSlice::Ipv4(ip) => {
                    tcp.calc_checksum_ipv4(ip.header().source(), ip.header().destination())
                }
                NetSlice::Ipv6(ip) => {
                    tcp.calc_checksum_ipv6(ip.header().source(), ip.header().destination())
                }
                other => panic!("{other:?}"),
            };
            assert_eq!(tcp.checksum(), sum.unwrap(), "the TCP checksum is wrong");
            let bit = |set: bool, bit: u8| if set { bit } else { 0 };
            let flags = bit(tcp.syn(), SYN) | bit(tcp.ack(), ACK) | bit(tcp.fin(), FIN);
            let flags = flags | bit(tcp.rst(), RST);
            let numbers = (flags, tcp.sequence_number(), tcp.acknowledgment_number());
            let ports = (tcp.source_port(), tcp.destination_port());
            (ports.0, ports.1, Protocol::Tcp, numbers, tcp.payload().to_vec())
        }
        TransportSlice::Udp(udp) => {
            let header = udp.to_header();
            let sum = match sliced.net.as_ref().unwrap() {
                NetSlice::Ipv4(ip) => {
                    header.calc_checksum_ipv4(&ip.header().to_header(), udp.payload())
                }
                NetSlice::Ipv6(ip) => {
                    header.calc_checksum_ipv6(&ip.header().to_header(), udp.payload())
                }
                other => panic!("{other:?}"),
            };
            assert_eq!(udp.checksum(), sum.unwrap(), "the UDP checksum is wrong");
            let ports = (udp.source_port(), udp.destination_port());
            (ports.0, ports.1, Protocol::Udp, (0, 0, 0), udp.payload().to_vec())
        }
        other => panic!("{other:?}"),
    };
    let (src, dst) = (SocketAddr::new(src, from), SocketAddr::new(dst, to));
    ParsedPacket { src, dst, protocol, tcp, payload, ttl, class }
}

/// A director with one listener for TCP and one for UDP.
pub(super) struct Case {
    pub(super) lab: Lab,
    pub(super) cluster: ClusterState,
    pub(super) client: SocketAddr,
    pub(super) vip: SocketAddr,
    pub(super) server: SocketAddr,
}

impl Case {
    pub(super) fn new(mode: ForwardingMode, ipv6: (bool, bool), options: ListenerOptions) -> Case {
        let (outside, inside) = (usize::from(ipv6.0), usize::from(ipv6.1));
        let direct = mode.is_direct();
        let vip = SocketAddr::new(ip(VIPS[outside]), if direct { PORT } else { 80 });
        let server = SocketAddr::new(ip(SERVERS[inside]), PORT);
        let mut cluster = cluster();
        let owner = Some(ME);
        cluster.lips.insert(ip(OWN_LIP_V6), LipAssignment { owner, quarantined: false });
        let spec = BackendSpec::new("b", server);
        let mut group = GroupSpec::new("modes");
        group.backends.push(spec.clone());
        let backends = [("b".into(), Backend { id: BackendId(20), spec: spec.into() })].into();
        cluster.groups.insert("modes".into(), Group { id: GroupId(9), spec: group, backends });
        for (protocol, id) in [(Protocol::Tcp, 20), (Protocol::Udp, 21)] {
            let name = format!("modes-{protocol}");
            let mut spec = ListenerSpec::new(&name, vip.ip(), vip.port(), protocol, "modes");
            (spec.mode, spec.options) = (mode, options.clone());
            cluster.listeners.insert(name, Listener { id: ListenerId(id), spec });
        }
        (cluster.next.listener, cluster.next.group, cluster.next.backend) = (22, 10, 21);
        let mut lab = Lab::new();
        lab.install(&cluster);
        Case { lab, cluster, client: SocketAddr::new(ip(CLIENTS[outside]), 41_000), vip, server }
    }

    pub(super) fn to_vip<'p>(
        &self,
        protocol: Protocol,
        tcp: (u8, u32, u32),
        payload: &'p [u8],
    ) -> PacketSpec<'p> {
        PacketSpec { src: self.client, dst: self.vip, protocol, tcp, payload }
    }

    pub(super) fn session(&self, protocol: Protocol) -> Option<SessionRecord> {
        self.lab.table.find(&FlowKey::new(protocol, self.client, self.vip)).session()
    }
}

/// All pairs of client-side and backend-side address families, where `true` means IPv6.
pub(super) fn family_pairs() -> impl Iterator<Item = (bool, bool)> {
    [(false, false), (false, true), (true, false), (true, true)].into_iter()
}

/// Asserts that the received packet equals the sent one, except for the endpoints and a TTL that is lower by one.
#[track_caller]
pub(super) fn assert_same_except_endpoints(
    sent: &PacketSpec<'_>,
    got: &ParsedPacket,
    src: SocketAddr,
    dst: SocketAddr,
) {
    let expected = ParsedPacket {
        src,
        dst,
        protocol: sent.protocol,
        tcp: if sent.protocol == Protocol::Tcp { sent.tcp } else { (0, 0, 0) },
        payload: sent.payload.to_vec(),
        ttl: 59,
        class: CLASS,
    };
    assert_eq!(*got, expected);
}

/// Decapsulates a frame. Returns the tunnel's endpoints and the inner packet as a frame.
#[track_caller]
pub(super) fn decapsulate(
    frame: &[u8],
    tunnel: Tunnel,
    ipv6: bool,
    class: u8,
) -> (IpAddr, IpAddr, Vec<u8>) {
    let (net, rest) = etherparse::IpSlice::from_slice(&frame[14..])
        .map(|ip| (ip.clone(), ip.payload().payload.to_vec()))
        .expect("the length fields match the frame");
    if let Some(header) = net.ipv4().map(|ip| ip.header().to_header()) {
        assert_eq!(header.header_checksum, header.calc_header_checksum());
        assert!(header.dont_fragment);
        assert_eq!(header.dscp.value() << 2 | header.ecn.value(), class);
    }
    if let Some(ip) = net.ipv6() {
        assert_ne!(ip.header().flow_label().value(), 0);
    }
    let kind = if ipv6 { [0x86, 0xdd] } else { [8, 0] };
    let number = net.payload_ip_number().0;
    let inner = match tunnel {
        Tunnel::Ipip => {
            assert_eq!(number, if ipv6 { 41 } else { 4 });
            rest
        }
        Tunnel::Gre => {
            assert_eq!((number, &rest[..2], &rest[2..4]), (47, &[0, 0][..], &kind[..]));
            rest[4..].to_vec()
        }
        Tunnel::Gue => {
            let udp = etherparse::UdpSlice::from_slice(&rest).unwrap();
            let checksum = net.ipv6().map_or(0, |ip| {
                udp.to_header().calc_checksum_ipv6(&ip.header().to_header(), udp.payload()).unwrap()
            });
            assert_eq!((number, udp.destination_port(), udp.checksum()), (17, 6_080, checksum));
            assert!(udp.source_port() >= 0xc000);
            rest[8..].to_vec()
        }
    };
    let (src, dst) = (net.source_addr(), net.destination_addr());
    (src, dst, [&[0; 12], &kind[..], &inner].concat())
}
