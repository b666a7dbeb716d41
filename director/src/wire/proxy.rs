//! Builds PROXY protocol headers, which pass a client's address to a backend at the start of a TCP stream. Version 1 is
//! a line of text, and version 2 is binary. A header for one of Holdfast's proxies ends with a [MAC](HeaderKey).
//!
//! Every director must derive the same bytes from a flow key, because any director may retransmit the header or shift
//! sequence numbers by its length. The text is therefore formatted here and not by the standard library, whose
//! notation for IPv6 addresses may differ between Rust releases.

use std::ops::Range;

use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::proxy::{HeaderKey, MAC_TLV_LEN};
use holdfast_schema::session::SessionFlags;

/// The length of the longest header: version 1 with two IPv6 addresses of 39 characters and two ports of five digits.
pub const MAX_HEADER_LEN: usize = 104;

/// The first bytes of every header of version 2.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// The length of the header of a session that has these flags.
#[inline]
pub fn header_len(key: &FlowKey, flags: SessionFlags) -> u8 {
    let tlv_len = if flags.has(SessionFlags::PROXY_MAC) { MAC_TLV_LEN as u8 } else { 0 };
    match (flags.has(SessionFlags::PROXY_V1), key.src.is_v4()) {
        (true, _) => text_len(key),
        (false, true) => 28 + tlv_len,
        (false, false) => 52 + tlv_len,
    }
}

/// The header of a session that has these flags, in the first [`header_len`] bytes of the result.
pub fn header(key: &FlowKey, flags: SessionFlags, mac_key: &HeaderKey) -> [u8; MAX_HEADER_LEN] {
    let mut header = [0; MAX_HEADER_LEN];
    let mut free = header.iter_mut();
    let mut put = |bytes: &[u8]| bytes.iter().zip(&mut free).for_each(|(from, to)| *to = *from);
    if flags.has(SessionFlags::PROXY_V1) {
        write_text(key, &mut put);
    } else {
        let family = if key.src.is_v4() { 0x11 } else { 0x21 };
        put(&SIGNATURE);
        put(&[0x21, family, 0, header_len(key, flags) - 16]);
        put(address_bytes(&key.src));
        put(address_bytes(&key.dst));
        put(&key.src_port.to_be_bytes());
        put(&key.dst_port.to_be_bytes());
        if flags.has(SessionFlags::PROXY_MAC) {
            put(&mac_key.tlv(key));
        }
    }
    header
}

/// The bytes of an address: 4 for IPv4, and 16 for IPv6.
pub fn address_bytes(addr: &Addr) -> &[u8] {
    if addr.is_v4() { &addr.0[12..] } else { &addr.0 }
}

#[inline(never)]
fn text_len(key: &FlowKey) -> u8 {
    let mut len = 0;
    write_text(key, &mut |bytes| len += bytes.len());
    len as u8
}

/// Passes the parts of a version 1 header to `put`.
fn write_text(key: &FlowKey, put: &mut impl FnMut(&[u8])) {
    put(if key.src.is_v4() { b"PROXY TCP4 " } else { b"PROXY TCP6 " });
    for addr in [&key.src, &key.dst] {
        match addr.v4_octets() {
            Some(octets) => write_ipv4(octets, put),
            None => write_ipv6(addr, put),
        }
        put(b" ");
    }
    write_number::<10>(key.src_port, put);
    put(b" ");
    write_number::<10>(key.dst_port, put);
    put(b"\r\n");
}

fn write_ipv4([first, rest @ ..]: [u8; 4], put: &mut impl FnMut(&[u8])) {
    write_number::<10>(first.into(), put);
    for octet in rest {
        put(b".");
        write_number::<10>(octet.into(), put);
    }
}

/// Writes an address in the canonical notation (RFC 5952), because servers copy the text into their logs.
fn write_ipv6(addr: &Addr, put: &mut impl FnMut(&[u8])) {
    let groups = std::net::Ipv6Addr::from(addr.0).segments();
    let omitted = longest_zero_run(&groups);
    for (index, group) in groups.into_iter().enumerate() {
        if !omitted.contains(&index) {
            if index != 0 && index != omitted.end {
                put(b":");
            }
            write_number::<16>(group, put);
        } else if index == omitted.start {
            put(b"::");
        }
    }
}

/// The first of the longest runs of zeros. The result is `0..0` if no run has at least two groups.
fn longest_zero_run(groups: &[u16; 8]) -> Range<usize> {
    let (mut longest, mut start) = (0..0, 0);
    for (end, group) in (1..).zip(groups) {
        if *group != 0 {
            start = end;
        } else if end - start > longest.len().max(1) {
            longest = start..end;
        }
    }
    longest
}

/// Writes a number without leading zeros.
#[inline]
fn write_number<const RADIX: u16>(mut number: u16, put: &mut impl FnMut(&[u8])) {
    let (mut digits, mut unused) = ([0; 5], 5);
    for digit in digits.iter_mut().rev() {
        let value = (number % RADIX) as u8;
        *digit = if value < 10 { b'0' + value } else { b'a' + value - 10 };
        (number, unused) = (number / RADIX, unused - 1);
        if number == 0 {
            break;
        }
    }
    put(digits.get(unused..).unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use holdfast_schema::flow::Protocol;
    use proptest::prelude::*;

    use super::*;

    fn text(client: SocketAddr, vip: SocketAddr) -> String {
        let (key, flags) = (FlowKey::new(Protocol::Tcp, client, vip), SessionFlags::PROXY_V1);
        let bytes = header(&key, flags, &HeaderKey([0; 16]));
        String::from_utf8(bytes[..header_len(&key, flags).into()].to_vec()).unwrap()
    }

    #[test]
    fn longest_text_header_fills_the_buffer() {
        let end = SocketAddr::from(([0xffff; 8], 65_535));
        let text = text(end, end);
        assert_eq!(text.len(), MAX_HEADER_LEN);
        assert!(text.ends_with(" 65535 65535\r\n"), "{text}");
    }

    fn ipv6() -> impl Strategy<Value = IpAddr> {
        let group = prop_oneof![3 => Just(0u16), 1 => 1..300u16, 1 => 1..0xffffu16];
        proptest::array::uniform8(group).prop_map(IpAddr::from)
    }

    proptest! {
        #[test]
        fn ipv4_text_matches_standard_notation(a: [u8; 4], b: [u8; 4], from: u16, to in 0..200u16) {
            let (a, b) = (IpAddr::from(a), IpAddr::from(b));
            let expected = format!("PROXY TCP4 {a} {b} {from} {to}\r\n");
            prop_assert_eq!(text((a, from).into(), (b, to).into()), expected);
        }

        #[test]
        fn ipv6_text_matches_standard_notation(a in ipv6(), b in ipv6(), from: u16, to: u16) {
            let expected = format!("PROXY TCP6 {a} {b} {from} {to}\r\n");
            prop_assert_eq!(text((a, from).into(), (b, to).into()), expected);
        }
    }
}
