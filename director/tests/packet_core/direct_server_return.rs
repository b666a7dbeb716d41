//! Tests direct server return (DSR), in which packets reach their backend untranslated and the backend's replies bypass
//! the directors.

use std::net::IpAddr;

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::DestUnreachableCode;
use etherparse::{Icmpv4Type, Icmpv6Type, PacketBuilder, SlicedPacket, TransportSlice};
use holdfast_director::core::{DropReason, Verdict};
use holdfast_director::reach::ReachResult;
use holdfast_schema::cluster::{BackendId, DirectorId};
use holdfast_schema::config::{ListenerOptions, Tunnel};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionSink};

use super::dual_stack::*;
use super::support::packet::{ACK, FIN, RST, SYN};
use super::support::*;

#[test]
fn direct_server_return_preserves_packets() {
    let tunnels = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue];
    for (ipv6, protocol) in
        family_pairs().flat_map(|ipv6| [(ipv6, Protocol::Tcp), (ipv6, Protocol::Udp)])
    {
        for tunnel in tunnels {
            let options = ListenerOptions { tunnel, ..Default::default() };
            let mut case = Case::new(ForwardingMode::DsrTunnel, ipv6, options.clone());
            let sent = case.to_vip(protocol, (SYN, 100, 0), b"payload");
            // Ethernet padding is not encapsulated.
            let got = case.lab.sent(&[write(&sent), vec![0x5a; 5]].concat());
            let (src, dst, inner) = decapsulate(&got, tunnel, ipv6.0, CLASS);
            assert_eq!(dst, case.server.ip());
            assert_eq!(src.is_ipv6(), ipv6.1);
            assert_same_except_endpoints(&sent, &read(&inner), case.client, case.vip);
        }
        if ipv6.0 == ipv6.1 {
            let mut case = Case::new(ForwardingMode::DsrL2, ipv6, ListenerOptions::default());
            let sent = case.to_vip(protocol, (SYN, 100, 0), b"payload");
            let got = case.lab.sent(&write(&sent));
            assert_eq!((&got[..6], &got[6..12]), (&MAC_BACKENDS[..], &MAC_ME[..]));
            assert_same_except_endpoints(&sent, &read(&got), case.client, case.vip);
        }
    }
}

/// The director never sees the backend's packets, so it derives the connection's state from the client's packets.
#[test]
fn dsr_session_state_follows_client_segments() {
    let mut case = Case::new(ForwardingMode::DsrTunnel, (false, false), ListenerOptions::default());
    let tcp = Protocol::Tcp;
    let send = |case: &mut Case, tcp_: (u8, u32, u32), payload: &[u8]| {
        let frame = write(&case.to_vip(tcp, tcp_, payload));
        case.lab.sent(&frame);
        case.lab.advance_ms(10);
    };
    send(&mut case, (SYN, 100, 0), b"");
    assert!(!case.session(tcp).unwrap().flags.established());
    send(&mut case, (ACK, 101, 901), b"");
    let open = case.session(tcp).unwrap();
    assert!(open.flags.established() && !open.flags.closing());
    send(&mut case, (ACK, 101, 901), b"question");
    // An attacker can forge a FIN or a reset.
    for (flags, seq) in [(FIN | ACK, 9_000_000), (RST, 9_000_000), (RST | ACK, 77)] {
        send(&mut case, (flags, seq, 4_000_000_000), b"");
        assert!(!case.session(tcp).unwrap().flags.closing(), "{seq}");
    }
    send(&mut case, (FIN | ACK, 109, 5_000), b"");
    let closed = case.session(tcp).unwrap();
    assert!(closed.flags.closing());
    assert_eq!(closed.idle_limit_ms(), 60_000);
    send(&mut case, (ACK, 110, 900_000), b"");
    assert!(case.session(tcp).is_some(), "a client that still receives keeps its session");
    // The client reuses the port.
    send(&mut case, (SYN, 77_000, 0), b"");
    let next = case.session(tcp).unwrap();
    assert!(next.incarnation > open.incarnation && !next.flags.established());
    send(&mut case, (ACK, 77_001, 5), b"");
    assert!(case.session(tcp).unwrap().flags.established());
    // A reply that reaches the director anyway is dropped.
    let reply = PacketSpec {
        src: case.vip,
        dst: case.client,
        protocol: tcp,
        tcp: (ACK, 5, 77_001),
        payload: b"",
    };
    assert_eq!(case.lab.process_one(&write(&reply)).0, Verdict::Drop(DropReason::DirectReply));
}

/// Returns a packet's final verdict. If the director asks other directors about the session, none of them answers.
fn verdict_without_answer(case: &mut Case, tcp: (u8, u32, u32), payload: &[u8]) -> Verdict {
    let frame = write(&case.to_vip(Protocol::Tcp, tcp, payload));
    let verdict = case.lab.process_one(&frame).0;
    if verdict != Verdict::Parked {
        return verdict;
    }
    case.lab.take_queries();
    case.lab.advance_ms(100);
    case.lab.time_out().pop().expect("the packet is released").0
}

/// The previous connection from this client port ended at another director, which is unable to report that.
#[test]
fn dsr_port_reuse_gets_a_new_session() {
    let mut case = Case::new(ForwardingMode::DsrL2, (false, false), ListenerOptions::default());
    for tcp in [(SYN, 100, 0), (ACK, 101, 901)] {
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, tcp, b"")));
    }
    let first = case.session(Protocol::Tcp).unwrap();
    case.lab.advance_ms(1_000);
    assert_eq!(verdict_without_answer(&mut case, (SYN, 700_000_000, 0), b""), Verdict::Transmit);
    let isn = |case: &Case| case.session(Protocol::Tcp).unwrap().incarnation.isn;
    assert_eq!(isn(&case), 100, "a SYN alone may be forged");
    let next_segment = (ACK, 700_000_001, 3_000_000_000);
    assert_eq!(verdict_without_answer(&mut case, next_segment, b"question"), Verdict::Transmit);
    let next = case.session(Protocol::Tcp).unwrap();
    assert_eq!((next.incarnation.isn, next.backend), (700_000_000, first.backend));
    assert!(next.incarnation > first.incarnation && next.flags.established());
    case.lab.check_counters();
}

/// A new SYN overtakes the last ACK and a reset of the previous connection from the same client port.
#[test]
fn late_segments_of_previous_connection_leave_dsr_session_intact() {
    const ISN: u32 = 59_000_000;
    for old_seq in [12_418, ISN - 5_000] {
        let options = ListenerOptions::default();
        let mut case = Case::new(ForwardingMode::DsrL2, (false, false), options);
        for tcp in [(SYN, ISN, 0), (ACK, old_seq, 4_000_000_000), (RST, old_seq, 0)] {
            case.lab.sent(&write(&case.to_vip(Protocol::Tcp, tcp, b"")));
            let flags = case.session(Protocol::Tcp).unwrap().flags;
            assert!(!flags.established() && !flags.closing(), "{tcp:?}: {flags:?}");
        }
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (ACK, ISN + 1, 901), b"")));
        let flags = case.session(Protocol::Tcp).unwrap().flags;
        assert!(flags.established() && !flags.closing(), "{flags:?}");
    }
}

/// An attacker can forge a SYN and the segments that follow it.
#[test]
fn active_dsr_session_is_not_replaced_by_forged_handshake() {
    let mut case = Case::new(ForwardingMode::DsrL2, (false, false), ListenerOptions::default());
    for tcp in [(SYN, 100, 0), (ACK, 101, 901)] {
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, tcp, b"")));
    }
    let first = case.session(Protocol::Tcp).unwrap().incarnation;
    for tcp in [(SYN, 700_000_000, 0), (ACK, 700_000_001, 5), (FIN | ACK, 700_000_001, 5)] {
        verdict_without_answer(&mut case, tcp, b"");
        let session = case.session(Protocol::Tcp).unwrap();
        assert!(session.incarnation == first && !session.flags.closing(), "{tcp:?}");
    }
}

/// Two directors saw the same SYN and chose different backends, because a backend change had reached only one of them.
/// This director replaces its session with the other director's older session, and resets the backend that it chose.
#[test]
fn replaced_dnat_session_resets_its_backend() {
    let mut case = Case::new(ForwardingMode::Dnat, (false, false), ListenerOptions::default());
    case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"")));
    let mut first = case.session(Protocol::Tcp).unwrap();
    first.incarnation.creator = DirectorId(ME.0 + 1);
    first.incarnation.stamp -= 1;
    first.reply = FlowKey::new(Protocol::Tcp, "10.1.0.9:8080".parse().unwrap(), case.client);
    case.lab.table.duplicate_found(&first);
    let mut resets = Vec::new();
    let Lab { core, tables, now_ns, .. } = &mut case.lab;
    core.reset_half_open(tables, *now_ns, &mut |frame, _| resets.push(read(frame.packet())));
    let [reset] = &resets[..] else { panic!("{resets:?}") };
    assert_eq!((reset.src, reset.dst, reset.tcp), (case.client, case.server, (RST, 101, 0)));
}

#[test]
fn forged_fin_does_not_close_half_open_session() {
    let mut case = Case::new(ForwardingMode::DsrL2, (false, false), ListenerOptions::default());
    case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"")));
    case.lab.advance_ms(1_000);
    verdict_without_answer(&mut case, (FIN | ACK, 90_000_000, 4_000_000_000), b"");
    assert!(!case.session(Protocol::Tcp).unwrap().flags.ending());
    case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), b"")));
}

/// When a director has seen no packet of a connection for a while, its recorded sequence numbers may be out of date.
#[test]
fn repeated_forged_fin_does_not_close_idle_session() {
    let mut case = Case::new(ForwardingMode::DsrL2, (false, false), ListenerOptions::default());
    for tcp in [(SYN, 100, 0), (ACK, 101, 901)] {
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, tcp, b"")));
    }
    case.lab.advance_ms(1_000);
    for _ in 0..2 {
        verdict_without_answer(&mut case, (FIN | ACK, 90_000_000, 4_000_000_000), b"");
    }
    let flags = case.session(Protocol::Tcp).unwrap().flags;
    assert!(flags.established() && !flags.closing(), "{flags:?}");
    case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), b"goes on")));
}

/// The network may have lost all of the client's ACKs for a whole window of data, except the ACK in the FIN segment.
#[test]
fn fin_acknowledging_a_whole_window_closes_the_session() {
    let mut case = Case::new(ForwardingMode::DsrL2, (false, false), ListenerOptions::default());
    for tcp in [(SYN, 100, 0), (ACK, 101, 901), (FIN | ACK, 150, 901 + (6 << 20))] {
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, tcp, b"")));
    }
    assert!(case.session(Protocol::Tcp).unwrap().flags.closing());
}

#[test]
fn tunnel_overhead_reduces_the_mtu() {
    let options = ListenerOptions { tunnel: Tunnel::Gue, ..Default::default() };
    let mut case = Case::new(ForwardingMode::DsrTunnel, (true, true), options);
    let payload = vec![7; 1_500];
    let fits = case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..1_500 - 48 - 48]);
    case.lab.sent(&write(&fits));
    let large = case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..1_500 - 48 - 47]);
    let answer = case.lab.sent(&write(&large));
    let sliced = SlicedPacket::from_ethernet(&answer).unwrap();
    let Some(TransportSlice::Icmpv6(icmp)) = sliced.transport else { panic!() };
    assert_eq!(icmp.icmp_type(), Icmpv6Type::PacketTooBig { mtu: 1_452 });
}

/// A router between the director and the backend has a smaller MTU than either of them.
#[test]
fn tunnel_path_mtu_is_reported_to_clients() {
    let kinds = [(Tunnel::Ipip, 0), (Tunnel::Gre, 4), (Tunnel::Gue, 8)];
    for (ipv6, (tunnel, shim)) in family_pairs().flat_map(|ipv6| kinds.map(|kind| (ipv6, kind))) {
        let options = ListenerOptions { tunnel, ..Default::default() };
        let mut case = Case::new(ForwardingMode::DsrTunnel, ipv6, options.clone());
        let sent = case.to_vip(Protocol::Tcp, (SYN, 100, 0), &[7; 900]);
        let wrapped = case.lab.sent(&write(&sent));
        let (lip, ..) = decapsulate(&wrapped, tunnel, ipv6.0, CLASS);
        let mut error = Vec::new();
        let link = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME);
        let quote = &wrapped[14..500];
        let mtu = 1_400;
        match lip {
            IpAddr::V4(lip) => {
                let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: mtu };
                let net = link.ipv4([172, 16, 5, 1], lip.octets(), 50);
                let icmp = net.icmpv4(Icmpv4Type::DestinationUnreachable(needed));
                icmp.write(&mut error, quote).unwrap();
            }
            IpAddr::V6(lip) => {
                let net = link.ipv6([0x20; 16], lip.octets(), 50);
                let icmp = net.icmpv6(Icmpv6Type::PacketTooBig { mtu: mtu.into() });
                icmp.write(&mut error, quote).unwrap();
            }
        }
        let got = case.lab.sent(&error);
        let sliced = SlicedPacket::from_ethernet(&got).unwrap();
        let inner_mtu = mtu - if ipv6.1 { 40 } else { 20 } - shim;
        match sliced.transport.unwrap() {
            TransportSlice::Icmpv4(icmp) => {
                let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: inner_mtu };
                assert_eq!(icmp.icmp_type(), Icmpv4Type::DestinationUnreachable(needed));
                assert_eq!(icmp.checksum(), icmp.icmp_type().calc_checksum(icmp.payload()));
            }
            TransportSlice::Icmpv6(icmp) => {
                assert_eq!(icmp.icmp_type(), Icmpv6Type::PacketTooBig { mtu: inner_mtu.into() });
            }
            other => panic!("{other:?}"),
        }
        // An error about an unknown flow is forged or late.
        let mut other = Case::new(ForwardingMode::DsrTunnel, ipv6, options);
        assert_eq!(other.lab.process_one(&error).0, Verdict::Drop(DropReason::IcmpDenied));
    }
}

/// An ICMP error from a client-side router about a backend's packet must reach that backend.
#[test]
fn icmp_errors_about_direct_replies_reach_the_backend() {
    let options = ListenerOptions::default();
    let mut case = Case::new(ForwardingMode::DsrTunnel, (true, false), options);
    case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"")));
    let answer = PacketSpec {
        src: case.vip,
        dst: case.client,
        protocol: Protocol::Tcp,
        tcp: (ACK, 900, 101),
        payload: &[1; 1_400],
    };
    for icmp_type in [
        Icmpv6Type::PacketTooBig { mtu: 1_300 },
        Icmpv6Type::DestinationUnreachable(DestUnreachableCode::Port),
    ] {
        let mut quoted = write(&answer);
        quoted.truncate(600);
        let mut error = Vec::new();
        let (IpAddr::V6(router), IpAddr::V6(vip)) = (ip("2001:db8:ff::1"), case.vip.ip()) else {
            panic!()
        };
        let link = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME);
        let net = link.ipv6(router.octets(), vip.octets(), 50);
        net.icmpv6(icmp_type).write(&mut error, &quoted[14..]).unwrap();
        let got = case.lab.sent(&error);
        let (_, dst, inner) = decapsulate(&got, Tunnel::Ipip, true, 0);
        assert_eq!(dst, case.server.ip());
        let sliced = SlicedPacket::from_ethernet(&inner).unwrap();
        let Some(TransportSlice::Icmpv6(icmp)) = sliced.transport else { panic!() };
        assert_eq!(icmp.icmp_type(), icmp_type);
    }
}

/// A reach check is a test connection from the director to the VIP on one backend. It must take the same path as client
/// packets, because only that path shows whether the backend decapsulates tunnel packets and has the VIP configured.
#[test]
fn reach_check_uses_client_path_and_resets_its_connection() {
    for ipv6 in family_pairs() {
        let mut case = Case::new(ForwardingMode::DsrTunnel, ipv6, ListenerOptions::default());
        let service = (case.vip.ip().into(), case.vip.port());
        let check = case.lab.table.reach().begin(service, BackendId(20), 700).unwrap();
        let mut sent = Vec::new();
        case.lab.core.check_reach(
            &case.lab.tables,
            case.lab.now_ns,
            &check,
            &mut |frame, verdict| {
                assert_eq!(verdict, Verdict::Transmit);
                sent.push(frame.packet().to_vec());
            },
        );
        assert_eq!(sent.len(), 1);
        let parse_inner = |frame: &[u8]| {
            let (_, dst, inner) = decapsulate(frame, Tunnel::Ipip, ipv6.0, 0);
            assert_eq!(dst, case.server.ip());
            read(&inner)
        };
        let syn = parse_inner(&sent[0]);
        assert_eq!((syn.dst, syn.tcp), (case.vip, (SYN, 700, 0)));
        assert_eq!(syn.src.port(), check.local_port());

        let answer = |ack| PacketSpec {
            src: case.vip,
            dst: syn.src,
            protocol: Protocol::Tcp,
            tcp: (SYN | ACK, 40, ack),
            payload: b"",
        };
        // A SYN-ACK with the wrong acknowledgement number belongs to a connection left from an earlier check. The
        // director resets that connection, which would otherwise keep answering in place of the new connection.
        let reset = case.lab.sent(&write(&answer(9)));
        assert_eq!((parse_inner(&reset).dst, parse_inner(&reset).tcp), (case.vip, (RST, 9, 0)));
        assert_eq!(case.lab.table.reach().result(&check), None);
        let reset = case.lab.sent(&write(&answer(701)));
        assert_eq!((parse_inner(&reset).dst, parse_inner(&reset).tcp), (case.vip, (RST, 701, 0)));
        assert_eq!(case.lab.table.reach().result(&check), Some(ReachResult::Accepted));
        let refusal = PacketSpec { tcp: (RST | ACK, 0, 701), ..answer(701) };
        let verdict = case.lab.process_one(&write(&refusal)).0;
        assert_eq!(verdict, Verdict::Drop(DropReason::ReachAnswer));
        case.lab.check_counters();

        let foreign = BackendId(99);
        let check = case.lab.table.reach().begin(service, foreign, 5).unwrap();
        case.lab.core.check_reach(&case.lab.tables, case.lab.now_ns, &check, &mut |_, _| {
            panic!("there is no such backend")
        });
        assert_eq!(case.lab.table.reach().result(&check), Some(ReachResult::Unsent));
    }
}

#[test]
fn udp_check_leaves_from_lip_and_its_reply_is_kept() {
    for ipv6 in family_pairs() {
        let mut case = Case::new(ForwardingMode::DsrTunnel, ipv6, ListenerOptions::default());
        let table = case.lab.table.clone();
        let server = (case.server.ip().into(), 1812);
        assert_eq!(table.reach().begin_datagram(server, BackendId(20), 3, &[0; 1_201]), None);
        let check = table.reach().begin_datagram(server, BackendId(20), 3, b"odd").unwrap();
        let mut sent = Vec::new();
        case.lab.core.check_reach(&case.lab.tables, case.lab.now_ns, &check, &mut |frame, _| {
            sent = frame.packet().to_vec();
        });
        let request = read(&sent);
        assert_eq!((request.dst.ip(), request.dst.port()), (case.server.ip(), 1812));
        assert!(case.lab.tables.is_lip(&request.src.ip().into()) && sent.ends_with(b"odd"));
        assert_eq!(request.src.port(), 515);

        let reply = PacketSpec {
            src: request.dst,
            dst: request.src,
            protocol: Protocol::Udp,
            tcp: (0, 0, 0),
            payload: b"accepted",
        };
        assert_eq!(case.lab.process_one(&write(&reply)).0, Verdict::Drop(DropReason::ReachAnswer));
        let key = holdfast_schema::flow::FlowKey {
            src: server.0,
            dst: request.src.ip().into(),
            src_port: 1812,
            dst_port: 515,
            protocol: Protocol::Udp,
        };
        let datagrams = table.reach().datagrams();
        let other_server = holdfast_schema::flow::FlowKey { src_port: 1813, ..key };
        assert_eq!(datagrams.take_reply(&other_server), None);
        assert_eq!(datagrams.take_reply(&key).as_deref(), Some(&b"accepted"[..]));
        assert_eq!(datagrams.take_reply(&key), None);
        case.lab.check_counters();
    }
}

#[test]
fn session_continues_after_its_port_leaves_the_listener() {
    for mode in [ForwardingMode::DsrL2, ForwardingMode::DsrTunnel] {
        let mut case = Case::new(mode, (false, false), ListenerOptions::default());
        case.lab.sent(&write(&case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"")));
        let data = write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), b"data"));
        let before = case.lab.sent(&data);
        case.cluster.listeners.get_mut("modes-tcp").unwrap().spec.port += 1;
        case.lab.install(&case.cluster);
        assert_eq!(case.lab.sent(&data), before, "{mode:?}");
    }
}
