//! Tests the MAC in the PROXY headers for Holdfast's proxies.

use holdfast_schema::cluster::{ListenerId, PROXY_GROUP};
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::proxy::HeaderKey;
use holdfast_schema::session::SessionSink;

use super::client_address::{case, options, proxy_header};
use super::dual_stack::{Case, family_pairs, write};
use super::path_mtu::{reported, too_big};
use super::support::KEY;
use super::support::packet::{ACK, SYN};

const TCP: Protocol = Protocol::Tcp;
const IPV4: (bool, bool) = (false, false);

/// A director whose backend is a proxy.
fn proxied(ipv6: (bool, bool)) -> Case {
    let mut case = case(ClientAddress::ProxyV2, None, ipv6);
    let group = case.cluster.groups.remove("modes").unwrap();
    case.cluster.groups.insert(PROXY_GROUP.to_owned(), group);
    case.cluster.listeners.remove("modes-udp");
    case.cluster.listeners.get_mut("modes-tcp").unwrap().spec.group = PROXY_GROUP.to_owned();
    case.lab.install(&case.cluster);
    case
}

fn handshake(case: &mut Case) {
    case.client((SYN, 100, 0), b"");
    case.backend((SYN | ACK, 900, 101), b"", &[]);
}

fn header_with_mac(case: &Case) -> Vec<u8> {
    let mut header = proxy_header(case);
    header[15] += 16;
    header.extend(HeaderKey::derive(&KEY).tlv(&FlowKey::new(TCP, case.client, case.vip)));
    header
}

#[test]
fn mss_and_shift_include_the_mac() {
    for ipv6 in family_pairs() {
        let mut case = proxied(ipv6);
        let header = header_with_mac(&case);
        let len = header.len() as u32;
        case.client((SYN, 100, 0), b"");
        let (_, answer) = case.backend((SYN | ACK, 900, 101), b"", &[2, 4, 5, 180]);
        assert_eq!(options(&answer)[2..], (1_460 - len as u16).to_be_bytes());
        assert_eq!(case.client((ACK, 101, 901), b"").0.payload, header);
        case.backend((ACK, 901, 101 + len), b"", &[]);
        for n in 0..60 {
            assert_eq!(case.client((ACK, 101 + n, 901 + n), b"x").0.tcp.1, 101 + len + n);
            assert_eq!(case.backend((ACK, 901 + n, 102 + len + n), b"y", &[]).0.tcp.2, 102 + n);
        }
        if ipv6 == IPV4 {
            assert!(case.lab.table.flow_entries().is_in_fast_lane(&FlowKey::new(
                TCP,
                case.client,
                case.vip
            )));
        }
    }
}

#[test]
fn other_backends_receive_no_mac() {
    let mut case = case(ClientAddress::ProxyV2, None, IPV4);
    handshake(&mut case);
    assert_eq!(case.client((ACK, 101, 901), b"").0.payload, proxy_header(&case));
}

#[test]
fn session_without_a_mac_keeps_its_header() {
    let mut first = case(ClientAddress::ProxyV2, None, IPV4);
    handshake(&mut first);
    let mut next = proxied(IPV4);
    next.lab.table.created(&first.session(TCP).unwrap());
    assert_eq!(next.client((ACK, 101, 901), b"").0.payload, proxy_header(&first));
}

#[test]
fn another_director_repeats_the_same_header() {
    let mut first = proxied(IPV4);
    let mut next = proxied(IPV4);
    handshake(&mut first);
    first.client((ACK, 101, 901), b"");
    next.lab.table.created(&first.session(TCP).unwrap());
    assert_eq!(next.client((ACK, 101, 901), b"").0.payload, header_with_mac(&first));
}

#[test]
fn cookie_leaves_room_for_mac() {
    let mss = |case: Case| {
        let tables = &case.lab.tables;
        tables.cookie_mss(tables.listener_by_id(ListenerId(20)).unwrap())
    };
    for ipv6 in family_pairs() {
        let plain = mss(case(ClientAddress::ProxyV2, None, ipv6));
        assert_eq!(mss(proxied(ipv6)), plain - 16);
    }
}

#[test]
fn icmp_errors_do_not_quote_the_mac() {
    for ipv6 in family_pairs() {
        let mut case = proxied(ipv6);
        handshake(&mut case);
        let oversized = write(&case.to_vip(TCP, (ACK, 101, 901), &[7; 1_440]));
        let from_director = case.lab.sent(&oversized);
        let (_, forwarded) = case.client((ACK, 101, 901), &[7; 1_000]);
        let from_router = case.lab.sent(&too_big(&forwarded, 1_400, 200));
        let header = header_with_mac(&case);
        let has_mac = |frame: &[u8]| frame.windows(13).any(|bytes| header.ends_with(bytes));
        assert!(has_mac(&forwarded));
        for error in [from_director, from_router] {
            assert_eq!(reported(&error, (case.vip, case.client)).1, 101);
            assert!(!has_mac(&error), "{ipv6:?}");
        }
    }
}
