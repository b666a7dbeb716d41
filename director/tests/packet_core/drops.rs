//! Tests which packets are dropped, and with which reason.
//!
//! A local IP (LIP) is a source address that directors use towards backends. Each flow hashes to one of 64 buckets. For
//! a given LIP and backend, the flows of a bucket can use only a subset of the source ports, called a port class.

use holdfast_director::core::{CoreConfig, Count, DropReason, Verdict};

use holdfast_schema::session::{SessionFlags, SessionSink};

use super::full_nat::{open, open_answered};
use super::support::packet::*;
use super::support::*;

fn syn(port: u16) -> Packet {
    Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 1, 0)
}

/// A frame with one byte of its IP header changed and the header checksum recomputed.
fn with_ip_byte(packet: &Packet, offset: usize, value: u8) -> Vec<u8> {
    with_ip_bytes(packet, &[(offset, value)])
}

fn with_ip_bytes(packet: &Packet, changes: &[(usize, u8)]) -> Vec<u8> {
    let mut bytes = packet.bytes();
    for (offset, value) in changes {
        bytes[14 + offset] = *value;
    }
    bytes[24..26].copy_from_slice(&[0, 0]);
    let mut sum: u32 =
        bytes[14..34].chunks(2).map(|w| u32::from(u16::from_be_bytes([w[0], w[1]]))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    bytes[24..26].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    bytes
}

/// Invariant: A dropped packet is counted under exactly one reason. Also checked by
/// `arbitrary_input_is_counted_exactly_once`.
#[test]
fn each_malformation_has_its_drop_reason() {
    let tcp = syn(1000);
    let udp = Packet::udp(at(CLIENT, 1000), at(VIP, DNS)).payload(b"abc");
    let changed = |packet: &Packet, at: usize, value: u8| {
        let mut bytes = packet.bytes();
        bytes[at] = value;
        bytes
    };
    let ether_type = |high, low| {
        let mut bytes = syn(1000).bytes();
        (bytes[12], bytes[13]) = (high, low);
        bytes
    };
    let whole = tcp.bytes();
    let cases: Vec<(&str, Vec<u8>, DropReason)> = vec![
        ("empty", vec![], DropReason::EthernetMalformed),
        ("13 bytes", whole[..13].to_vec(), DropReason::EthernetMalformed),
        ("802.1Q", ether_type(0x81, 0), DropReason::Vlan),
        ("802.1ad", ether_type(0x88, 0xa8), DropReason::Vlan),
        ("IPv6", ether_type(0x86, 0xdd), DropReason::Ipv6),
        ("ARP", ether_type(0x08, 0x06), DropReason::EtherType),
        ("no IP header", whole[..30].to_vec(), DropReason::Ipv4Malformed),
        ("cut off", whole[..whole.len() - 1].to_vec(), DropReason::Ipv4Malformed),
        ("version", with_ip_byte(&tcp, 0, 0x55), DropReason::Ipv4Malformed),
        ("header length", with_ip_byte(&tcp, 0, 0x44), DropReason::Ipv4Malformed),
        ("total length", with_ip_byte(&tcp, 3, 19), DropReason::Ipv4Malformed),
        ("checksum", changed(&tcp, 24, whole[24] ^ 1), DropReason::Ipv4Checksum),
        ("fragment over a header", with_ip_byte(&tcp, 7, 2), DropReason::FragmentTiny),
        ("ICMP fragment", with_ip_bytes(&udp, &[(9, 1), (7, 9)]), DropReason::Fragment),
        ("GRE", with_ip_byte(&tcp, 9, 47), DropReason::IpProtocol),
        ("IGMP", with_ip_byte(&tcp, 9, 2), DropReason::IpProtocol),
        ("TCP too short", with_ip_byte(&tcp, 3, 39), DropReason::TcpMalformed),
        ("data offset small", changed(&tcp, 46, 0x40), DropReason::TcpMalformed),
        ("data offset large", changed(&tcp, 46, 0x60), DropReason::TcpMalformed),
        ("UDP too short", with_ip_byte(&udp, 3, 27), DropReason::UdpMalformed),
        ("UDP length large", changed(&udp, 39, 12), DropReason::UdpMalformed),
        ("UDP length small", changed(&udp, 39, 7), DropReason::UdpMalformed),
        ("ICMP too short", with_ip_bytes(&udp, &[(9, 1), (3, 27)]), DropReason::IcmpMalformed),
    ];
    let mut lab = Lab::new();
    for (name, bytes, reason) in cases {
        let before = lab.counters().dropped(reason);
        assert_eq!(lab.process_one(&bytes).0, Verdict::Drop(reason), "{name}");
        assert_eq!(lab.counters().dropped(reason), before + 1, "{name}");
    }
    assert_eq!(lab.counters().dropped_packets(), lab.counters().count(Count::ReceivedPackets));
    assert_eq!(lab.table.stats().sessions, 0);
}

#[test]
fn each_failure_to_open_a_session_has_its_drop_reason() {
    let from = |a, b, c, d| at(std::net::Ipv4Addr::new(a, b, c, d), 999);
    let flags = |flags| Packet::tcp(at(CLIENT, 7), at(VIP, WEB), flags, 1, 0);
    for (name, packet, reason) in [
        ("no listener", Packet::tcp(at(CLIENT, 7), at(VIP, 99), SYN, 1, 0), DropReason::NoListener),
        ("other protocol", Packet::udp(at(CLIENT, 7), at(VIP, WEB)), DropReason::NoListener),
        (
            "ACK, no listener",
            Packet::tcp(at(CLIENT, 7), at(VIP, 9), ACK, 1, 1),
            DropReason::NoListener,
        ),
        (
            "no backend",
            Packet::tcp(at(CLIENT, 7), at(UNHEALTHY_VIP, WEB), SYN, 1, 0),
            DropReason::NoBackend,
        ),
        (
            "SYN to LIP",
            Packet::tcp(at(CLIENT, 7), at(OWN_LIPS[0], 2000), SYN, 1, 0),
            DropReason::SynToLip,
        ),
        ("from a VIP", Packet::tcp(at(VIP, 7), at(VIP, WEB), SYN, 1, 0), DropReason::BadSource),
        (
            "from a LIP",
            Packet::tcp(at(FOREIGN_LIP, 7), at(VIP, WEB), SYN, 1, 0),
            DropReason::BadSource,
        ),
        (
            "from zero",
            Packet::tcp(from(0, 0, 0, 0), at(VIP, WEB), SYN, 1, 0),
            DropReason::BadSource,
        ),
        ("from loopback", Packet::udp(from(127, 0, 0, 1), at(VIP, DNS)), DropReason::BadSource),
        ("from multicast", Packet::udp(from(224, 0, 0, 1), at(VIP, DNS)), DropReason::BadSource),
        (
            "from broadcast",
            Packet::udp(from(255, 255, 255, 255), at(VIP, DNS)),
            DropReason::BadSource,
        ),
        ("SYN+FIN", flags(SYN | FIN), DropReason::TcpFlags),
        ("SYN+RST", flags(SYN | RST), DropReason::TcpFlags),
        (
            "unresolved next hop",
            Packet::tcp(at(CLIENT, 7), at(VIP, UNROUTABLE_WEB), SYN, 1, 0),
            DropReason::NoRoute,
        ),
    ] {
        let mut lab = Lab::new();
        assert_eq!(lab.process_one(&packet.bytes()).0, Verdict::Drop(reason), "{name}");
        assert_eq!(lab.counters().dropped(reason), 1, "{name}");
        assert!(lab.take_queries().is_empty(), "{name}");
    }
}

#[test]
fn director_without_local_ips_opens_no_session() {
    let mut cluster = cluster();
    for lip in cluster.lips.values_mut() {
        lip.owner = Some(OTHER);
    }
    let mut lab = Lab::new();
    lab.tables = tables_of(&cluster);
    assert_eq!(lab.process_one(&syn(1).bytes()).0, Verdict::Drop(DropReason::NoLip));
}

#[test]
fn full_table_refuses_new_sessions_and_keeps_existing_ones() {
    let mut lab = Lab::with_config(20, CoreConfig::for_workers(20, 1));
    let first = syn(1);
    let (local, backend) = open(&mut lab, &first);
    for port in 2..11 {
        open(&mut lab, &syn(port)); // At most half of the table's sessions may be half-open.
    }
    let answer = Packet::tcp(backend, local, SYN | ACK, 5, 2);
    lab.sent(&answer.bytes());
    lab.sent(&Packet::tcp(at(CLIENT, 1), at(VIP, WEB), ACK, 2, 6).bytes());
    let mut refused = 0;
    for port in 1..20 {
        // Fill the table with UDP flows. Each gets a reply and a second datagram, so that it cannot be evicted.
        let (client, vip) = (at(CLIENT, port), at(VIP, DNS));
        match lab.process_one(&Packet::udp(client, vip).bytes()) {
            (Verdict::Transmit, out) => {
                let (local, backend) = verified_endpoints(&out);
                lab.sent(&Packet::udp(backend, local).bytes());
                lab.sent(&Packet::udp(client, vip).bytes());
            }
            (verdict, _) => {
                assert_eq!(verdict, Verdict::Drop(DropReason::SessionTableFull));
                refused += 1;
            }
        }
    }
    assert_eq!(refused, 9, "the table holds only ten TCP sessions and ten UDP sessions");
    let up = Packet::tcp(at(CLIENT, 1), at(VIP, WEB), ACK, 2, 6).payload(b"still there");
    assert_eq!(lab.sent(&up.bytes()), up.forwarded(local, backend).bytes());
}

#[test]
fn port_exhaustion_tries_next_lip_then_next_backend() {
    // Use only clients whose flows hash to the same bucket, so that the bucket's port class is exhausted quickly.
    let target = KEY.bucket(holdfast_schema::flow::Protocol::Udp, &CLIENT.into(), 1);
    let clients = (1..=255u8)
        .flat_map(|host| (1..=u16::MAX).map(move |port| (host, port)))
        .map(|(host, port)| at(std::net::Ipv4Addr::new(198, 51, 100, host), port))
        .filter(|c| {
            KEY.bucket(holdfast_schema::flow::Protocol::Udp, &(*c.ip()).into(), c.port()) == target
        });
    let mut lab = Lab::with_config(50_000, CoreConfig::for_workers(50_000, 1));
    lab.skip_counter_slot_checks();
    let (mut opened, mut refused) = (0, 0);
    for client in clients {
        match lab.process_one(&Packet::udp(client, at(VIP, DNS)).bytes()) {
            (Verdict::Transmit, out) => {
                let (local, backend) = verified_endpoints(&out);
                lab.sent(&Packet::udp(backend, local).bytes()); // The reply establishes the flow.
                lab.sent(&Packet::udp(client, at(VIP, DNS)).bytes()); // It can no longer be evicted.
                opened += 1;
            }
            (verdict, _) => {
                assert_eq!(verdict, Verdict::Drop(DropReason::NoFreePort));
                refused += 1;
                if refused == 50 {
                    break;
                }
            }
        }
    }
    // The maximum is 2 LIPs x 3 backends x 1008 ports per class. A few ports may stay unused, because some port classes
    // share a usage counter.
    assert!((6_000..=6_048).contains(&opened), "{opened}");
    assert_eq!(refused, 50);
    lab.check_counter_slots = true;
    lab.check_counters();
    assert!(lab.counters().count(Count::OpenedNextLip) > 0);
    assert!(lab.counters().count(Count::OpenedNextBackend) > 0);
}

/// Long-lived sessions occupy a run of adjacent ports, and the search for a free port eventually starts in that run.
#[test]
fn free_port_is_found_after_long_run_of_used_ports() {
    const RUN: u16 = 800;
    let (client, vip) = (at(CLIENT, 1), at(VIP, DNS));
    let mut source = Lab::new();
    open(&mut source, &Packet::udp(client, vip));
    let record = source.table.session_of(client, vip);
    let mut lab = Lab::new();
    let mut taken = 0u16;
    for backend in BACKENDS {
        for lip in OWN_LIPS {
            for step in 0..RUN {
                let mut record = record.clone();
                record.key.src = std::net::Ipv4Addr::new(198, 51, 101, 1).into();
                record.key.src_port = taken;
                (record.reply.src, record.reply.dst) = (backend.into(), lip.into());
                record.reply.dst_port = 1_024 + step * 64 + record.reply.dst_port % 64;
                record.flags = record.flags.with(SessionFlags::ESTABLISHED);
                lab.table.created(&record);
                taken += 1;
            }
        }
    }
    assert_eq!(lab.table.stats().sessions, u32::from(taken));
    let (local, _) = open(&mut lab, &Packet::udp(client, vip));
    assert!(local.port() >= 1_024 + RUN * 64);
}

/// A packet that cannot be forwarded must not allocate a session.
#[test]
fn no_session_is_opened_for_a_packet_that_cannot_be_sent() {
    let mut lab = Lab::new();
    let lost = Packet::tcp(at(CLIENT, 7), at(VIP, UNROUTABLE_WEB), SYN, 1, 0);
    assert_eq!(lab.process_one(&lost.bytes()).0, Verdict::Drop(DropReason::NoRoute));
    let expired = Packet { ttl: 1, ..syn(8) };
    lab.sent(&expired.bytes());
    assert_eq!(lab.counters().count(Count::AnsweredTtl), 1);
    assert_eq!(lab.table.stats().sessions, 0);
    // Clients of a backend without a next hop are scheduled to another backend.
    let mut cluster = cluster();
    let web = cluster.groups.get_mut("web").unwrap();
    let first = web.backends.values_mut().next().unwrap();
    first.spec.address = (UNRESOLVED, BACKEND_PORT).into();
    lab.tables = tables_of(&cluster);
    for port in 100..200 {
        open(&mut lab, &syn(port));
    }
    assert!(lab.counters().count(Count::OpenedNextBackend) > 10);
}

#[test]
fn oversized_packet_without_df_is_fragmented_unless_it_has_ip_options() {
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 50), at(VIP, SMALL_MTU_WEB));
    open_answered(&mut lab, &Packet::tcp(client, vip, SYN, 1, 0), 1);
    let big =
        Packet { dont_fragment: false, ..Packet::tcp(client, vip, ACK, 2, 2).payload(&[7; 1400]) };
    let (verdict, first) = lab.process_one(&big.bytes());
    let (rest, whole) = (lab.poll(), big.bytes().len());
    assert_eq!((verdict, rest.len(), rest[0].0), (Verdict::Transmit, 1, Verdict::Transmit));
    assert_eq!(first.len() + rest[0].1.len(), whole + 34, "each fragment has its own headers");
    let mut bytes = big.bytes();
    // Insert four bytes of no-operation IP options.
    bytes[14] = 0x46;
    bytes.splice(34..34, [1; 4]);
    let total = u16::from_be_bytes([bytes[16], bytes[17]]) + 4;
    bytes[16..18].copy_from_slice(&total.to_be_bytes());
    bytes[24..26].fill(0);
    let sum: u32 = bytes[14..38].chunks(2).map(|w| u32::from(w[0]) << 8 | u32::from(w[1])).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    bytes[24..26].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    assert_eq!(lab.process_one(&bytes).0, Verdict::Drop(DropReason::TooBig));
}
