//! Sends arbitrary input to a director in every forwarding mode and for both address families. The director must not
//! panic, etherparse must be able to parse every frame that the director sends, and a valid checksum must stay valid.

use std::net::{IpAddr, SocketAddr};

use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use holdfast_director::core::{MissAnswer, Verdict};
use holdfast_schema::config::{ClientAddress, ListenerOptions, Tunnel};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::dual_stack::*;
use super::properties::checksum;
use super::support::packet::{ACK, FIN, RST, SYN};
use super::support::*;

/// A listener's mode, its client-side and backend-side address families, and its options.
fn listeners() -> impl Strategy<Value = (ForwardingMode, (bool, bool), ListenerOptions)> {
    let modes = vec![
        ForwardingMode::FullNat,
        ForwardingMode::FullNat,
        ForwardingMode::Dnat,
        ForwardingMode::DsrL2,
        ForwardingMode::DsrTunnel,
    ];
    let addresses = vec![
        ClientAddress::None,
        ClientAddress::Toa,
        ClientAddress::ProxyV1,
        ClientAddress::ProxyV2,
    ];
    let options = (select(addresses), proptest::option::of(100u16..2_000));
    let tunnels = select(&[Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue][..]);
    (select(modes), any::<(bool, bool)>(), options, tunnels).prop_map(
        |(mode, (outside, inside), (client_address, mss), tunnel)| {
            let both = matches!(mode, ForwardingMode::FullNat | ForwardingMode::DsrTunnel);
            // Only full NAT hides the client's address, so only that mode passes the address to the backend.
            let client_address = match mode {
                ForwardingMode::FullNat => client_address,
                _ => ClientAddress::None,
            };
            let options = ListenerOptions { client_address, mss, tunnel, ..Default::default() };
            (mode, (outside, if both { inside } else { outside }), options)
        },
    )
}

/// One input to the director.
#[derive(Clone, Debug)]
enum Input {
    /// A packet of the flow, from the client or the backend.
    Packet { by_backend: bool, protocol: Protocol, tcp: (u8, u32, u32), options: Vec<u8>, len: u16 },
    /// An ICMP error from a router about an earlier packet.
    Error { about: Index, kind: u8, code: u8, word: u32, quoted: u16 },
    /// Arbitrary bytes.
    Noise(Vec<u8>),
    /// The director has asked other directors about unknown sessions. All pending queries get the answer that the
    /// session does not exist.
    Denied,
}

/// How a frame is damaged, and whether its checksums are recomputed afterwards.
#[derive(Clone, Debug)]
struct Damage {
    bytes: Vec<(Index, u8)>,
    cut: Option<Index>,
    padding: u8,
    extensions: Vec<(u8, u8)>,
    fix_checksums: bool,
}

fn inputs() -> impl Strategy<Value = Input> {
    let flags = vec![SYN, SYN | ACK, ACK, ACK, ACK, FIN | ACK, RST, RST | ACK, 0xff];
    // Most sequence numbers come from a narrow range, so that the packets appear to belong to one connection.
    let number = || prop_oneof![6 => 100u32..140, 1 => any::<u32>()];
    let known = vec![
        vec![2, 4, 5, 180],
        vec![5, 10, 0, 0, 0, 120, 0, 0, 0, 130],
        vec![254, 8, 1, 2, 3, 4, 5, 6],
        vec![34, 2],
        vec![8, 10, 1, 2, 3, 4, 5, 6, 7, 8],
        vec![1],
        vec![0],
    ];
    let options = prop_oneof![
        3 => vec(select(known), 0..6).prop_map(|all| all.concat()),
        1 => vec(any::<u8>(), 0..40),
    ];
    let packet = (
        any::<bool>(),
        prop_oneof![3 => Just(Protocol::Tcp), 1 => Just(Protocol::Udp)],
        (select(flags), number(), number()),
        options,
        prop_oneof![4 => 0u16..100, 1 => 1_300u16..1_600],
    );
    prop_oneof![
        10 => packet.prop_map(|(by_backend, protocol, tcp, mut options, len)| {
            options.truncate(40);
            options.resize(options.len().next_multiple_of(4), 1);
            Input::Packet { by_backend, protocol, tcp, options, len }
        }),
        4 => (any::<Index>(), 0u8..14, 0u8..6, any::<u32>(), 0u16..700).prop_map(
            |(about, kind, code, word, quoted)| Input::Error { about, kind, code, word, quoted }
        ),
        1 => vec(any::<u8>(), 0..200).prop_map(Input::Noise),
        1 => Just(Input::Denied),
    ]
}

fn damage() -> impl Strategy<Value = Damage> {
    let intact = Just((Vec::new(), None, 0));
    let damaged = (
        vec((any::<Index>(), any::<u8>()), 0..4),
        proptest::option::weighted(0.2, any::<Index>()),
        0u8..30,
    );
    let extensions = prop_oneof![
        4 => Just(Vec::new()),
        1 => vec((select(&[0u8, 43, 44, 60][..]), 0u8..3), 1..4),
    ];
    (prop_oneof![1 => intact, 1 => damaged], extensions, any::<bool>()).prop_map(
        |((bytes, cut, padding), extensions, fix_checksums)| Damage {
            bytes,
            cut,
            padding,
            extensions,
            fix_checksums,
        },
    )
}

/// Inserts extension headers of these kinds and lengths after the IPv6 header.
fn extend(frame: &mut Vec<u8>, extensions: &[(u8, u8)]) {
    if frame.get(12..15).is_none_or(|b| b[..2] != [0x86, 0xdd]) || frame.len() < 54 {
        return;
    }
    for (kind, units) in extensions.iter().rev() {
        let next = std::mem::replace(&mut frame[20], *kind);
        let units = if *kind == 44 { 0 } else { *units };
        let mut header = vec![0; 8 + usize::from(units) * 8];
        (header[0], header[1]) = (next, units);
        if matches!(kind, 0 | 60) {
            // Fill the rest of the header with one padding option (PadN).
            (header[2], header[3]) = (1, units * 8 + 4);
        }
        frame.splice(54..54, header);
    }
    let length = (frame.len() - 54) as u16;
    frame[18..20].copy_from_slice(&length.to_be_bytes());
}

impl Damage {
    fn apply(&self, mut frame: Vec<u8>) -> Vec<u8> {
        extend(&mut frame, &self.extensions);
        if !frame.is_empty() {
            for (at, value) in &self.bytes {
                // Damage only the first bytes, where the headers are.
                let at = at.index(frame.len().min(110));
                frame[at] = *value;
            }
        }
        if let Some(cut) = &self.cut {
            frame.truncate(cut.index(frame.len() + 1));
        }
        if self.fix_checksums {
            fix_checksums(&mut frame);
        }
        frame.extend(std::iter::repeat_n(0x5a, self.padding.into()));
        frame
    }
}

/// Recomputes the checksums that etherparse can locate.
fn fix_checksums(frame: &mut [u8]) {
    if let Some(header) = ipv4_header_of(frame) {
        frame[24..26].fill(0);
        let sum = checksum(&[&frame[14..14 + header]]);
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
    }
    if let Some((at, sum)) = transport_sum(frame) {
        frame[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
}

/// The length of the IPv4 header in a frame, if the header is complete.
fn ipv4_header_of(frame: &[u8]) -> Option<usize> {
    let ip = frame.get(14..).filter(|_| frame[12..14] == [8, 0])?;
    let header = usize::from(ip.first()? & 15) * 4;
    (header >= 20 && ip.len() >= header).then_some(header)
}

/// The offset of a frame's transport checksum, and its correct value.
fn transport_sum(frame: &[u8]) -> Option<(usize, u16)> {
    let sliced = SlicedPacket::from_ethernet(frame).ok()?;
    let (ends, body) = match sliced.net.as_ref()? {
        NetSlice::Ipv4(ip) => {
            ([ip.header().source(), ip.header().destination()].concat(), ip.payload().payload)
        }
        NetSlice::Ipv6(ip) => {
            ([ip.header().source(), ip.header().destination()].concat(), ip.payload().payload)
        }
        _ => return None,
    };
    let (protocol, checksum_offset, length) = match sliced.transport.as_ref()? {
        TransportSlice::Tcp(_) => (6, 16, body.len()),
        TransportSlice::Udp(udp) => (17, 6, usize::from(udp.length()).min(body.len())),
        TransportSlice::Icmpv4(_) => (1, 2, body.len()),
        TransportSlice::Icmpv6(_) => (58, 2, body.len()),
        _ => return None,
    };
    let mut covered = body[..length].to_vec();
    covered.get_mut(checksum_offset..checksum_offset + 2)?.fill(0);
    // The IPv4 and IPv6 pseudo headers can be summed in the same way. ICMPv4 has no pseudo header.
    let [high, low] = (length as u16).to_be_bytes();
    let pseudo =
        if protocol == 1 { Vec::new() } else { [&ends[..], &[0, protocol, high, low]].concat() };
    let sum = match checksum(&[&pseudo, &covered]) {
        0 if protocol == 17 => 0xffff,
        sum => sum,
    };
    Some((body.as_ptr() as usize - frame.as_ptr() as usize + checksum_offset, sum))
}

/// Whether the transport checksum is valid, or `None` if the frame has no such checksum.
fn has_valid_checksum(frame: &[u8]) -> Option<bool> {
    let (at, sum) = transport_sum(frame)?;
    let actual = u16::from_be_bytes([frame[at], frame[at + 1]]);
    let udp =
        matches!(SlicedPacket::from_ethernet(frame).ok()?.transport, Some(TransportSlice::Udp(_)));
    // In ones' complement, 0 and 0xffff are equal. UDP is the exception, because there 0 means "no checksum".
    let same = actual == sum || !udp && [actual, sum].iter().all(|n| matches!(n, 0 | 0xffff));
    (!udp || actual != 0).then_some(same)
}

/// Validates a sent frame against the received frame that caused it.
fn validate(
    case: &Case,
    tunnel: Option<Tunnel>,
    before: &[u8],
    after: &[u8],
) -> Result<(), TestCaseError> {
    let sliced = SlicedPacket::from_ethernet(after);
    prop_assert!(sliced.is_ok(), "{:?}: {:02x?} became {:02x?}", sliced, before, after);
    let sliced = sliced.unwrap();
    let to: IpAddr = match &sliced.net {
        Some(NetSlice::Ipv4(ip)) => {
            prop_assert_eq!(checksum(&[ip.header().slice()]), 0, "IP checksum");
            prop_assert!(ip.header().ttl() > 0);
            ip.header().destination_addr().into()
        }
        Some(NetSlice::Ipv6(ip)) => {
            prop_assert!(ip.header().hop_limit() > 0);
            ip.header().destination_addr().into()
        }
        other => return Err(TestCaseError::fail(format!("{other:?}"))),
    };
    let inner;
    let after = match tunnel {
        // Over IPv6, GUE's checksum is derived from the inner checksum. A damaged packet makes both wrong.
        Some(Tunnel::Gue)
            if to == case.server.ip()
                && to.is_ipv6()
                && has_valid_checksum(before) == Some(false) =>
        {
            let ether_type = if case.vip.is_ipv6() { [0x86, 0xdd] } else { [8, 0] };
            inner = [&[0; 12], &ether_type[..], &after[14 + 40 + 8..]].concat();
            prop_assert!(SlicedPacket::from_ethernet(&inner).is_ok());
            &inner[..]
        }
        Some(tunnel) if to == case.server.ip() => {
            inner = decapsulate(after, tunnel, case.vip.is_ipv6(), after[15]).2;
            prop_assert!(SlicedPacket::from_ethernet(&inner).is_ok());
            &inner[..]
        }
        _ => after,
    };
    if has_valid_checksum(before) != Some(false) {
        let damaged = has_valid_checksum(after) == Some(false);
        prop_assert!(!damaged, "{:02x?} became {:02x?}", before, after);
    }
    Ok(())
}

/// Builds the frame for an input. `all` holds the earlier frames.
fn frame(case: &Case, input: &Input, all: &[Vec<u8>]) -> Vec<u8> {
    match input {
        Input::Packet { by_backend, protocol, tcp, options, len } => {
            let payload = vec![7; usize::from(*len)];
            let session = case.session(*protocol);
            let (src, dst): (SocketAddr, SocketAddr) = match session.filter(|_| *by_backend) {
                Some(session) => (session.reply.source(), session.reply.destination()),
                None => (case.client, case.vip),
            };
            write_with(
                &PacketSpec { src, dst, protocol: *protocol, tcp: *tcp, payload: &payload },
                options,
            )
        }
        Input::Error { about, kind, code, word, quoted } => {
            if all.is_empty() {
                return Vec::new();
            }
            let packet = about.get(all);
            let quote = packet.get(14..packet.len().min(14 + usize::from(*quoted))).unwrap_or(&[]);
            let head = [&[*kind, *code, 0, 0][..], &word.to_be_bytes()].concat();
            let mut frame = [&MAC_ME[..], &MAC_ROUTER].concat();
            // Address the error to the source of the quoted packet.
            match (packet.get(12..14), packet.len()) {
                (Some([8, 0]), 34..) => {
                    let length = 28 + quote.len() as u16;
                    frame.extend([8, 0, 0x45, 0]);
                    frame.extend(length.to_be_bytes());
                    frame.extend([0, 0, 0, 0, 50, 1, 0, 0, 172, 16, 5, 1]);
                    frame.extend(&packet[26..30]);
                }
                (Some([0x86, 0xdd]), 54..) => {
                    frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
                    frame.extend((8 + quote.len() as u16).to_be_bytes());
                    frame.extend([58, 50]);
                    frame.extend([0x20; 16]);
                    frame.extend(&packet[22..38]);
                }
                _ => return Vec::new(),
            }
            frame.extend(head);
            frame.extend(quote);
            fix_checksums(&mut frame);
            frame
        }
        Input::Noise(bytes) => bytes.clone(),
        Input::Denied => Vec::new(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn every_sent_frame_is_well_formed(
        (mode, ipv6, options) in listeners(),
        script in vec((inputs(), damage()), 1..25),
    ) {
        let mut case = Case::new(mode, ipv6, options.clone());
        let tunnel = (mode == ForwardingMode::DsrTunnel).then_some(options.tunnel);
        let mut all = Vec::<Vec<u8>>::new();
        for (input, damage) in script {
            if matches!(input, Input::Denied) {
                // The answers release packets that were held during the queries. A released packet may be any
                // earlier frame, including a damaged one.
                let damaged = all.iter().find(|frame| has_valid_checksum(frame) == Some(false));
                let before = damaged.cloned().unwrap_or_default();
                for query in case.lab.take_queries() {
                    for (verdict, sent) in case.lab.answer(MissAnswer::Denied { id: query.id }) {
                        if verdict == Verdict::Transmit {
                            validate(&case, tunnel, &before, &sent)?;
                        }
                    }
                }
                case.lab.advance_ms(200);
                continue;
            }
            let frame = damage.apply(frame(&case, &input, &all));
            let (verdict, sent) = case.lab.process_one(&frame);
            case.lab.advance_ms(1);
            if verdict == Verdict::Transmit {
                validate(&case, tunnel, &frame, &sent)?;
                all.push(sent);
            }
            all.push(frame);
        }
    }
}
