//! Tests what is particular to version 1 of the PROXY protocol: the header's length depends on the addresses, and may
//! be odd. The module `client_address` tests the behaviour that both versions share.

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;

use super::client_address::{case, proxy_header};
use super::dual_stack::{Case, family_pairs, ip, write};
use super::support::packet::{ACK, SYN};

fn handshake(case: &mut Case) {
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
}

/// `Case::client` verifies the checksums of the forwarded segment.
#[test]
fn odd_and_even_lengths_keep_checksums_valid() {
    for ipv6 in family_pairs() {
        let mut case = case(ClientAddress::ProxyV1, None, ipv6);
        for port in [7, 77, 7_777, 57_777] {
            case.client.set_port(port);
            handshake(&mut case);
            for data in [&b""[..], b"a", b"ab", b"question?"] {
                let (seen, _) = case.client((ACK, 101, 901), data);
                assert_eq!(seen.payload, [&proxy_header(&case), data].concat());
            }
        }
    }
}

#[test]
fn damaged_segment_keeps_a_wrong_checksum() {
    let mut case = case(ClientAddress::ProxyV1, None, (false, false));
    for port in [7, 77] {
        case.client.set_port(port);
        handshake(&mut case);
        let mut frame = write(&case.to_vip(Protocol::Tcp, (ACK, 101, 901), b"question"));
        *frame.last_mut().unwrap() ^= 1;
        let sent = case.lab.sent(&frame);
        let ip = holdfast_director::wire::Ip::in_frame(&sent).unwrap();
        assert!(!holdfast_director::wire::checksum::transport_ok(&ip));
    }
}

#[test]
fn longest_header_fits_the_headroom() {
    let mut case = case(ClientAddress::ProxyV1, None, (true, true));
    case.client = (ip("2001:1db8:1111:2222:3333:4444:5555:6666"), 65_535).into();
    case.vip = (ip("2001:1db8:aaaa:bbbb:cccc:dddd:eeee:ffff"), 10_000).into();
    let listener = &mut case.cluster.listeners.get_mut("modes-tcp").unwrap().spec;
    (listener.vip, listener.port) = (case.vip.ip(), case.vip.port());
    case.lab.install(&case.cluster);
    handshake(&mut case);
    let (seen, _) = case.client((ACK, 101, 901), b"");
    assert_eq!((seen.payload.len(), seen.payload), (104, proxy_header(&case)));
}

#[test]
fn session_keeps_its_version_after_reconfiguration() {
    use ClientAddress::{None, ProxyV1, ProxyV2};
    for (before, after) in [(ProxyV1, ProxyV2), (ProxyV2, ProxyV1), (ProxyV1, None)] {
        let mut case = case(before, Option::None, (false, false));
        let header = proxy_header(&case);
        let len = header.len() as u32;
        handshake(&mut case);
        case.cluster.listeners.get_mut("modes-tcp").unwrap().spec.options.client_address = after;
        case.lab.install(&case.cluster);
        assert_eq!(case.client((ACK, 101, 901), b"").0.payload, header);
        assert_eq!(case.backend((ACK, 901, 101 + len), b"", &[]).0.tcp, (ACK, 901, 101));
        assert_eq!(case.client((ACK, 101, 901), b"data").0.tcp, (ACK, 101 + len, 901));
    }
}
