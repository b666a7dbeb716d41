//! Defines the tunnel formats: IP-in-IP (RFC 2003, RFC 2473), GRE (RFC 2784) and Generic UDP Encapsulation
//! (GUE). The source port of GUE packets follows RFC 8086.
//!
//! The outer header forbids fragmentation and copies the inner DSCP and ECN (RFC 6040). Its source is one of the
//! directors' local IPs (LIPs), so ICMP errors from the path return to a director. Over IPv4, GUE's UDP checksum is 0,
//! so that receivers do not merge datagrams before decapsulating them. IPv6 requires the checksum (RFC 8200 section
//! 8.1). An outer IPv6 header has a flow label derived from the inner flow (RFC 6438).

use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::Action;
use crate::wire::ip::header_len_of;
use crate::wire::{Ip, checksum, ipv4, udp};

/// The UDP destination port of GUE.
pub(super) const GUE_PORT: u16 = 6_080;

const GRE: u8 = 47;
const IPV4: u8 = 4;
const IPV6: u8 = 41;

impl From<Tunnel> for Action {
    fn from(tunnel: Tunnel) -> Action {
        match tunnel {
            Tunnel::Ipip => Action::Ipip,
            Tunnel::Gre => Action::Gre,
            Tunnel::Gue => Action::Gue,
        }
    }
}

/// The protocol number in the outer IP header.
pub(super) fn protocol(action: Action, inner_is_v6: bool) -> u8 {
    match action {
        Action::Gre => GRE,
        Action::Gue => ipv4::PROTOCOL_UDP,
        _ if inner_is_v6 => IPV6,
        _ => IPV4,
    }
}

/// The number of bytes that a tunnel to the address `to` adds to each packet.
pub fn overhead(tunnel: Tunnel, to: impl Into<Addr>) -> usize {
    header_len_of(&to.into()) + Action::from(tunnel).shim_len()
}

/// The outer source port of one flow's packets. Routers hash it to balance flows.
pub(super) fn source_port(key: &FlowKey) -> u16 {
    let fold = |addr: &Addr| checksum::fold(checksum::sum(&addr.0)).rotate_left(5);
    0xc000 | fold(&key.src) ^ key.src_port ^ fold(&key.dst).rotate_left(3) ^ key.dst_port
}

/// The IPv6 flow label of one flow's packets. The result is never 0, because 0 means that a packet has no label.
pub(super) fn flow_label(key: &FlowKey) -> u32 {
    let words = key.src.0.as_chunks().0.iter().chain(key.dst.0.as_chunks().0);
    let rest = u64::from(key.src_port) << 24
        | u64::from(key.dst_port) << 8
        | u64::from(key.protocol.number());
    let mix =
        |hash: u64, word: u64| (hash.rotate_left(32) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let hash = words.map(|word| u64::from_be_bytes(*word)).chain([rest]).fold(0, mix);
    ((hash >> 44) as u32).max(1)
}

/// Whether a transport checksum covers all of `l4`, the payload of an unfragmented IP packet.
pub(crate) fn has_checksum(protocol: Protocol, l4: &[u8]) -> bool {
    match (protocol, l4) {
        (Protocol::Tcp, _) => true,
        (Protocol::Udp, [_, _, _, _, high, low, a, b, ..]) => {
            usize::from(u16::from_be_bytes([*high, *low])) == l4.len() && [*a, *b] != [0, 0]
        }
        (Protocol::Udp, _) => false,
    }
}

/// Finds the inner packet in the tunnel packet that an ICMP error quotes. Returns its offset and whether it is IPv6, or
/// `None` if the quote is not a director's tunnel packet.
pub(crate) fn find_quoted_inner(is_v6: bool, quote: &[u8]) -> Option<(usize, bool)> {
    let outer = Ip::quoted(is_v6, quote).ok()?;
    let payload = outer.payload();
    let (shim_bytes, is_v6) = match (outer.protocol(), payload) {
        (IPV4, _) => (0, false),
        (IPV6, _) => (0, true),
        (GRE, [0, 0, 8, 0, ..]) => (4, false),
        (GRE, [0, 0, 0x86, 0xdd, ..]) => (4, true),
        (ipv4::PROTOCOL_UDP, [_, _, high, low, _, _, _, _, first, ..])
            if u16::from_be_bytes([*high, *low]) == GUE_PORT =>
        {
            (udp::HEADER_LEN, first >> 4 == 6)
        }
        _ => return None,
    };
    let start = outer.header_len() + shim_bytes;
    // Other traffic may use the GUE port too. Such traffic is recognized by a payload that is not a valid IP packet.
    let valid = match Ip::quoted(is_v6, quote.get(start..)?).ok()? {
        Ip::V4(ip) => ip.checksum_ok(),
        Ip::V6(_) => true,
    };
    valid.then_some((start, is_v6))
}
