//! Tests the forwarding of IP fragments that arrive in any order. The tests build the fragments and check the output
//! with etherparse.
//!
//! Only a datagram's first fragment contains its ports. A fragment that arrives before the first one is parked (held in
//! memory), and the director queries other directors in case one of them has seen the first fragment. A `Lab` holds one
//! director's packet-processing core and tables, in memory and without I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use etherparse::{
    IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, Ipv6Header, PacketBuilder,
};
use holdfast_director::core::{CoreConfig, Count, DropReason, MissAnswer, MissKind, Verdict};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{ClientAddress, ListenerOptions, Tunnel};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionSink};

use super::dual_stack::{Case, PacketSpec, ParsedPacket, read, write};
use super::support::packet::{ACK, SYN};
use super::support::*;

/// The number of payload bytes in each fragment.
const FRAGMENT_BYTES: usize = 1_400;

/// Splits a frame into fragments.
pub(super) fn split(frame: &[u8], id: u32, part: usize) -> Vec<Vec<u8>> {
    let (ethernet, packet) = frame.split_at(14);
    let ipv6 = packet[0] >> 4 == 6;
    let payload = &packet[if ipv6 { 40 } else { 20 }..];
    let parts = payload.chunks(part).enumerate().map(|(n, bytes)| {
        let fragment_offset = IpFragOffset::try_new((n * part / 8) as u16).unwrap();
        let more_fragments = (n + 1) * part < payload.len();
        let mut out = ethernet.to_vec();
        if ipv6 {
            let mut header = Ipv6Header::from_slice(packet).unwrap().0;
            let next_header = std::mem::replace(&mut header.next_header, IpNumber(44));
            header.set_payload_length(8 + bytes.len()).unwrap();
            header.write(&mut out).unwrap();
            let fragment = Ipv6FragmentHeader {
                next_header,
                fragment_offset,
                more_fragments,
                identification: id,
            };
            fragment.write(&mut out).unwrap();
        } else {
            let mut header = Ipv4Header::from_slice(packet).unwrap().0;
            header.identification = id as u16;
            (header.dont_fragment, header.more_fragments) = (false, more_fragments);
            header.fragment_offset = fragment_offset;
            header.set_payload_len(bytes.len()).unwrap();
            header.header_checksum = header.calc_header_checksum();
            header.write(&mut out).unwrap();
        }
        out.extend_from_slice(bytes);
        out
    });
    parts.collect()
}

/// Reassembles fragments, keyed by addresses and identification.
#[derive(Default)]
struct Reassembler(BTreeMap<(IpAddr, IpAddr, u32), FragmentMap>);

/// A packet's fragments, by offset. Each entry holds the more-fragments flag, the data and the headers.
type FragmentMap = BTreeMap<usize, (bool, Vec<u8>, Vec<u8>)>;

impl Reassembler {
    /// Adds a fragment, and returns the packet if it is now complete.
    fn add(&mut self, frame: &[u8]) -> Option<ParsedPacket> {
        let (ethernet, packet) = frame.split_at(14);
        let (ends, id, offset, more, payload, mut whole) = if packet[0] >> 4 == 6 {
            let (mut header, rest) = Ipv6Header::from_slice(packet).unwrap();
            assert_eq!(usize::from(header.payload_length), rest.len());
            let (fragment, payload) = Ipv6FragmentHeader::from_slice(rest).unwrap();
            header.next_header = fragment.next_header;
            let mut whole = ethernet.to_vec();
            header.write(&mut whole).unwrap();
            let ends = (IpAddr::from(header.source), IpAddr::from(header.destination));
            let offset = fragment.fragment_offset.byte_offset();
            (ends, fragment.identification, offset, fragment.more_fragments, payload, whole)
        } else {
            let (mut header, payload) = Ipv4Header::from_slice(packet).unwrap();
            assert_eq!(
                header.header_checksum,
                header.calc_header_checksum(),
                "the IP checksum is wrong"
            );
            assert_eq!(header.payload_len().unwrap() as usize, payload.len());
            let id = header.identification.into();
            let offset = header.fragment_offset.byte_offset();
            let more = header.more_fragments;
            (header.more_fragments, header.fragment_offset) = (false, IpFragOffset::ZERO);
            let mut whole = ethernet.to_vec();
            header.write(&mut whole).unwrap();
            let ends = (IpAddr::from(header.source), IpAddr::from(header.destination));
            (ends, id, offset, more, payload, whole)
        };
        let key = (ends.0, ends.1, id);
        let parts = self.0.entry(key).or_default();
        let previous = parts.insert(offset.into(), (more, payload.to_vec(), whole.clone()));
        assert!(previous.is_none(), "two packets with one identification: {key:?}");
        let mut bytes = Vec::new();
        for (offset, (more, part, _)) in parts.iter() {
            if *offset != bytes.len() {
                return None;
            }
            bytes.extend_from_slice(part);
            if !more {
                let len = bytes.len() as u16;
                match packet[0] >> 4 {
                    6 => whole[18..20].copy_from_slice(&len.to_be_bytes()),
                    _ => {
                        whole[16..18].copy_from_slice(&(len + 20).to_be_bytes());
                        let header = Ipv4Header::from_slice(&whole[14..]).unwrap().0;
                        whole[24..26].copy_from_slice(&header.calc_header_checksum().to_be_bytes());
                    }
                }
                whole.extend_from_slice(&bytes);
                self.0.remove(&key);
                return Some(read(&whole));
            }
        }
        None
    }
}

/// Passes these frames to the director one at a time, and returns all frames that the director sends.
fn forward_all(lab: &mut Lab, frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    for frame in frames {
        out.extend(std::iter::once(lab.process_one(frame)).chain(lab.poll()));
    }
    out.into_iter().filter(|(verdict, _)| *verdict == Verdict::Transmit).map(|(_, f)| f).collect()
}

/// Passes these fragments to the director, and returns the single packet that is reassembled from its output.
#[track_caller]
fn forward_and_reassemble(lab: &mut Lab, frames: &[Vec<u8>]) -> ParsedPacket {
    let out = forward_all(lab, frames);
    let mut receiver = Reassembler::default();
    assert_eq!(out.len(), frames.len(), "{:?}", lab.counters());
    let mut whole: Vec<ParsedPacket> = out.iter().filter_map(|frame| receiver.add(frame)).collect();
    assert_eq!(whole.len(), 1);
    whole.remove(0)
}

fn drop_reason(lab: &mut Lab, frame: &[u8]) -> DropReason {
    match lab.process_one(frame).0 {
        Verdict::Drop(reason) => reason,
        other => panic!("{other:?}"),
    }
}

/// Opens a connection, and lets its backend accept it.
fn open_accepted(case: &mut Case) {
    let syn = case.to_vip(Protocol::Tcp, (SYN, 100, 0), b"");
    let syn_ack = PacketSpec {
        src: case.server,
        dst: read(&case.lab.sent(&write(&syn))).src,
        tcp: (SYN | ACK, 900, 101),
        ..syn
    };
    case.lab.sent(&write(&syn_ack));
}

const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn payload() -> Vec<u8> {
    (0..4_000u32).map(|n| (n * 7 / 3) as u8).collect()
}

#[test]
fn datagrams_reassemble_in_any_order_and_both_directions() {
    // Fragments of this size fit the minimum IPv6 MTU, so none is fragmented again.
    const FRAGMENT_BYTES: usize = 1_232;
    let payload = payload()[..3_500].to_vec();
    let modes = [ForwardingMode::FullNat, ForwardingMode::Dnat];
    let same = modes.into_iter().flat_map(|mode| [false, true].map(|ipv6| (mode, (ipv6, ipv6))));
    let across = [(false, true), (true, false)].map(|ipv6| (ForwardingMode::FullNat, ipv6));
    for (mode, ipv6) in same.chain(across) {
        let mut case = Case::new(mode, ipv6, ListenerOptions::default());
        let request = write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload));
        let mut lip = None;
        for (id, order) in (7..).zip(ORDERS) {
            let parts = split(&request, id, FRAGMENT_BYTES);
            let at_backend =
                forward_and_reassemble(&mut case.lab, &order.map(|n| parts[n].clone()));
            assert_eq!(
                (&at_backend.payload, at_backend.dst, at_backend.ttl),
                (&payload, case.server, 59)
            );
            assert_eq!(
                *lip.get_or_insert(at_backend.src),
                at_backend.src,
                "all datagrams use the same session"
            );
            let answer = PacketSpec {
                src: case.server,
                dst: at_backend.src,
                protocol: Protocol::Udp,
                tcp: (0, 0, 0),
                payload: &payload[1..],
            };
            let parts = split(&write(&answer), id, FRAGMENT_BYTES);
            let at_client = forward_and_reassemble(&mut case.lab, &order.map(|n| parts[n].clone()));
            assert_eq!(
                (&at_client.payload[..], at_client.src),
                (&payload[1..], case.vip),
                "{mode:?} {ipv6:?}"
            );
            assert_eq!(at_client.dst, case.client);
        }
        let sums = case.lab.counters();
        assert_eq!(sums.count(Count::FragmentsForwarded), 36);
        assert_eq!((sums.forwarded_packets(), sums.dropped_packets()), (36, 0));
    }
}

/// The fragments of a TCP segment arrive in reverse order within one batch.
#[test]
fn segment_fragments_in_one_batch_reassemble() {
    let payload = payload();
    let mut case = Case::new(ForwardingMode::FullNat, (false, false), ListenerOptions::default());
    open_accepted(&mut case);
    let data = write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), &payload));
    let mut parts = split(&data, 3, FRAGMENT_BYTES);
    parts.reverse();
    let processed = case.lab.batch(&parts);
    let out = processed.into_iter().chain(case.lab.poll());
    let out = out.filter(|(verdict, _)| *verdict == Verdict::Transmit);
    let mut receiver = Reassembler::default();
    let whole: Vec<ParsedPacket> = out.filter_map(|(_, frame)| receiver.add(&frame)).collect();
    assert_eq!((whole.len(), whole[0].tcp), (1, (ACK, 101, 901)));
    assert_eq!((&whole[0].payload, whole[0].dst), (&payload, case.server));
}

#[test]
fn direct_server_return_preserves_fragments() {
    let payload = payload();
    let tunnels = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue].map(Some);
    for (tunnel, ipv6) in [None].into_iter().chain(tunnels).flat_map(|t| [(t, false), (t, true)]) {
        let mode = match tunnel {
            None => ForwardingMode::DsrL2,
            Some(_) => ForwardingMode::DsrTunnel,
        };
        let options =
            ListenerOptions { tunnel: tunnel.unwrap_or(Tunnel::Ipip), ..Default::default() };
        let mut case = Case::new(mode, (ipv6, ipv6), options);
        let sent =
            split(&write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload)), 9, FRAGMENT_BYTES);
        let output =
            forward_all(&mut case.lab, &[sent[1].clone(), sent[0].clone(), sent[2].clone()]);
        assert_eq!(output.len(), 3, "{tunnel:?} {ipv6}");
        for (output, sent) in output.iter().zip([0, 1, 2].map(|n| &sent[n])) {
            let mut packet = sent[14..].to_vec();
            if ipv6 {
                packet[7] -= 1;
            } else {
                let mut header = Ipv4Header::from_slice(&packet).unwrap().0;
                header.time_to_live -= 1;
                header.header_checksum = header.calc_header_checksum();
                packet[..20].copy_from_slice(&header.to_bytes());
            }
            assert!(output.ends_with(&packet), "{tunnel:?} {ipv6}");
            assert_eq!(output.len() == sent.len(), tunnel.is_none());
        }
    }
}

/// A full-sized IPv4 packet exceeds the MTU once it is translated to IPv6 or wrapped in a tunnel. The director has to
/// fragment the packet itself, because IPv6 routers do not fragment.
#[test]
fn packet_too_large_for_next_hop_is_fragmented() {
    let payload = payload();
    let tunnel = ListenerOptions { tunnel: Tunnel::Gue, ..ListenerOptions::default() };
    for (mode, ipv6, options) in [
        (ForwardingMode::FullNat, (false, true), ListenerOptions::default()),
        (ForwardingMode::DsrTunnel, (false, false), tunnel),
    ] {
        let mut case = Case::new(mode, ipv6, options);
        let full = write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload));
        // Send a full-sized unfragmented packet first, and then full-sized fragments.
        let whole = write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..1_472]));
        let whole = split(&whole, 5, 1_480);
        assert_eq!((whole.len(), whole[0].len()), (1, 1_514));
        for (parts, expected) in [(whole, &payload[..1_472]), (split(&full, 6, 1_480), &payload)] {
            let output: Vec<Vec<u8>> = forward_all(&mut case.lab, &parts)
                .into_iter()
                .chain(case.lab.poll().into_iter().map(|(_, frame)| frame))
                .collect();
            let full = parts.iter().filter(|part| part.len() == 1_514).count();
            assert_eq!(output.len(), parts.len() + full, "{mode:?}");
            assert!(output.iter().all(|frame| frame.len() <= 1_514), "{mode:?}");
            let inside = |frame: Vec<u8>| match mode {
                ForwardingMode::DsrTunnel => [&frame[..14], &frame[14 + 20 + 8..]].concat(),
                _ => frame,
            };
            let mut receiver = Reassembler::default();
            let mut got = output.into_iter().filter_map(|frame| receiver.add(&inside(frame)));
            assert_eq!(got.next().expect("the fragments reassemble").payload, expected, "{mode:?}");
        }
        let sums = case.lab.counters();
        assert_eq!((sums.count(Count::PacketsDivided), sums.dropped_packets()), (3, 0));
        assert_eq!(sums.unaccounted(), 0);
    }
}

/// A link beyond the next hop may have a smaller MTU, and an IPv4 sender that does not set DF never adapts to that MTU.
/// The director therefore fragments such packets to the minimum IPv6 MTU of 1280 bytes.
#[test]
fn ipv4_without_df_is_fragmented_at_1280_for_ipv6() {
    let payload = payload();
    for from_backend in [false, true] {
        let ipv6 = (from_backend, !from_backend);
        let mut case = Case::new(ForwardingMode::FullNat, ipv6, ListenerOptions::default());
        let query = case.to_vip(Protocol::Udp, (0, 0, 0), b"");
        let lip = read(&case.lab.sent(&write(&query))).src;
        let ends =
            if from_backend { PacketSpec { src: case.server, dst: lip, ..query } } else { query };
        let datagram = |bytes| write(&PacketSpec { payload: &payload[..bytes], ..ends });
        let largest_whole = case.lab.sent(&split(&datagram(1_232), 1, 1_480)[0]);
        assert_eq!((largest_whole.len(), read(&largest_whole).payload.len()), (14 + 1_280, 1_232));
        assert_eq!(
            case.lab.sent(&datagram(1_400)).len(),
            14 + 1_448,
            "a DF packet is not fragmented"
        );
        for (id, (bytes, part)) in (2..).zip([(1_233, 1_480), (1_472, 1_480), (4_000, 1_400)]) {
            let out = forward_all(&mut case.lab, &split(&datagram(bytes), id, part));
            assert!(out.iter().all(|frame| frame.len() <= 14 + 1_280), "{bytes}");
            let mut receiver = Reassembler::default();
            let whole = out.iter().find_map(|frame| receiver.add(frame));
            assert_eq!(whole.expect("the fragments reassemble").payload, payload[..bytes]);
        }
    }
}

/// A segment into which the director inserts the client's address cannot be fragmented. Applying the minimum IPv6 MTU
/// would drop such a segment even though it fits the next hop's MTU.
#[test]
fn segment_with_inserted_client_address_uses_next_hop_mtu() {
    for client_address in [ClientAddress::Toa, ClientAddress::ProxyV1, ClientAddress::ProxyV2] {
        let options = ListenerOptions { client_address, ..ListenerOptions::default() };
        let mut case = Case::new(ForwardingMode::FullNat, (false, true), options);
        open_accepted(&mut case);
        let data = write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), &[7; 1_380]));
        let sent = case.lab.sent(&split(&data, 9, 1_480)[0]);
        assert!(read(&sent).payload.ends_with(&[7; 1_380]), "{client_address:?}");
    }
}

/// IPv6 requires a UDP checksum, which can be computed only from the complete datagram.
#[test]
fn missing_udp_checksum_is_computed_before_fragmenting() {
    let payload = payload();
    let mut case = Case::new(ForwardingMode::FullNat, (false, true), ListenerOptions::default());
    let whole = write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload[..1_472]));
    let mut whole = split(&whole, 5, 1_480);
    whole[0][40..42].fill(0);
    let output = forward_all(&mut case.lab, &whole);
    let mut receiver = Reassembler::default();
    let got: Vec<ParsedPacket> = output.iter().filter_map(|frame| receiver.add(frame)).collect();
    assert_eq!((output.len(), &got[0].payload[..]), (2, &payload[..1_472]));
    // If the datagram arrives in fragments, the checksum cannot be computed. The first fragment is dropped, and nothing
    // stays parked.
    let mut parts = split(&write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload)), 6, 1_480);
    parts[0][40..42].fill(0);
    assert_eq!(drop_reason(&mut case.lab, &parts[0]), DropReason::FragmentGrows);
    assert_eq!(case.lab.counters().parked(), 0);
}

#[test]
fn fragment_beyond_maximum_packet_length_is_not_refragmented() {
    let payload = payload();
    let mut case = Case::new(ForwardingMode::FullNat, (false, true), ListenerOptions::default());
    let mut parts = split(&write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload)), 6, 1_480);
    assert_eq!(forward_all(&mut case.lab, &parts[..1]).len(), 2);
    let mut header = Ipv4Header::from_slice(&parts[1][14..]).unwrap().0;
    header.fragment_offset = IpFragOffset::try_new(8_012).unwrap();
    header.header_checksum = header.calc_header_checksum();
    parts[1][14..34].copy_from_slice(&header.to_bytes());
    assert_eq!(drop_reason(&mut case.lab, &parts[1]), DropReason::TooBig);
}

#[test]
fn untranslatable_fragments_are_dropped() {
    let payload = payload();
    let mut case = Case::new(ForwardingMode::FullNat, (false, true), ListenerOptions::default());
    let mut parts =
        split(&write(&case.to_vip(Protocol::Udp, (0, 0, 0), &payload)), 9, FRAGMENT_BYTES);
    parts[0][14 + 20 + 6..][..2].fill(0);
    assert_eq!(
        drop_reason(&mut case.lab, &parts[0]),
        DropReason::FragmentGrows,
        "the UDP checksum is missing"
    );
    let options =
        ListenerOptions { client_address: ClientAddress::ProxyV2, ..ListenerOptions::default() };
    let mut case = Case::new(ForwardingMode::FullNat, (false, false), options);
    open_accepted(&mut case);
    let data = write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), &payload));
    assert_eq!(
        drop_reason(&mut case.lab, &split(&data, 9, FRAGMENT_BYTES)[0]),
        DropReason::FragmentGrows
    );
}

#[test]
fn tiny_tcp_fragments_and_icmp_fragments_are_dropped() {
    for ipv6 in [false, true] {
        let mut case = Case::new(ForwardingMode::FullNat, (ipv6, ipv6), ListenerOptions::default());
        let syn = write(&case.to_vip(Protocol::Tcp, (SYN, 100, 0), &[7; 100]));
        let tiny = split(&syn, 1, 16);
        assert_eq!(drop_reason(&mut case.lab, &tiny[0]), DropReason::FragmentTiny);
        assert_eq!(
            drop_reason(&mut case.lab, &tiny[1]),
            DropReason::FragmentTiny,
            "the second fragment overlaps the TCP header"
        );
        assert_eq!(case.session(Protocol::Tcp), None);
    }
    let ping = PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME)
        .ipv4(CLIENT.octets(), VIP.octets(), 60)
        .icmpv4_echo_request(1, 2);
    let mut bytes = Vec::new();
    ping.write(&mut bytes, &[0; 2_000]).unwrap();
    let mut lab = Lab::new();
    for part in split(&bytes, 5, FRAGMENT_BYTES) {
        assert_eq!(drop_reason(&mut lab, &part), DropReason::Fragment);
    }
}

/// An attacker can send later fragments without ever sending the first.
#[test]
fn wait_for_first_fragment_is_limited_in_time_and_space() {
    let mut lab = Lab::new();
    let datagram = |client: u8, len: usize| {
        let src = ([198, 51, 100, client], 4_000).into();
        let dst = (VIP, DNS).into();
        let protocol = Protocol::Udp;
        write(&PacketSpec { src, dst, protocol, tcp: (0, 0, 0), payload: &vec![1; len] })
    };
    let last = |client: u8, id: u32| split(&datagram(client, 2_000), id, FRAGMENT_BYTES).remove(1);
    for id in 0..64 {
        assert_eq!(lab.process_one(&last(7, id)).0, Verdict::Parked, "{id}");
    }
    assert_eq!(drop_reason(&mut lab, &last(7, 64)), DropReason::FragmentRoomFull);
    assert_eq!(lab.process_one(&split(&datagram(8, 100), 1, 200)[0]).0, Verdict::Transmit);
    lab.advance_ms(20);
    let gone = lab.time_out();
    assert_eq!(gone.len(), 64);
    assert!(gone.iter().all(|(verdict, _)| *verdict == Verdict::Drop(DropReason::FragmentAlone)));
    assert_eq!(lab.process_one(&last(7, 64)).0, Verdict::Parked);
    // Parking is also rate-limited for each source prefix.
    let config = CoreConfig {
        prefix_queries_per_second: 1,
        prefix_query_burst: 2,
        ..CoreConfig::for_workers(10_000, 1)
    };
    let mut lab = Lab::with_config(10_000, config);
    for id in [0, 1] {
        assert_eq!(lab.process_one(&last(7, id)).0, Verdict::Parked);
    }
    assert_eq!(drop_reason(&mut lab, &last(7, 2)), DropReason::FragmentBudget);
    assert_eq!(
        lab.process_one(&last(7, 1)).0,
        Verdict::Parked,
        "further fragments of a parked packet are not rate-limited"
    );
}

#[test]
fn fragments_for_foreign_addresses_are_dropped() {
    let mut lab = Lab::new();
    let src = (CLIENT, 4_000).into();
    let stray = PacketSpec {
        src,
        dst: ([192, 0, 2, 1], 9).into(),
        protocol: Protocol::Udp,
        tcp: (0, 0, 0),
        payload: &[1; 2_000],
    };
    let parts = split(&write(&stray), 1, FRAGMENT_BYTES);
    let reasons = [0, 1].map(|n| drop_reason(&mut lab, &parts[n]));
    assert_eq!(reasons, [DropReason::NotOurs; 2]);
}

/// The first fragment arrives at one director, and the remaining fragments at another.
#[test]
fn fragment_without_first_fragment_triggers_query() {
    let payload = payload();
    let mut first = Lab::new();
    let table = Arc::new(SessionTable::seeded(10_000, 5_000, OTHER, 1, 1));
    let healthy = |id| id != BackendId(6);
    let tables = ForwardingTables::build(&cluster(), OTHER, &healthy, next_hops(), None);
    let mut second = Lab::with_table(table, tables, CoreConfig::for_workers(10_000, 1));
    let (src, dst): (SocketAddr, SocketAddr) = ((CLIENT, 4_000).into(), (VIP, DNS).into());
    let sent = PacketSpec { src, dst, protocol: Protocol::Udp, tcp: (0, 0, 0), payload: &payload };
    let parts = split(&write(&sent), 77, FRAGMENT_BYTES);
    for part in &parts[1..] {
        assert_eq!(second.process_one(part).0, Verdict::Parked);
    }
    let queries = second.take_queries();
    let key = FlowKey::of_fragment(src.ip().into(), dst.ip().into(), Protocol::Udp, 77);
    assert_eq!((queries.len(), queries[0].key, queries[0].kind), (1, key, MissKind::Fragment));
    // No director has seen the first fragment yet.
    assert_eq!(first.table.find(&key).session(), None);
    let id = queries[0].id;
    let first_fragment = first.sent(&parts[0]);
    let record = first.table.find(&key).session().expect("the first fragment opened a session");
    let rest = second.answer(MissAnswer::Found { id, record });
    let mut receiver = Reassembler::default();
    assert_eq!(receiver.add(&first_fragment), None);
    let whole: Vec<ParsedPacket> =
        rest.iter().filter_map(|(_, frame)| receiver.add(frame)).collect();
    assert_eq!((whole.len(), &whole[0].payload), (1, &payload));
    // Further fragments are forwarded at once.
    assert_eq!(second.process_one(&parts[2]).0, Verdict::Transmit);
}

/// Several clients send datagrams of many sizes with the same IP identification, and their fragments are interleaved.
#[test]
fn interleaved_fragments_of_many_flows_reassemble() {
    let mut state = 0x5eed_u64;
    let mut random = move |below: usize| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    };
    for ipv6 in [false, true] {
        let mut case = Case::new(ForwardingMode::FullNat, (ipv6, ipv6), ListenerOptions::default());
        for round in 0..50 {
            let mut expected = Vec::new();
            let mut frames = Vec::new();
            for flow in 1..=5 {
                let bytes = 1_500 + random(6_000);
                let payload: Vec<u8> = (0..bytes).map(|_| random(256) as u8).collect();
                let client: IpAddr = if ipv6 {
                    [0x2001, 0xdb8, 0x51, 0, 0, 0, 0, flow].into()
                } else {
                    [198, 51, 100, flow as u8].into()
                };
                let client = SocketAddr::new(client, 10_000);
                let sent =
                    PacketSpec { src: client, ..case.to_vip(Protocol::Udp, (0, 0, 0), &payload) };
                frames.extend(split(&write(&sent), round, 8 * (70 + random(100))));
                expected.push(payload);
            }
            for at in (1..frames.len()).rev() {
                frames.swap(at, random(at + 1));
            }
            let mut receiver = Reassembler::default();
            let mut got: Vec<Vec<u8>> = forward_all(&mut case.lab, &frames)
                .iter()
                .filter_map(|frame| receiver.add(frame))
                .map(|seen| seen.payload)
                .collect();
            got.sort();
            expected.sort();
            assert!(got == expected, "{} of {} arrived", got.len(), expected.len());
            case.lab.advance_ms(1);
        }
    }
}

/// Several clients use the same IP identification. After translation their fragments share a source address, so the
/// director must give them different identifications.
#[test]
fn colliding_ip_identifications_are_made_distinct() {
    let mut lab = Lab::new();
    let payload = payload();
    let mut receiver = Reassembler::default();
    let parts: Vec<Vec<Vec<u8>>> = (1..=60)
        .map(|client| {
            let src = ([198, 51, 100, client], 4_000).into();
            let dst = (VIP, DNS).into();
            let sent =
                PacketSpec { src, dst, protocol: Protocol::Udp, tcp: (0, 0, 0), payload: &payload };
            split(&write(&sent), 7, FRAGMENT_BYTES)
        })
        .collect();
    let mixed: Vec<Vec<u8>> =
        (0..3).flat_map(|n| parts.iter().map(move |parts| parts[n].clone())).collect();
    let whole =
        forward_all(&mut lab, &mixed).iter().filter_map(|frame| receiver.add(frame)).count();
    assert_eq!(whole, 60);
}
