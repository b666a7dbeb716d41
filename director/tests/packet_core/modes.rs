//! Tests every forwarding mode that translates addresses, for TCP and UDP and for every pair of address families.
//!
//! `full-nat` rewrites the source and the destination of a client's packet. `dnat` rewrites only the destination, so
//! the backend sees the client's address. A director sends a query to other directors when it lacks a packet's session.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{
    IcmpEchoHeader, Icmpv4Type, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket, TransportSlice,
};
use holdfast_director::core::{DropReason, MissAnswer, Verdict};
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::cluster::{Backend, BackendId, Listener, ListenerId};
use holdfast_schema::config::{BackendSpec, ListenerOptions, Tunnel};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::dual_stack::*;
use super::support::packet::{ACK, FIN, RST, SYN};
use super::support::*;

#[test]
fn full_nat_translates_between_all_families() {
    for (ipv6, protocol) in
        family_pairs().flat_map(|ipv6| [(ipv6, Protocol::Tcp), (ipv6, Protocol::Udp)])
    {
        let mut case = Case::new(ForwardingMode::FullNat, ipv6, ListenerOptions::default());
        let first = case.to_vip(protocol, (SYN, 100, 0), if ipv6.0 { b"odd" } else { b"" });
        let at_backend = read(&case.lab.sent(&write(&first)));
        assert_same_except_endpoints(&first, &at_backend, at_backend.src, case.server);
        let lip = if ipv6.1 { ip(OWN_LIP_V6) } else { at_backend.src.ip() };
        assert_eq!(at_backend.src.ip(), lip, "{ipv6:?}");
        let back = |tcp, payload| PacketSpec {
            src: case.server,
            dst: at_backend.src,
            protocol,
            tcp,
            payload,
        };
        for (tcp, payload) in [
            ((SYN | ACK, 900, 101), &b""[..]),
            ((ACK, 901, 101), b"data"),
            ((ACK, 905, 101), b"more!"),
        ] {
            let answer = back(tcp, payload);
            let got = read(&case.lab.sent(&write(&answer)));
            assert_same_except_endpoints(&answer, &got, case.vip, case.client);
        }
        let more = case.to_vip(protocol, (ACK, 101, 910), b"question");
        let got = read(&case.lab.sent(&write(&more)));
        assert_same_except_endpoints(&more, &got, at_backend.src, case.server);
        assert!(case.session(protocol).unwrap().flags.established(), "{ipv6:?} {protocol}");
    }
}

#[test]
fn translation_to_ipv6_adds_missing_udp_checksum() {
    let mut case = Case::new(ForwardingMode::FullNat, (false, true), ListenerOptions::default());
    let sent = case.to_vip(Protocol::Udp, (0, 0, 0), b"odd");
    let mut frame = write(&sent);
    frame[40..42].fill(0);
    let got = read(&case.lab.sent(&frame));
    assert_same_except_endpoints(&sent, &got, got.src, case.server);
}

/// Translation changes the length of the IP header by 20 bytes. The test sends the largest packet that fits the MTU
/// after translation, and then a packet that is one byte longer.
#[test]
fn packet_oversized_by_translation_reports_adjusted_mtu() {
    for (ipv6, largest, reported_mtu) in
        [((false, true), 1_480, 1_480), ((true, false), 1_520, 1_500)]
    {
        let mut case = Case::new(ForwardingMode::FullNat, ipv6, ListenerOptions::default());
        let headers = if ipv6.0 { 48 } else { 28 };
        let payload = vec![7; 1_600];
        let fits = case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..largest - headers]);
        assert_eq!(read(&case.lab.sent(&write(&fits))).payload.len(), largest - headers);
        let mut large =
            write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..largest + 1 - headers]));
        if !ipv6.0 {
            large[20] |= 0x40; // don't fragment
            let header = etherparse::Ipv4Header::from_slice(&large[14..]).unwrap().0;
            large[24..26].copy_from_slice(&header.calc_header_checksum().to_be_bytes());
        }
        let answer = case.lab.sent(&large);
        let sliced = SlicedPacket::from_ethernet(&answer).unwrap();
        let mtu = match sliced.transport.unwrap() {
            TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
                Icmpv4Type::DestinationUnreachable(
                    DestUnreachableHeader::FragmentationNeeded { next_hop_mtu },
                ) => u32::from(next_hop_mtu),
                other => panic!("{other:?}"),
            },
            TransportSlice::Icmpv6(icmp) => match icmp.icmp_type() {
                Icmpv6Type::PacketTooBig { mtu } => mtu,
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        };
        let reported_mtu = if ipv6.0 { reported_mtu + 20 } else { reported_mtu };
        assert_eq!(mtu, reported_mtu as u32, "{ipv6:?}");
    }
}

/// Builds an ICMP error about `packet`, as a router on the packet's path would send it.
fn error_about(packet: &[u8], router: IpAddr, icmp_types: (Icmpv4Type, Icmpv6Type)) -> Vec<u8> {
    let quote = &packet[14..];
    let link = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME);
    let mut bytes = Vec::new();
    match (router, read(packet).src.ip()) {
        (IpAddr::V4(router), IpAddr::V4(to)) => {
            let net = link.ipv4(router.octets(), to.octets(), 50);
            net.icmpv4(icmp_types.0).write(&mut bytes, quote).unwrap();
        }
        (IpAddr::V6(router), IpAddr::V6(to)) => {
            let net = link.ipv6(router.octets(), to.octets(), 50);
            net.icmpv6(icmp_types.1).write(&mut bytes, quote).unwrap();
        }
        _ => panic!("both addresses must be of the same family"),
    }
    bytes
}

#[test]
fn icmp_errors_are_translated_between_families() {
    for ipv6 in family_pairs().filter(|ipv6| *ipv6 != (false, false)) {
        let mut case = Case::new(ForwardingMode::FullNat, ipv6, ListenerOptions::default());
        let syn = case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"");
        let at_backend = case.lab.sent(&write(&syn));
        let lip = read(&at_backend).src;
        let answer = PacketSpec {
            src: case.server,
            dst: lip,
            protocol: Protocol::Tcp,
            tcp: (SYN | ACK, 900, 101),
            payload: &[5; 600],
        };
        let back = case.lab.sent(&write(&answer));
        // An error on the path to the client is delivered to the backend, and vice versa.
        for (undelivered, router, sender, peer, sender_ipv6, router_ipv6) in [
            (&back, ipv6.0, case.server, lip, ipv6.1, ipv6.0),
            (&at_backend, ipv6.1, case.client, case.vip, ipv6.0, ipv6.1),
        ] {
            let router = ip(if router { "2001:db8:ff::1" } else { "172.16.5.1" });
            let v4 =
                Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                    next_hop_mtu: 1_400,
                });
            let v6 = Icmpv6Type::PacketTooBig { mtu: 1_400 };
            let error = error_about(undelivered, router, (v4, v6));
            let got = case.lab.sent(&error);
            let sliced = SlicedPacket::from_ethernet(&got).unwrap();
            let (mtu, quote) = match (sliced.net.unwrap(), sliced.transport.unwrap()) {
                (NetSlice::Ipv4(net), TransportSlice::Icmpv4(icmp)) => {
                    assert_eq!(IpAddr::V4(net.header().source_addr()), peer.ip());
                    assert_eq!(IpAddr::V4(net.header().destination_addr()), sender.ip());
                    assert_eq!(icmp.checksum(), icmp.icmp_type().calc_checksum(icmp.payload()));
                    let Icmpv4Type::DestinationUnreachable(
                        DestUnreachableHeader::FragmentationNeeded { next_hop_mtu },
                    ) = icmp.icmp_type()
                    else {
                        panic!("{:?}", icmp.icmp_type())
                    };
                    (u32::from(next_hop_mtu), icmp.payload().to_vec())
                }
                (NetSlice::Ipv6(net), TransportSlice::Icmpv6(icmp)) => {
                    assert_eq!(IpAddr::V6(net.header().source_addr()), peer.ip());
                    assert_eq!(IpAddr::V6(net.header().destination_addr()), sender.ip());
                    let src = net.header().source();
                    let dst = net.header().destination();
                    assert!(icmp.is_checksum_valid(src, dst));
                    let Icmpv6Type::PacketTooBig { mtu } = icmp.icmp_type() else {
                        panic!("{:?}", icmp.icmp_type())
                    };
                    (mtu, icmp.payload().to_vec())
                }
                other => panic!("{other:?}"),
            };
            let header_difference = match (sender_ipv6, router_ipv6) {
                (true, false) => 20,
                (false, true) => -20,
                _ => 0,
            };
            assert_eq!(i64::from(mtu), 1_400 + header_difference, "{ipv6:?}");
            // The error may quote only the start of the original packet, so parse the quote leniently.
            let quoted = etherparse::LaxSlicedPacket::from_ip(&quote).unwrap();
            let Some(TransportSlice::Tcp(tcp)) = quoted.transport else { panic!("{quoted:?}") };
            let ports = (tcp.source_port(), tcp.destination_port());
            assert_eq!(ports, (sender.port(), peer.port()), "the quote has the original ports");
        }
    }
}

/// With `dnat`, a router on the path to a backend addresses its ICMP error to the client. The packet quoted in the
/// error carries the backend's address, which the client does not know, so the director has to translate the quote.
#[test]
fn errors_on_dnat_backend_path_reach_the_client() {
    for (ipv6, protocol) in
        [false, true].into_iter().flat_map(|ipv6| [(ipv6, Protocol::Tcp), (ipv6, Protocol::Udp)])
    {
        let mut case = Case::new(ForwardingMode::Dnat, (ipv6, ipv6), ListenerOptions::default());
        let first = case.lab.sent(&write(&case.to_vip(protocol, (SYN, 100, 0), &[7; 300])));
        let router = ip(if ipv6 { "2001:db8:ff::1" } else { "172.16.5.1" });
        let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_400 };
        let icmp_types =
            (Icmpv4Type::DestinationUnreachable(needed), Icmpv6Type::PacketTooBig { mtu: 1_400 });
        let error = error_about(&first, router, icmp_types.clone());
        let got = case.lab.sent(&error);
        let sliced = SlicedPacket::from_ethernet(&got).unwrap();
        let quote = match (sliced.net.unwrap(), sliced.transport.unwrap()) {
            (NetSlice::Ipv4(net), TransportSlice::Icmpv4(icmp)) => {
                assert_eq!(IpAddr::V4(net.header().source_addr()), case.vip.ip());
                assert_eq!(IpAddr::V4(net.header().destination_addr()), case.client.ip());
                assert_eq!(icmp.icmp_type(), icmp_types.0);
                icmp.payload().to_vec()
            }
            (NetSlice::Ipv6(net), TransportSlice::Icmpv6(icmp)) => {
                assert_eq!(IpAddr::V6(net.header().source_addr()), case.vip.ip());
                assert_eq!(IpAddr::V6(net.header().destination_addr()), case.client.ip());
                assert_eq!(icmp.icmp_type(), icmp_types.1);
                icmp.payload().to_vec()
            }
            other => panic!("{other:?}"),
        };
        let kind = if ipv6 { [0x86, 0xdd] } else { [8, 0] };
        let quoted = read(&[&[0; 12], &kind[..], &quote].concat());
        assert_eq!(
            (quoted.src, quoted.dst),
            (case.client, case.vip),
            "the quote has the addresses that the client used"
        );
        // An error about a session that this director does not have causes a query.
        let mut other = Case::new(ForwardingMode::Dnat, (ipv6, ipv6), ListenerOptions::default());
        assert_eq!(other.lab.process_one(&error).0, Verdict::Parked);
    }
}

#[test]
fn ipv6_vip_answers_echo_and_resets_unknown_sessions() {
    let mut case = Case::new(ForwardingMode::FullNat, (true, true), ListenerOptions::default());
    let (IpAddr::V6(client), IpAddr::V6(vip)) = (case.client.ip(), case.vip.ip()) else { panic!() };
    let echo = IcmpEchoHeader { id: 7, seq: 9 };
    let mut request = Vec::new();
    let link = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME);
    let net = link.ipv6(client.octets(), vip.octets(), 50);
    net.icmpv6(Icmpv6Type::EchoRequest(echo)).write(&mut request, b"payload").unwrap();
    let answer = case.lab.sent(&request);
    let sliced = SlicedPacket::from_ethernet(&answer).unwrap();
    let Some(TransportSlice::Icmpv6(icmp)) = sliced.transport else { panic!() };
    assert_eq!(icmp.icmp_type(), Icmpv6Type::EchoReply(echo));
    assert!(icmp.is_checksum_valid(vip.octets(), client.octets()));

    let stray = write(&case.to_vip(Protocol::Tcp, (ACK, 5, 77), b"?"));
    for last in [false, true] {
        assert_eq!(case.lab.process_one(&stray).0, Verdict::Parked);
        let id = case.lab.take_queries()[0].id;
        let released = case.lab.answer(MissAnswer::Denied { id });
        assert_eq!(released.len(), 1);
        if last {
            let reset = read(&released[0].1);
            assert_eq!((reset.src, reset.dst), (case.vip, case.client));
            assert_eq!(reset.tcp, (RST, 77, 0));
        } else {
            assert_eq!(released[0].0, Verdict::Drop(DropReason::DeniedOnce))
        }
        case.lab.advance_ms(1_200);
    }
}

#[test]
fn dnat_keeps_the_clients_address() {
    for (ipv6, protocol) in
        [false, true].into_iter().flat_map(|ipv6| [(ipv6, Protocol::Tcp), (ipv6, Protocol::Udp)])
    {
        let mut case = Case::new(ForwardingMode::Dnat, (ipv6, ipv6), ListenerOptions::default());
        let syn = case.to_vip(protocol, (SYN, 100, 0), b"");
        let got = read(&case.lab.sent(&write(&syn)));
        assert_same_except_endpoints(&syn, &got, case.client, case.server);
        let answer = PacketSpec {
            src: case.server,
            dst: case.client,
            protocol,
            tcp: (SYN | ACK, 900, 101),
            payload: b"",
        };
        let got = read(&case.lab.sent(&write(&answer)));
        assert_same_except_endpoints(&answer, &got, case.vip, case.client);
        // A reply of an unknown session causes a query, but traffic from the backend's other ports does not.
        let other = SocketAddr::new(case.client.ip(), 41_001);
        let stray = PacketSpec { dst: other, tcp: (ACK, 1, 1), ..answer };
        assert_eq!(case.lab.process_one(&write(&stray)).0, Verdict::Parked);
        let own = PacketSpec { src: SocketAddr::new(case.server.ip(), 55_000), ..stray };
        assert_eq!(case.lab.process_one(&write(&own)).0, Verdict::Drop(DropReason::NotOurs));
    }
}

#[test]
fn dnat_client_never_gets_backend_on_its_own_host() {
    for (ipv6, protocol) in
        [false, true].into_iter().flat_map(|ipv6| [(ipv6, Protocol::Tcp), (ipv6, Protocol::Udp)])
    {
        let mut case = Case::new(ForwardingMode::Dnat, (ipv6, ipv6), ListenerOptions::default());
        let own = case.server.ip();
        let vip = case.vip;
        let syn = |port| {
            write(&PacketSpec {
                src: (own, port).into(),
                dst: vip,
                protocol,
                tcp: (SYN, 1, 0),
                payload: b"",
            })
        };
        assert_eq!(case.lab.process_one(&syn(999)).0, Verdict::Drop(DropReason::NoBackend));

        // Add so many backends on the client's host that they outnumber the director's attempts to choose a backend.
        let others =
            if ipv6 { ["2001:db8:1::2", "2001:db8:1::3"] } else { ["10.1.0.2", "10.1.0.3"] };
        let others = others.map(ip);
        let group = case.cluster.groups.get_mut("modes").unwrap();
        for (id, addr) in (21..).zip([own, own, own, others[0], others[1]]) {
            let spec = BackendSpec::new(format!("b{id}"), (addr, id).into());
            group
                .backends
                .insert(spec.name.clone(), Backend { id: BackendId(id.into()), spec: spec.into() });
        }
        case.cluster.next.backend = 26;
        let choices = || {
            let mut director = Lab::new();
            director.install(&case.cluster);
            (1_000..1_100).map(|port| read(&director.sent(&syn(port))).dst.ip()).collect::<Vec<_>>()
        };
        assert_eq!(BTreeSet::from_iter(choices()), others.into());
        assert_eq!(choices(), choices(), "all directors choose the same backends");
    }
}

/// Creates a `dnat` director with a second VIP for the same backend. Returns the director and the second VIP.
fn dnat_with_two_vips(ipv6: bool) -> (Case, SocketAddr) {
    let mut case = Case::new(ForwardingMode::Dnat, (ipv6, ipv6), ListenerOptions::default());
    let mut spec = case.cluster.listeners["modes-tcp"].spec.clone();
    (spec.name, spec.vip) =
        ("second".into(), ip(if ipv6 { "2001:db8:113::21" } else { "203.0.113.21" }));
    let vip = SocketAddr::new(spec.vip, spec.port);
    case.cluster.listeners.insert(spec.name.clone(), Listener { id: ListenerId(22), spec });
    case.cluster.next.listener = 23;
    case.lab.install(&case.cluster);
    (case, vip)
}

/// The frame of a `dnat` backend's segment.
fn from_backend(case: &Case, tcp: (u8, u32, u32)) -> Vec<u8> {
    write(&PacketSpec {
        src: case.server,
        dst: case.client,
        protocol: Protocol::Tcp,
        tcp,
        payload: b"",
    })
}

/// The segments of a connection that the backend closes first. The flag is true if the backend sends the segment.
const CONNECTION: [(bool, (u8, u32, u32)); 5] = [
    (false, (SYN, 100, 0)),
    (true, (SYN | ACK, 900, 101)),
    (false, (ACK, 101, 901)),
    (true, (FIN | ACK, 901, 101)),
    (false, (FIN | ACK, 101, 902)),
];

fn send(case: &mut Case, (backend, tcp): (bool, (u8, u32, u32))) {
    let from_client = write(&case.to_vip(Protocol::Tcp, tcp, b""));
    let frame = if backend { from_backend(case, tcp) } else { from_client };
    case.lab.sent(&frame);
}

#[test]
fn client_port_is_reusable_for_another_vip_after_dnat_session_closes() {
    for ipv6 in [false, true] {
        let (mut case, second) = dnat_with_two_vips(ipv6);
        let syn =
            write(&PacketSpec { dst: second, ..case.to_vip(Protocol::Tcp, (SYN, 7_000, 0), b"") });
        for (n, segment) in CONNECTION.into_iter().enumerate() {
            if n > 0 {
                assert_eq!(
                    case.lab.process_one(&syn).0,
                    Verdict::Drop(DropReason::NoFreePort),
                    "{n}"
                );
            }
            send(&mut case, segment);
        }
        let closed = case.session(Protocol::Tcp).unwrap();
        assert_eq!(read(&case.lab.sent(&syn)).dst, case.server);
        let answer = from_backend(&case, (SYN | ACK, 50_000, 7_001));
        assert_eq!(read(&case.lab.sent(&answer)).src, second);
        assert_eq!(case.session(Protocol::Tcp), None);
        // Replication may still deliver the closed session, but it must not be installed again.
        assert!(case.lab.table.remote().install(&closed, case.lab.now_ns / MS).is_err());
        assert_eq!(read(&case.lab.sent(&answer)).src, second);
    }
}

#[test]
fn tunnels_over_ipv6_have_one_flow_label_per_flow() {
    for (tunnel, client_v6) in
        [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue].into_iter().flat_map(|t| [(t, false), (t, true)])
    {
        let options = ListenerOptions { tunnel, ..Default::default() };
        let mut case = Case::new(ForwardingMode::DsrTunnel, (client_v6, true), options);
        let mut label = |port, payload| {
            case.client.set_port(port);
            let sent = case.lab.sent(&write(&case.to_vip(Protocol::Udp, (0, 0, 0), payload)));
            decapsulate(&sent, tunnel, client_v6, CLASS);
            let outer = etherparse::Ipv6HeaderSlice::from_slice(&sent[14..]).unwrap();
            assert_eq!(outer.traffic_class(), CLASS);
            outer.flow_label().value()
        };
        let labels: Vec<u32> = (2_000..2_200).map(|port| label(port, b"odd")).collect();
        assert!((2_000..).zip(&labels).all(|(port, first)| label(port, b"even") == *first));
        assert_eq!(BTreeSet::from_iter(&labels).len(), 200);
        assert_eq!(BTreeSet::from_iter(labels.iter().map(|label| label % 8)).len(), 8);
    }
}

/// The client's SYN for the second VIP reaches one director. The backend's SYN-ACK reaches another director, which
/// still has the closed session for the first VIP.
#[test]
fn dnat_reply_uses_new_session_despite_matching_closed_session() {
    let (mut case, second) = dnat_with_two_vips(false);
    let (mut other, _) = dnat_with_two_vips(false);
    for segment in CONNECTION {
        send(&mut case, segment);
    }
    let closed = case.session(Protocol::Tcp).unwrap();
    other.lab.table.remote().install(&closed, other.lab.now_ns / MS).unwrap();
    other.vip = second;
    send(&mut other, (false, (SYN, 7_000, 0)));
    let answer = from_backend(&case, (SYN | ACK, 50_000, 7_001));
    assert_eq!(case.lab.process_one(&answer).0, Verdict::Parked);
    let id = case.lab.take_queries()[0].id;
    let record = other.session(Protocol::Tcp).unwrap();
    let released = case.lab.answer(MissAnswer::Found { id, record });
    assert_eq!((released[0].0, read(&released[0].1).src), (Verdict::Transmit, second));
}

#[test]
fn dnat_outside_shard_respects_replicated_reply_key() {
    let (mut owner, second) = dnat_with_two_vips(false);
    CONNECTION[..3].iter().for_each(|segment| send(&mut owner, *segment));
    let mut record = owner.session(Protocol::Tcp).unwrap();
    record.created_age_ms = 60_000;
    let syn =
        write(&PacketSpec { dst: second, ..owner.to_vip(Protocol::Tcp, (SYN, 7_000, 0), b"") });
    for (is_taken, expected) in
        [(true, Verdict::Drop(DropReason::NoFreePort)), (false, Verdict::Transmit)]
    {
        let mut lab = dnat_with_two_vips(false).0.lab;
        lab.table.shards().set_stored(ShardSet::NONE);
        assert_eq!(lab.process_one(&syn).0, Verdict::Parked);
        let query = lab.take_queries()[0];
        assert_eq!(query.key, record.reply);
        let released = lab.answer(if is_taken {
            MissAnswer::Found { id: query.id, record: record.clone() }
        } else {
            MissAnswer::Denied { id: query.id }
        });
        assert_eq!(released[0].0, expected);
    }
}

#[test]
fn unambiguous_dnat_outside_shard_needs_no_query() {
    let mut case = Case::new(ForwardingMode::Dnat, (false, false), ListenerOptions::default());
    case.lab.table.shards().set_stored(ShardSet::NONE);
    send(&mut case, CONNECTION[0]);
}
