//! Builds and parses Ethernet frames, and computes the hash that spreads flows over a router's paths and a director's
//! receive queues.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use crate::endpoint::packet::Packet;
use crate::plan::cluster;
use crate::plan::forwarding::{self, canonical_socket};
use crate::rng::mix;

/// The length of an Ethernet header in bytes.
pub const HEADER_LEN: usize = 14;

/// The router's MAC address.
pub const ROUTER_MAC: [u8; 6] = [2, 0, 0, 0, 0xff, 1];

/// The MAC address of a director.
pub fn mac(director: u32) -> [u8; 6] {
    [2, 0, 0, 0, 0, director as u8]
}

/// The MAC address of a backend. Backends are numbered from 0.
pub fn backend_mac(backend: u32) -> [u8; 6] {
    [2, 0, 0, 0, 1, backend as u8]
}

/// Wraps an IP packet in a frame from the router to a director.
pub fn wrap(director: u32, packet: &[u8]) -> Vec<u8> {
    let kind = if is_ipv6(packet) { [0x86, 0xdd] } else { [8, 0] };
    let mut frame = Vec::with_capacity(HEADER_LEN + packet.len() + 128);
    frame.extend_from_slice(&mac(director));
    frame.extend_from_slice(&ROUTER_MAC);
    frame.extend_from_slice(&kind);
    frame.extend_from_slice(packet);
    frame
}

fn is_ipv6(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first >> 4 == 6)
}

/// The transport protocol of an IP packet and the offset of the transport header. No simulated host sends IPv6
/// extension headers.
pub fn transport(packet: &[u8]) -> Option<(u8, usize)> {
    if is_ipv6(packet) {
        Some((*packet.get(6)?, 40))
    } else {
        Some((*packet.get(9)?, usize::from(packet[0] & 0xf) * 4))
    }
}

/// The inner packet of a tunnel packet. `None` if the packet is not tunnelled or is damaged.
fn decapsulate(packet: &[u8]) -> Option<&[u8]> {
    let outer = Packet::parse(packet).ok()?;
    let header_len = match (outer.protocol, outer.payload) {
        (4 | 41, _) => 0,
        (47, [0, 0, 8, 0, ..] | [0, 0, 0x86, 0xdd, ..]) => 4,
        (17, [_, _, 0x17, 0xc0, ..]) => 8, // Port 6080.
        _ => return None,
    };
    outer.payload.get(header_len..)
}

/// Returns the IP packet in a frame that leaves a director, and the number of the destination backend, if any. The
/// frame may reach that backend through a tunnel, by MAC address, or through a router.
pub fn parse_outgoing(frame: &[u8]) -> (Option<Vec<u8>>, Option<u32>) {
    let Some((mac, packet)) = frame.get(..6).zip(frame.get(HEADER_LEN..)) else {
        return (None, None);
    };
    let routed = tuple(packet).and_then(|(_, dst, _)| cluster::backend_at(*dst.ip()));
    let backend = match mac {
        [2, 0, 0, 0, 1, backend] => Some(u32::from(*backend)),
        _ => routed,
    };
    let inner = routed.and_then(|_| decapsulate(packet));
    (Some(inner.unwrap_or(packet).to_vec()), backend)
}

/// The source, destination and protocol of an IP packet. The ports are 0 if the protocol is neither TCP nor UDP.
pub fn sockets(packet: &[u8]) -> Option<(SocketAddr, SocketAddr, u8)> {
    let (protocol, offset) = transport(packet)?;
    let (src, dst): (IpAddr, IpAddr) = if is_ipv6(packet) {
        let addr = |at: usize| Some(Ipv6Addr::from(*packet.get(at..)?.first_chunk::<16>()?));
        (addr(8)?.into(), addr(24)?.into())
    } else {
        let addr = |at: usize| Some(Ipv4Addr::from(*packet.get(at..)?.first_chunk::<4>()?));
        (addr(12)?.into(), addr(16)?.into())
    };
    let port = |at: usize| match protocol {
        6 | 17 => packet.get(at..at + 2).map_or(0, |p| u16::from_be_bytes([p[0], p[1]])),
        _ => 0,
    };
    Some((SocketAddr::new(src, port(offset)), SocketAddr::new(dst, port(offset + 2)), protocol))
}

/// Like `sockets`, but identifies each simulated host by its IPv4 address, even in an IPv6 packet.
pub fn tuple(packet: &[u8]) -> Option<(SocketAddrV4, SocketAddrV4, u8)> {
    let (src, dst, protocol) = sockets(packet)?;
    Some((canonical_socket(src), canonical_socket(dst), protocol))
}

/// The control bits of a TCP segment.
pub fn flags(packet: &[u8]) -> Option<u8> {
    let (protocol, offset) = transport(packet)?;
    packet.get(offset + 13).copied().filter(|_| protocol == 6)
}

/// Whether this IP packet is a SYN that opens a connection.
pub fn is_syn(packet: &[u8]) -> bool {
    // SYN, without ACK, RST and FIN.
    flags(packet).is_some_and(|flags| flags & 0x17 == 2)
}

/// Hashes a packet's flow. As in a router, the hash of an ICMP error covers no ports.
pub fn flow_hash(packet: &[u8], seed: u64) -> u64 {
    let Some((src, dst, protocol)) = sockets(packet) else { return 0 };
    mix(mix(seed ^ forwarding::encode_socket(src))
        ^ forwarding::encode_socket(dst)
        ^ u64::from(protocol) << 56)
}

/// Encodes a socket address as an integer.
pub fn encode_socket(at: &SocketAddrV4) -> u64 {
    forwarding::encode_socket((*at).into())
}
