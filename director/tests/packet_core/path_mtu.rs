//! Tests packets that become too big because a director adds the client's address to them, either as a TCP option (TOA)
//! or as a PROXY header.

use std::net::{IpAddr, SocketAddr};

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{Icmpv4Type, Icmpv6Type, PacketBuilder, SlicedPacket, TransportSlice};
use holdfast_director::core::{CoreConfig, Count, Verdict};
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;

use super::client_address::{case, options, proxy_header};
use super::dual_stack::{Case, family_pairs, read, write};
use super::support::packet::{ACK, Packet, SYN};
use super::support::*;

const TCP: Protocol = Protocol::Tcp;
const METHODS: [ClientAddress; 3] =
    [ClientAddress::Toa, ClientAddress::ProxyV1, ClientAddress::ProxyV2];

fn opened(method: ClientAddress, ipv6: (bool, bool)) -> Case {
    let mut case = case(method, None, ipv6);
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
    case
}

/// Builds the ICMP packet-too-big message that a router would send about `frame`. With IPv4, it quotes `v4_quote_len`
/// bytes.
pub(super) fn too_big(frame: &[u8], mtu: u16, v4_quote_len: usize) -> Vec<u8> {
    let (link, mut bytes) = (PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME), Vec::new());
    let seen = read(frame);
    match (seen.dst.ip(), seen.src.ip()) {
        (IpAddr::V4(router), IpAddr::V4(to)) => link
            .ipv4(router.octets(), to.octets(), 9)
            .icmpv4(Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu: mtu }))
            .write(&mut bytes, &frame[14..14 + v4_quote_len]),
        (IpAddr::V6(router), IpAddr::V6(to)) => link
            .ipv6(router.octets(), to.octets(), 9)
            .icmpv6(Icmpv6Type::PacketTooBig { mtu: mtu.into() })
            .write(&mut bytes, &frame[14..14 + 200]),
        _ => panic!("both addresses must be of the same family"),
    }
    .unwrap();
    bytes
}

/// Verifies the checksum of a packet-too-big message, and returns its MTU and quoted sequence number.
pub(super) fn reported(frame: &[u8], (vip, client): (SocketAddr, SocketAddr)) -> (u16, u32) {
    let (mtu, quote) =
        match (SlicedPacket::from_ethernet(frame).unwrap().transport, vip.ip(), client.ip()) {
            (Some(TransportSlice::Icmpv4(icmp)), ..) => {
                assert_eq!(icmp.checksum(), icmp.icmp_type().calc_checksum(icmp.payload()));
                (icmp.bytes5to8(), &icmp.payload()[20..])
            }
            (Some(TransportSlice::Icmpv6(icmp)), IpAddr::V6(src), IpAddr::V6(dst)) => {
                assert!(icmp.is_checksum_valid(src.octets(), dst.octets()));
                (icmp.bytes5to8(), &icmp.payload()[40..])
            }
            other => panic!("{other:?}"),
        };
    (u32::from_be_bytes(mtu) as u16, u32::from_be_bytes(quote[4..8].try_into().unwrap()))
}

#[test]
fn reported_mtu_is_reduced_by_inserted_bytes() {
    for (method, ipv6) in
        METHODS.into_iter().flat_map(|m| family_pairs().map(move |ipv6| (m, ipv6)))
    {
        let mut case = opened(method, ipv6);
        let payload = [7; 1_300];
        for seq in [101, 1_401] {
            let received = write(&case.to_vip(TCP, (ACK, seq, 901), &payload));
            let forwarded = case.lab.sent(&received);
            let error = case.lab.sent(&too_big(&forwarded, 1_400, 28));
            let (mtu, quoted) = reported(&error, (case.vip, case.client));
            assert_eq!(quoted, seq, "{method:?} {ipv6:?}");
            if seq == 101 {
                assert_eq!(
                    usize::from(mtu) + forwarded.len() - received.len(),
                    1_400,
                    "{method:?} {ipv6:?}"
                );
            }
        }
    }
}

/// The director must shorten the segment itself, because the client would ignore a reported MTU below 1,280 bytes.
#[test]
fn retransmission_is_truncated_to_the_minimum_ipv6_mtu() {
    for method in METHODS {
        let mut case = opened(method, (true, true));
        let payload = [7; 1_220];
        let (_, first) = case.client((ACK, 101, 901), &payload);
        assert!(first.len() > 14 + 1_280);
        let (_, again) = case.client((ACK, 101, 901), &payload);
        assert_eq!(again.len(), 14 + 1_280, "{method:?}");
    }
}

/// Sends a full-sized segment without the "don't fragment" flag, and returns the frames that the director transmits.
fn send_fragmentable(case: &mut Case, seq: u32, bytes: usize) -> Vec<Vec<u8>> {
    let mut frame = write(&case.to_vip(TCP, (ACK, seq, 901), &vec![7; bytes]));
    frame[20] = 0;
    let sum = etherparse::Ipv4Header::from_slice(&frame[14..]).unwrap().0.calc_header_checksum();
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    let first = case.lab.sent(&frame);
    [first].into_iter().chain(case.lab.poll().into_iter().map(|(_, frame)| frame)).collect()
}

#[test]
fn fragmentable_segment_is_truncated_to_mtu_and_carries_client_address() {
    for method in METHODS {
        let mut case = opened(method, (false, false));
        let [frame] = &send_fragmentable(&mut case, 101, 1_460)[..] else {
            panic!("expected exactly one frame")
        };
        assert_eq!(frame.len(), 14 + 1_500);
        match method {
            ClientAddress::Toa => assert_eq!(options(frame)[..2], [254, 8]),
            _ => assert!(read(frame).payload.starts_with(&proxy_header(&case))),
        }
    }
}

#[test]
fn segment_after_proxy_header_is_fragmented_and_its_seq_shifted_once() {
    let mut case = opened(ClientAddress::ProxyV2, (false, false));
    case.client((ACK, 101, 901), b"");
    case.backend((ACK, 901, 129), b"", &[]);
    let frames = send_fragmentable(&mut case, 101, 1_600);
    assert_eq!((frames.len(), &frames[0][38..42]), (2, &129u32.to_be_bytes()[..]));
}

#[test]
fn too_big_errors_have_separate_rate_limit_per_client() {
    let mut lab = Lab::with_config(10_000, CoreConfig::for_workers(10_000, 1));
    lab.skip_counter_slot_checks();
    let syn = |host: u8, port: u16| {
        let client = std::net::SocketAddrV4::new([198, 51, host, 7].into(), port);
        Packet::tcp(client, std::net::SocketAddrV4::new(VIP, SMALL_MTU_WEB), SYN, 1, 0)
    };
    let oversized =
        |host| Packet { payload: vec![0; 1_400], dont_fragment: true, ..syn(host, 2) }.bytes();
    for _ in 0..3_000 {
        lab.process_one(&Packet { ttl: 1, ..syn(1, 1) }.bytes());
        lab.process_one(&oversized(1));
    }
    let answered = lab.counters().count(Count::AnsweredTooBig);
    assert!(answered < 3_000, "packet-too-big messages to one client are rate-limited");
    assert_eq!(lab.process_one(&oversized(2)).0, Verdict::Transmit);
    assert_eq!(lab.counters().count(Count::AnsweredTooBig), answered + 1);
}
