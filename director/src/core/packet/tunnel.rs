//! Encapsulates packets for their backend in IP-in-IP (RFC 2003, RFC 2473), GRE (RFC 2784) or Generic UDP Encapsulation
//! (GUE). The source port of GUE packets follows RFC 8086.
//!
//! The outer header forbids fragmentation and copies the inner DSCP and ECN (RFC 6040). Its source is one of the
//! directors' local IPs (LIPs), so ICMP errors from the path return to a director. Over IPv4, GUE's UDP checksum is 0,
//! so that receivers do not merge datagrams before decapsulating them. IPv6 requires the checksum (RFC 8200 section
//! 8.1). An outer IPv6 header has a flow label derived from the inner flow (RFC 6438).

use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::{Addr, FlowKey};

use super::frame::Frame;
use super::packet_meta::Meta;
use crate::tables::NextHop;
use crate::wire::ip::{header_len_of, pseudo_header};
use crate::wire::{Ip, checksum, emit, ethernet, ipv4, ipv6, udp};

/// The UDP destination port of GUE.
pub(in crate::core) const GUE_PORT: u16 = 6_080;

const GRE: u8 = 47;
const IPV4: u8 = 4;
const IPV6: u8 = 41;

/// The number of bytes between the outer IP header and the inner packet.
fn shim_len(tunnel: Tunnel) -> usize {
    match tunnel {
        Tunnel::Ipip => 0,
        Tunnel::Gre => 4,
        Tunnel::Gue => udp::HEADER_LEN,
    }
}

/// The number of bytes that a tunnel to the address `to` adds to each packet.
pub fn overhead(tunnel: Tunnel, to: impl Into<Addr>) -> usize {
    header_len_of(&to.into()) + shim_len(tunnel)
}

/// The outer source port of one flow's packets. Routers hash it to balance flows.
fn source_port(key: &FlowKey) -> u16 {
    let fold = |addr: &Addr| checksum::fold(checksum::sum(&addr.0)).rotate_left(5);
    0xc000 | fold(&key.src) ^ key.src_port ^ fold(&key.dst).rotate_left(3) ^ key.dst_port
}

/// The IPv6 flow label of one flow's packets. The result is never 0, because 0 means that a packet has no label.
fn flow_label(key: &FlowKey) -> u32 {
    let words = key.src.0.as_chunks().0.iter().chain(key.dst.0.as_chunks().0);
    let rest = u64::from(key.src_port) << 24
        | u64::from(key.dst_port) << 8
        | u64::from(key.protocol.number());
    let mix =
        |hash: u64, word: u64| (hash.rotate_left(32) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let hash = words.map(|word| u64::from_be_bytes(*word)).chain([rest]).fold(0, mix);
    ((hash >> 44) as u32).max(1)
}

/// Puts a packet into a tunnel from `src` to `dst`.
pub(in crate::core) fn encapsulate(
    frame: &mut Frame<'_>,
    meta: &Meta,
    key: &FlowKey,
    tunnel: Tunnel,
    (src, dst): (&Addr, &Addr),
    hop: &NextHop,
) -> Option<()> {
    frame.resize(ethernet::HEADER_LEN + usize::from(meta.total_len)).then_some(())?;
    let class = Ip::in_frame(frame.packet()).ok()?.traffic_class();
    frame.move_start(-(overhead(tunnel, *dst) as isize)).then_some(())?;
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, rest) = rest.split_at_mut_checked(header_len_of(dst))?;
    let length = u16::try_from(rest.len()).ok()?;
    let protocol = match (tunnel, meta.is_v6) {
        (Tunnel::Ipip, false) => IPV4,
        (Tunnel::Ipip, true) => IPV6,
        (Tunnel::Gre, is_v6) => {
            let inner = if is_v6 { ethernet::TYPE_IPV6 } else { ethernet::TYPE_IPV4 };
            let [a, b] = inner.to_be_bytes();
            *rest.first_chunk_mut()? = [0, 0, a, b];
            GRE
        }
        (Tunnel::Gue, _) => {
            let ([a, b], [c, d]) = (source_port(key).to_be_bytes(), GUE_PORT.to_be_bytes());
            let [e, f] = length.to_be_bytes();
            *rest.first_chunk_mut()? = [a, b, c, d, e, f, 0, 0];
            if !dst.is_v4() {
                let pseudo = pseudo_header(src, dst, ipv4::PROTOCOL_UDP, rest.len());
                let check = checksum::finish_udp(pseudo + checksum::sum(rest));
                rest.get_mut(6..8)?.copy_from_slice(&check.to_be_bytes());
            }
            ipv4::PROTOCOL_UDP
        }
    };
    emit::ip_header(ip, length, protocol, src, dst);
    if let Some(header) = ip.first_chunk_mut::<{ ipv6::HEADER_LEN }>() {
        let first = 6 << 28 | u32::from(class) << 20 | flow_label(key);
        header[..4].copy_from_slice(&first.to_be_bytes());
    } else if let Some(header) = ip.first_chunk_mut::<{ ipv4::HEADER_LEN }>() {
        header[1] = class;
        header[10..12].fill(0);
        let check = checksum::finish(checksum::sum(header));
        header[10..12].copy_from_slice(&check.to_be_bytes());
    }
    ethernet::write(mac, hop.dst_mac, hop.src_mac, dst.is_v4());
    Some(())
}

/// Finds the inner packet in the tunnel packet that an ICMP error quotes. Returns its offset and whether it is IPv6, or
/// `None` if the quote is not a director's tunnel packet.
pub(in crate::core) fn find_quoted_inner(is_v6: bool, quote: &[u8]) -> Option<(usize, bool)> {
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

/// Decrements the packet's TTL or hop limit.
pub(in crate::core) fn decrement_ttl(frame: &mut Frame<'_>, meta: &Meta) -> Option<()> {
    let ttl = meta.ttl.saturating_sub(1);
    let ip = frame.packet_mut().get_mut(ethernet::HEADER_LEN..)?;
    match meta.is_v6 {
        true => *ip.get_mut(7)? = ttl,
        false => {
            let header: &mut [u8; ipv4::HEADER_LEN] = ip.first_chunk_mut()?;
            let [.., a, b, c, d, e, f, g, h] = *header;
            let _ = ipv4::rewrite(header, [a, b, c, d], [e, f, g, h], ttl);
        }
    }
    Some(())
}
