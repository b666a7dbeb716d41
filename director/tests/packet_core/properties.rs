//! Tests properties that must hold for all packets, using generated input.
//!
//! A `Lab` is one director's packet core and tables, in memory and without I/O.

use etherparse::Icmpv4Type;
use etherparse::icmpv4::DestUnreachableHeader;
use holdfast_director::core::{DropReason, MissAnswer, Verdict};
use proptest::collection::vec;
use proptest::prelude::*;

use super::support::packet::*;
use super::support::*;

/// Generates any packet that can belong to a session.
fn packet() -> impl Strategy<Value = Packet> {
    let header = (any::<u8>(), any::<u16>(), 3u8.., vec(Just(1u8), 0..10), any::<bool>());
    let tcp = (any::<u8>(), any::<u32>(), any::<u32>(), vec(any::<u8>(), 0..10));
    let l4 = prop_oneof![
        tcp.prop_map(|(flags, seq, ack, options)| {
            // Use one well-formed option of an unassigned kind, because the director does not forward malformed options
            // or TOA (the TCP option that carries a client's address).
            let head = if options.is_empty() { vec![] } else { vec![200, options.len() as u8 + 2] };
            let mut options = [head, options].concat();
            options.resize(options.len().div_ceil(4) * 4, 1);
            L4::Tcp { flags: flags & 0x1f, seq, ack, options }
        }),
        any::<bool>().prop_map(|checksum| L4::Udp { checksum }),
    ];
    let client = (any::<u8>(), 1u16..);
    (header, l4, client, vec(any::<u8>(), 0..1200)).prop_map(|(header, l4, client, payload)| {
        let (tos, id, ttl, mut ip_options, dont_fragment) = header;
        ip_options.resize(ip_options.len().div_ceil(4) * 4, 1);
        let port = if matches!(l4, L4::Udp { .. }) { DNS } else { WEB };
        Packet {
            src_mac: MAC_ROUTER,
            dst_mac: MAC_ME,
            src: at(std::net::Ipv4Addr::new(198, 51, 100, client.0), client.1),
            dst: at(VIP, port),
            ttl,
            tos,
            id,
            dont_fragment,
            ip_options,
            window: id,
            l4,
            payload,
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// A client's packet that the backend echoes unchanged returns as it was sent, with source and destination
    /// swapped. The packet is also valid between the director and the backend.
    #[test]
    fn round_trip_preserves_the_packet(packet in packet()) {
        let mut lab = Lab::new();
        // Choose the SYN's sequence number so that the segment belongs to the connection. For a reset, choose an
        // unrelated number, because a valid reset would end the connection.
        let next = match packet.l4 {
            L4::Tcp { flags, seq, .. } if flags & RST == 0 => seq,
            _ => 2,
        };
        let opener = match packet.l4 {
            L4::Tcp { .. } => Packet::tcp(packet.src, packet.dst, SYN, next.wrapping_sub(1), 0),
            L4::Udp { .. } => Packet::udp(packet.src, packet.dst),
        };
        let (local, backend) = verified_endpoints(&lab.sent(&opener.bytes()));
        if let L4::Tcp { .. } = packet.l4 {
            // Establish the connection first. If a segment does not match a half-open connection, the director holds
            // the segment and queries the other directors.
            lab.sent(&Packet::tcp(backend, local, SYN | ACK, 1, next).bytes());
            lab.sent(&Packet::tcp(packet.src, packet.dst, ACK, next, 2).bytes());
        }
        let at_backend = lab.sent(&packet.bytes());
        prop_assert_eq!(&at_backend, &packet.forwarded(local, backend).bytes());
        // The backend echoes the packet, with the endpoints swapped and everything else unchanged.
        let echoed = Packet { src: backend, dst: local, ttl: packet.ttl - 1, ..packet.clone() };
        // The backend's next sequence number is 2. A reset that is far from it belongs to another connection.
        let is_far = |seq: u32| seq.wrapping_sub(2).cast_signed().unsigned_abs() > 1 << 24;
        if matches!(packet.l4, L4::Tcp { flags, seq, .. } if flags & RST != 0 && is_far(seq)) {
            prop_assert_eq!(lab.process_one(&echoed.bytes()).0, Verdict::Drop(DropReason::OtherBackend));
            return Ok(());
        }
        // A SYN-ACK passes only if it acknowledges the session's SYN.
        if let L4::Tcp { flags, ack, .. } = packet.l4 && flags & (SYN | ACK) == SYN | ACK && ack != next {
            prop_assume!(ack.wrapping_sub(next) > 9_000);
            prop_assert_eq!(lab.process_one(&echoed.bytes()).0, Verdict::Drop(DropReason::OtherBackend));
            return Ok(());
        }
        let back = lab.sent(&echoed.bytes());
        prop_assert_eq!(back, echoed.forwarded(packet.dst, packet.src).bytes());
    }

    /// The director converts an ICMP error that quotes a translated packet into an error that quotes the original
    /// packet. It does so for packets to the backend and for packets to the client.
    #[test]
    fn errors_about_any_packet_are_translated(packet in packet(), quoted in 28usize..700, mtu: u16) {
        let mut lab = Lab::new();
        let opener = match packet.l4 {
            L4::Tcp { .. } => Packet::tcp(packet.src, packet.dst, SYN, 1, 0),
            L4::Udp { .. } => Packet::udp(packet.src, packet.dst),
        };
        let (local, backend) = verified_endpoints(&lab.sent(&opener.bytes()));
        let header = 20 + packet.ip_options.len();
        let quoted = match quoted.max(header + 8) {
            // Do not cut the quote inside the TCP checksum. Half a checksum cannot be updated and is left unchanged.
            half if half == header + 17 => half + 1,
            other => other,
        };
        let cut = |packet: &Packet| {
            let mut bytes = packet.ip_bytes();
            bytes.truncate(quoted);
            bytes
        };
        let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: mtu };
        let error = Icmpv4Type::DestinationUnreachable(needed);
        let router = std::net::Ipv4Addr::new(172, 16, 0, 1);
        let middle = Packet { src: local, dst: backend, ..packet.clone() };
        let out = lab.sent(&icmp(router, *local.ip(), error.clone(), &cut(&middle)));
        let ends = (*packet.dst.ip(), *packet.src.ip());
        let expected = icmp_frame(MAC_ME, MAC_ROUTER, ends, 59, error.clone(), &cut(&packet), |_| ());
        prop_assert_eq!(out, expected);

        let reply = Packet { src: packet.dst, dst: packet.src, ..packet.clone() };
        let out = lab.sent(&icmp(router, *packet.dst.ip(), error.clone(), &cut(&reply)));
        let backend_reply = Packet { src: backend, dst: local, ..packet.clone() };
        let ends = (*local.ip(), *backend.ip());
        let expected = icmp_frame(MAC_ME, MAC_BACKENDS, ends, 59, error, &cut(&backend_reply), |_| ());
        prop_assert_eq!(out, expected);
    }

    /// The input is any sequence of packets, delays, and answers from other directors to queries about unknown
    /// sessions. Nothing may panic, every packet must be counted exactly once (the lab checks the counters after each
    /// step), and a valid checksum must stay valid.
    ///
    /// Invariant: The packet path does not panic on any input. Also checked by the fuzz targets.
    #[test]
    fn arbitrary_input_is_counted_exactly_once(steps in vec(step(), 1..60)) {
        let mut lab = Lab::new();
        for step in steps {
            match step {
                Step::Bytes(batch) => {
                    for (before, (verdict, after)) in batch.iter().zip(lab.batch(&batch)) {
                        if verdict == Verdict::Transmit {
                            assert_checksum_validity_kept(before, &after)?;
                        }
                    }
                }
                Step::Advance(ms) => {
                    lab.advance_ms(ms);
                    for (verdict, _) in lab.poll() {
                        prop_assert!(verdict != Verdict::Parked);
                    }
                }
                Step::Answer(known) => {
                    for query in lab.take_queries() {
                        let id = query.id;
                        lab.answer(if known {
MissAnswer::Denied { id }
} else {
MissAnswer::Unknown { id }
});
                    }
                }
            }
        }
        lab.advance_ms(21);
        lab.time_out();
        lab.poll();
        prop_assert_eq!(lab.core.parked(), 0);
    }
}

/// A reference implementation of the Internet checksum (RFC 1071). Returns 0 if the bytes include a valid checksum.
pub(super) fn checksum(parts: &[&[u8]]) -> u16 {
    let bytes = parts.concat();
    let words =
        bytes.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0)));
    let mut sum: u64 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Asserts that the IPv4 header checksum is valid. Returns the source, the destination, and whether the transport
/// checksum is valid.
fn check_checksums(frame: &[u8]) -> ([u8; 4], [u8; 4], bool) {
    let ip = &frame[14..];
    let header = usize::from(ip[0] & 15) * 4;
    let total = usize::from(u16::from_be_bytes([ip[2], ip[3]]));
    assert_eq!(checksum(&[&ip[..header]]), 0, "IP checksum");
    let (src, dst): ([u8; 4], [u8; 4]) =
        (ip[12..16].try_into().unwrap(), ip[16..20].try_into().unwrap());
    let body = &ip[header..total];
    let length = (body.len() as u16).to_be_bytes();
    let pseudo = [&src[..], &dst, &[0, ip[9]], &length].concat();
    let valid = match ip[9] {
        1 => checksum(&[body]) == 0,
        17 if body[6..8] == [0, 0] => true, // The datagram has no UDP checksum.
        _ => checksum(&[&pseudo, body]) == 0,
    };
    (src, dst, valid)
}

/// Checks that forwarding neither damages nor repairs a checksum. The exception is a reply that the director generates
/// itself: its checksum may be valid even if the received packet's checksum was not.
fn assert_checksum_validity_kept(before: &[u8], after: &[u8]) -> Result<(), TestCaseError> {
    let (from, _, was_valid) = check_checksums(before);
    let (_, to, is_valid) = check_checksums(after);
    let answered = to == from;
    prop_assert!(is_valid || !was_valid, "the director damaged a valid checksum");
    prop_assert!(answered || is_valid == was_valid, "the director repaired an invalid checksum");
    Ok(())
}

#[derive(Clone, Debug)]
enum Step {
    Bytes(Vec<Vec<u8>>),
    Advance(u64),
    Answer(bool),
}

/// Generates valid packets, packets that are modified or truncated, and random bytes.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let damaged = (packet(), vec((any::<u16>(), any::<u8>()), 0..4), any::<u16>(), any::<bool>());
    prop_oneof![
        1 => vec(any::<u8>(), 0..120),
        2 => (vec(any::<u8>(), 0..100), any::<[u8; 2]>()).prop_map(|(body, icmp)| {
            icmp_frame(
                MAC_ROUTER,
                MAC_ME,
                (CLIENT, VIP),
                9,
                Icmpv4Type::Unknown { type_u8: icmp[0] % 13, code_u8: icmp[1] % 6, bytes5to8: [0; 4] },
                &body,
                |_| (),
            )
        }),
        5 => damaged.prop_map(|(packet, changes, cut, whole)| {
            let mut bytes = packet.bytes();
            for (offset, value) in changes {
                let offset = usize::from(offset) % bytes.len().min(60);
                bytes[offset] = value;
            }
            if !whole {
                bytes.truncate(usize::from(cut) % (bytes.len() + 1));
            }
            bytes
        }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => vec(bytes(), 1..10).prop_map(Step::Bytes),
        1 => (0u64..15).prop_map(Step::Advance),
        1 => any::<bool>().prop_map(Step::Answer),
    ]
}
