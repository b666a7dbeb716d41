//! Tests listener options that modify segments: the MSS limit, and passing the client's address to backends.
//!
//! There are two ways to pass the address. TOA is a TCP option (kind 254) that carries the address. A PROXY header
//! (version 1 or 2) is inserted in front of the client's data, so the director has to shift the sequence numbers.
//!
//! A probe is an ACK with an old sequence number, which the director sends to make the backend reply.

use holdfast_director::core::{DropReason, Verdict};
use holdfast_schema::config::{ClientAddress, ListenerOptions};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionSink};

use super::dual_stack::{Case, PacketSpec, ParsedPacket, family_pairs, read, write, write_with};
use super::support::packet::{ACK, FIN, RST, SYN};

const TCP: Protocol = Protocol::Tcp;
const MSS: [u8; 4] = [2, 4, 5, 180]; // 1460

pub(super) const PROXY_VERSIONS: [ClientAddress; 2] =
    [ClientAddress::ProxyV1, ClientAddress::ProxyV2];

pub(super) fn case(client_address: ClientAddress, mss: Option<u16>, ipv6: (bool, bool)) -> Case {
    let options = ListenerOptions { client_address, mss, ..Default::default() };
    Case::new(ForwardingMode::FullNat, ipv6, options)
}

/// The TCP options in a frame, without leading no-operation options.
pub(super) fn options(frame: &[u8]) -> Vec<u8> {
    let sliced = etherparse::SlicedPacket::from_ethernet(frame).unwrap();
    let Some(etherparse::TransportSlice::Tcp(tcp)) = sliced.transport else { panic!() };
    let mut rest = tcp.options().to_vec();
    let used = rest.iter().position(|byte| *byte != 1).unwrap_or(rest.len());
    rest.drain(..used);
    rest
}

impl Case {
    /// Sends a client segment, and returns it as the backend receives it.
    #[track_caller]
    pub(super) fn client(
        &mut self,
        tcp: (u8, u32, u32),
        payload: &[u8],
    ) -> (ParsedPacket, Vec<u8>) {
        let frame = write(&self.to_vip(TCP, tcp, payload));
        let got = self.lab.sent(&frame);
        self.lab.advance_ms(1);
        (read(&got), got)
    }

    /// Sends a backend segment, and returns it as the client receives it.
    #[track_caller]
    pub(super) fn backend(
        &mut self,
        tcp: (u8, u32, u32),
        payload: &[u8],
        options: &[u8],
    ) -> (ParsedPacket, Vec<u8>) {
        let dst = self.session(TCP).unwrap().reply.destination();
        let sent = PacketSpec { src: self.server, dst, protocol: TCP, tcp, payload };
        let got = self.lab.sent(&write_with(&sent, options));
        self.lab.advance_ms(1);
        (read(&got), got)
    }
}

#[test]
fn toa_is_added_until_data_is_acknowledged() {
    for (ipv6, len) in [((false, false), 8), ((true, false), 20), ((false, true), 8)] {
        let mut case = case(ClientAddress::Toa, None, ipv6);
        let (_, syn) = case.client((SYN, 100, 0), b"");
        assert_eq!(options(&syn), [0_u8; 0], "a SYN has no room for the TOA option");
        let (_, answer) = case.backend((SYN | ACK, 900, 101), b"", &MSS);
        let [high, low] = (1_460 - len as u16).to_be_bytes();
        assert_eq!(options(&answer), [2, 4, high, low]);
        let address = match case.client.ip() {
            std::net::IpAddr::V4(ip) => ip.octets().to_vec(),
            std::net::IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let port = case.client.port().to_be_bytes();
        let expected = [&[254, len][..], &port, &address].concat();
        for (tcp, payload) in [((ACK, 101, 901), &b""[..]), ((ACK, 101, 901), b"question")] {
            let (seen, frame) = case.client(tcp, payload);
            assert_eq!((options(&frame), seen.payload), (expected.clone(), payload.to_vec()));
        }
        // A TOA option sent by the client is removed. The client's other options can neither hide the director's TOA
        // option nor use up the space for it.
        let forged = [254, 8, 0, 80, 1, 2, 3, 4];
        let stamps = [8, 10, 1, 2, 3, 4, 5, 6, 7, 8];
        for (sent_options, remaining) in [
            (forged.to_vec(), vec![]),
            ([&[0, 0, 0, 0][..], &stamps, &[1, 1]].concat(), vec![]),
            (vec![1; 40], vec![]),
            ([&[1, 1][..], &stamps, &forged].concat(), [&stamps[..], &[1, 1]].concat()),
        ] {
            let frame = write_with(&case.to_vip(TCP, (ACK, 101, 901), b"question"), &sent_options);
            let got = case.lab.sent(&frame);
            assert_eq!(options(&got), [&expected[..], &remaining].concat(), "{sent_options:?}");
            assert_eq!(read(&got).payload, b"question");
        }
        case.backend((ACK, 901, 109), b"answer", &[]);
        let (_, frame) = case.client((ACK, 109, 907), b"thanks");
        assert_eq!(options(&frame), [0_u8; 0]);
    }
}

/// A director may still have the record of an earlier connection after the client has reused its port.
#[test]
fn toa_is_added_after_port_reuse() {
    for (isn, opens_here) in [(5_000, true), (2_000_000_000, false)] {
        let mut case = case(ClientAddress::Toa, None, (false, false));
        case.client((SYN, 100, 0), b"");
        case.backend((SYN | ACK, 900, 101), b"", &MSS);
        case.client((ACK, 101, 901), b"question");
        case.backend((ACK, 901, 109), b"answer", &[]);
        if opens_here {
            case.client((SYN, isn, 0), b"");
        }
        let (_, frame) = case.client((ACK, isn + 1, 70_001), b"");
        assert_eq!(
            options(&frame)[..2],
            [254, 8],
            "the TOA option is added for initial sequence number {isn}"
        );
    }
}

#[test]
fn toa_replaces_other_options_when_header_is_full() {
    let mut case = case(ClientAddress::Toa, None, (true, true));
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
    let timestamps = [&[8, 10][..], &[7; 8]].concat();
    let full = [&timestamps[..], &[5, 18], &[9; 16]].concat();
    let got = case.lab.sent(&write_with(&case.to_vip(TCP, (ACK, 101, 901), b"data"), &full));
    assert_eq!((&options(&got)[..2], &options(&got)[20..30]), (&[254, 20][..], &timestamps[..]));
    assert_eq!(read(&got).payload, b"data");
}

#[test]
fn segment_with_malformed_options_is_dropped() {
    let mut case = case(ClientAddress::None, None, (false, false));
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
    for malformed in [[9, 0, 254, 2], [9, 1, 254, 2], [1, 1, 254, 8]] {
        let frame = write_with(&case.to_vip(TCP, (ACK, 101, 901), b""), &malformed);
        assert_eq!(case.lab.process_one(&frame).0, Verdict::Drop(DropReason::TcpMalformed));
    }
}

#[test]
fn syn_data_is_removed_and_toa_also_removes_multipath_option() {
    let multipath = [30, 4, 1, 1];
    for (method, remaining) in [
        (ClientAddress::Toa, &[][..]),
        (ClientAddress::ProxyV1, &multipath),
        (ClientAddress::ProxyV2, &multipath),
    ] {
        let mut case = case(method, None, (false, false));
        let got =
            case.lab.sent(&write_with(&case.to_vip(TCP, (SYN, 100, 0), b"early"), &multipath));
        assert_eq!((&options(&got)[..], read(&got).payload), (remaining, Vec::new()));
    }
}

/// Data in a SYN would precede the PROXY header, so the director removes the Fast Open option. It also removes a TOA
/// option that the client sent.
#[test]
fn fast_open_and_toa_are_removed_from_syn() {
    for client_address in [ClientAddress::Toa, ClientAddress::ProxyV1, ClientAddress::ProxyV2] {
        let mut case = case(client_address, None, (false, false));
        let sent_options = [&MSS[..], &[34, 2], &[254, 8, 0, 80, 1, 2, 3, 4], &[1, 1]].concat();
        let got = case.lab.sent(&write_with(&case.to_vip(TCP, (SYN, 100, 0), b""), &sent_options));
        assert_eq!(options(&got), [&MSS[..], &[1; 12]].concat());
        let _ = read(&got);
    }
}

/// A backend port in TIME_WAIT answers a SYN with an ACK that belongs to the previous connection.
#[test]
fn old_ack_does_not_acknowledge_the_proxy_header() {
    for version in PROXY_VERSIONS {
        let mut case = case(version, None, (false, false));
        let header = proxy_header(&case);
        case.client((SYN, 100_000, 0), b"");
        case.backend((ACK, 5, 90_000), b"", &[]);
        case.backend((SYN | ACK, 900, 100_001), b"", &[]);
        let (seen, _) = case.client((ACK, 100_001, 901), b"");
        assert_eq!((seen.tcp.1, seen.payload), (100_001, header));
    }
}

/// The client's packets must leave room for the bytes that the director inserts.
#[test]
fn reported_mtu_leaves_room_for_toa() {
    let mut case = case(ClientAddress::Toa, None, (false, false));
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &MSS);
    let payload = vec![7; 1_460];
    let mut frame = write(&case.to_vip(TCP, (ACK, 101, 901), &payload));
    frame[20] |= 0x40; // don't fragment
    let sum = etherparse::Ipv4Header::from_slice(&frame[14..]).unwrap().0.calc_header_checksum();
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    let answer = case.lab.sent(&frame);
    assert_eq!(answer[34..36], [3, 4], "the reply is an ICMP fragmentation-needed error");
    assert_eq!(answer[40..42], 1_492u16.to_be_bytes());
}

#[test]
fn mss_is_clamped_to_the_listener_limit() {
    let mut case = case(ClientAddress::None, Some(1_300), (false, false));
    let syn = write_with(&case.to_vip(TCP, (SYN, 100, 0), b""), &[1, 2, 4, 5, 180, 1, 1, 1]);
    let got = case.lab.sent(&syn);
    assert_eq!(options(&got)[..4], [2, 4, 5, 20]);
    let _ = read(&got);
    let (_, answer) = case.backend((SYN | ACK, 900, 101), b"", &[2, 4, 2, 24]);
    assert_eq!(options(&answer), [2, 4, 2, 24], "a smaller MSS is unchanged");
}

/// The header that the case's listener is configured to send.
pub(super) fn proxy_header(case: &Case) -> Vec<u8> {
    if case.cluster.listeners["modes-tcp"].spec.options.client_address == ClientAddress::ProxyV1 {
        let from = case.client;
        let to = case.vip;
        let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
        let addresses = format!("{} {} {} {}", from.ip(), to.ip(), from.port(), to.port());
        return format!("PROXY {family} {addresses}\r\n").into_bytes();
    }
    let (family, addresses) = match (case.client.ip(), case.vip.ip()) {
        (std::net::IpAddr::V4(a), std::net::IpAddr::V4(b)) => {
            (0x11, [a.octets(), b.octets()].concat())
        }
        (std::net::IpAddr::V6(a), std::net::IpAddr::V6(b)) => {
            (0x21, [a.octets(), b.octets()].concat())
        }
        _ => panic!("both addresses must be of the same family"),
    };
    let from = case.client.port().to_be_bytes();
    let to = case.vip.port().to_be_bytes();
    let len = addresses.len() as u8 + 4;
    [b"\r\n\r\n\0\r\nQUIT\n", &[0x21, family, 0, len][..], &addresses, &from, &to].concat()
}

#[test]
fn proxy_header_precedes_data_and_shifts_sequence_numbers() {
    for (version, ipv6) in
        PROXY_VERSIONS.into_iter().flat_map(|v| family_pairs().map(move |ipv6| (v, ipv6)))
    {
        let mut case = case(version, None, ipv6);
        let header = proxy_header(&case);
        let len = header.len() as u32;
        case.client((SYN, 100, 0), b"");
        let (seen, answer) = case.backend((SYN | ACK, 900, 101), b"", &MSS);
        assert_eq!(seen.tcp, (SYN | ACK, 900, 101));
        assert_eq!(options(&answer)[2..], (1_460 - len as u16).to_be_bytes());
        let (seen, _) = case.client((ACK, 101, 901), b"");
        assert_eq!((seen.tcp, seen.payload), ((ACK, 101, 901), header.clone()));
        // The header may have been lost, so the first data segment carries it again.
        let (seen, _) = case.client((ACK, 101, 901), b"question");
        let both = [&header[..], b"question"].concat();
        assert_eq!((seen.tcp, seen.payload), ((ACK, 101, 901), both));
        let (seen, _) = case.backend((ACK, 901, 101 + len), b"", &[]);
        assert_eq!(seen.tcp, (ACK, 901, 101));
        let (seen, _) = case.client((ACK, 101, 901), b"question");
        assert_eq!((seen.tcp, &seen.payload[..]), ((ACK, 101 + len, 901), &b"question"[..]));
        // SACK edges are shifted like the backend's acknowledgement number.
        let edges = [120 + len, 130 + len].map(u32::to_be_bytes).concat();
        let sack = [&[1, 1, 5, 10][..], &edges].concat();
        let (seen, frame) = case.backend((ACK, 901, 109 + len), b"answer", &sack);
        assert_eq!(seen.tcp, (ACK, 901, 109));
        assert_eq!(options(&frame)[2..], [120u32, 130].map(u32::to_be_bytes).concat());

        // A director that takes over the session applies the same shift, whichever version the listener now has.
        let record = case.session(TCP).unwrap();
        assert!(
            record.flags.has(SessionFlags::PROXY_HEADER.with(SessionFlags::PROXY_HEADER_ACKED))
        );
        let mut next = self::case(ClientAddress::ProxyV2, None, ipv6);
        next.lab.table.created(&record);
        let (seen, _) = next.client((ACK, 109, 907), b"more");
        assert_eq!((seen.tcp, &seen.payload[..]), ((ACK, 109 + len, 907), &b"more"[..]));
        let (seen, _) = next.backend((ACK, 907, 113 + len), b"", &[]);
        assert_eq!(seen.tcp, (ACK, 907, 113));
        // A reset gets the sequence number that the backend expects, and ends the session.
        let (seen, _) = next.client((RST, 113, 0), b"");
        assert_eq!(seen.tcp.1, 113 + len);
        assert!(next.session(TCP).unwrap().flags.closing());
    }
}

/// The director may have missed the end of the previous connection from the same client port.
#[test]
fn reused_port_gets_new_session_and_proxy_header() {
    for version in PROXY_VERSIONS {
        let mut case = case(version, None, (false, false));
        let len = proxy_header(&case).len() as u32;
        let header = proxy_header(&case);
        case.client((SYN, 100, 0), b"");
        case.backend((SYN | ACK, 900, 101), b"", &[]);
        case.client((ACK, 101, 901), b"question");
        case.backend((ACK, 901, 109 + len), b"answer", &[]);
        let (probe, _) = case.client((SYN, 70_000, 0), b"");
        assert_eq!(probe.tcp, (ACK, 108 + len, 907));
        case.backend((RST, 907, 0), b"", &[]);
        let (syn, _) = case.client((SYN, 70_000, 0), b"");
        assert_eq!(syn.tcp, (SYN, 70_000, 0));
        assert_ne!(syn.src, probe.src);
        case.backend((SYN | ACK, 5_000, 70_001), b"", &[]);
        let (seen, _) = case.client((ACK, 70_001, 5_001), b"question");
        assert_eq!((seen.tcp.1, seen.payload), (70_001, [&header[..], b"question"].concat()));
    }
}

/// A connection whose PROXY header was acknowledged, and whose client's next sequence number is 101.
fn proxied(version: ClientAddress) -> Case {
    let mut case = case(version, None, (false, false));
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
    case.client((ACK, 101, 901), b"");
    case.backend((ACK, 901, 101 + proxy_header(&case).len() as u32), b"", &[]);
    case
}

#[test]
fn client_challenge_ack_after_backend_reset_gets_matching_reset() {
    for version in PROXY_VERSIONS {
        let mut case = proxied(version);
        let len = proxy_header(&case).len() as u32;
        case.backend((ACK, 901, 101 + len), b"lost", &[]);
        case.backend((RST | ACK, 905, 101 + len), b"", &[]);
        let (seen, _) = case.client((ACK, 101, 901), b"");
        assert_eq!((seen.dst, seen.tcp.0 & RST, seen.tcp.1), (case.client, RST, 901));
    }
}

#[test]
fn client_reset_reaches_backend_despite_lost_data() {
    for version in PROXY_VERSIONS {
        let mut case = proxied(version);
        let len = proxy_header(&case).len() as u32;
        for seq in [101, 105, 101] {
            case.client((ACK, seq, 901), b"lost");
        }
        let (probe, _) = case.client((RST, 109, 0), b"");
        assert_eq!((probe.dst, probe.tcp), (case.server, (ACK, 100 + len, 901)));
        let (answer, _) = case.backend((ACK, 901, 101 + len), b"", &[]);
        let (reset, _) = case.client((RST, answer.tcp.2, 0), b"");
        assert_eq!((reset.dst, reset.tcp.0, reset.tcp.1), (case.server, RST, 101 + len));
    }
}

#[test]
fn keep_alive_is_answered_when_ack_of_proxy_header_was_lost() {
    for version in PROXY_VERSIONS {
        let mut case = case(version, None, (false, false));
        let len = proxy_header(&case).len() as u32;
        case.client((SYN, 100, 0), b"");
        case.backend((SYN | ACK, 900, 101), b"", &[]);
        case.client((ACK, 101, 901), b"");
        let (probe, _) = case.client((ACK, 100, 901), b"?");
        assert_eq!(
            (probe.dst, probe.tcp, probe.payload),
            (case.server, (ACK, 100, 901), Vec::new())
        );
        assert_eq!(case.backend((ACK, 901, 101 + len), b"", &[]).0.tcp, (ACK, 901, 101));
    }
}

/// Both FINs have passed the director, but the backend still lacks data that precede the client's FIN.
#[test]
fn retransmitted_data_is_forwarded_after_both_fins() {
    for version in PROXY_VERSIONS {
        let mut case = case(version, None, (false, false));
        let len = proxy_header(&case).len() as u32;
        case.client((SYN, 100, 0), b"");
        case.backend((SYN | ACK, 900, 101), b"", &[]);
        case.client((ACK, 101, 901), b"");
        case.backend((ACK, 901, 101 + len), b"", &[]);
        case.client((FIN | ACK, 109, 901), b"");
        case.backend((FIN | ACK, 901, 101 + len), b"", &[]);
        let (seen, _) = case.client((ACK, 101, 902), b"question");
        assert_eq!((seen.tcp.1, &seen.payload[..]), (101 + len, &b"question"[..]));
    }
}

/// The fast lane (the XDP program's in-kernel forwarding) must shift sequence numbers exactly as a worker thread does.
#[test]
fn fast_lane_also_shifts_sequence_numbers() {
    for version in PROXY_VERSIONS {
        let mut case = case(version, None, (false, false));
        let len = proxy_header(&case).len() as u32;
        case.client((SYN, 100, 0), b"");
        case.backend((SYN | ACK, 900, 101), b"", &[]);
        case.client((ACK, 101, 901), b"");
        case.backend((ACK, 901, 101 + len), b"", &[]);
        let timestamps = [1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
        for n in 0..40 {
            let (seen, _) = case.client((ACK, 101 + n, 901 + n), b"x");
            assert_eq!(seen.tcp, (ACK, 101 + len + n, 901 + n));
            let (seen, _) = case.backend((ACK, 901 + n, 102 + len + n), b"y", &timestamps);
            assert_eq!(seen.tcp, (ACK, 901 + n, 102 + n));
            let edges = [112 + len + n, 122 + len + n].map(u32::to_be_bytes).concat();
            let (_, frame) = case.backend(
                (ACK, 902 + n, 102 + len + n),
                b"",
                &[&[1, 1, 5, 10], &edges[..]].concat(),
            );
            assert_eq!(options(&frame)[2..], [112 + n, 122 + n].map(u32::to_be_bytes).concat());
        }
        let key = FlowKey::new(TCP, case.client, case.vip);
        assert!(
            case.lab.table.flow_entries().is_in_fast_lane(&key),
            "the session is in the fast lane"
        );
        // A SYN may be forged, so it does not remove the session from the fast lane.
        case.client((SYN, 70_000, 0), b"");
        assert!(case.lab.table.flow_entries().is_in_fast_lane(&key));
    }
}
