//! Encapsulates packets as directors do.

use std::net::IpAddr;

use etherparse::{EtherType, IpNumber, Ipv4Header, Ipv6Header, PacketBuilder};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Ipip,
    Gre,
    /// GRE with a checksum, a key and a sequence number. The checksum is zero, because the backend does not verify it.
    GreLong,
    /// GUE variant 1, in which the inner packet directly follows the UDP header.
    Gue1,
    /// GUE variant 0, with a header of only one 32-bit word.
    Gue0,
    /// GUE variant 0, with three additional words in the header.
    Gue0Long,
}

pub const KINDS: [Kind; 6] =
    [Kind::Ipip, Kind::Gre, Kind::GreLong, Kind::Gue1, Kind::Gue0, Kind::Gue0Long];

/// Builds an IP header for the family of the addresses. `class` holds the DSCP and ECN bits.
pub fn header(from: IpAddr, to: IpAddr, protocol: IpNumber, class: u8, length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let mut header =
                Ipv4Header::new(length as u16, 64, protocol, from.octets(), to.octets()).unwrap();
            header.dscp = (class >> 2).try_into().unwrap();
            header.ecn = (class & 3).try_into().unwrap();
            header.header_checksum = header.calc_header_checksum();
            header.write(&mut bytes).unwrap();
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let header = Ipv6Header {
                traffic_class: class,
                payload_length: length as u16,
                next_header: protocol,
                hop_limit: 64,
                source: from.octets(),
                destination: to.octets(),
                ..Ipv6Header::default()
            };
            header.write(&mut bytes).unwrap();
        }
        _ => panic!("{from} and {to} are in different address families"),
    }
    bytes
}

/// Encapsulates the packet in a tunnel of this kind between two addresses.
pub fn wrap(kind: Kind, from: IpAddr, to: IpAddr, class: u8, packet: &[u8]) -> Vec<u8> {
    let is_ipv4 = packet[0] >> 4 == 4;
    let inner = if is_ipv4 { IpNumber::IPV4 } else { IpNumber::IPV6 };
    let ether_type = if is_ipv4 { EtherType::IPV4 } else { EtherType::IPV6 }.0.to_be_bytes();
    let (protocol, tunnel_header) = match kind {
        Kind::Ipip => (inner, vec![]),
        Kind::Gre => (IpNumber::GRE, [&[0, 0], &ether_type[..]].concat()),
        Kind::GreLong => (
            IpNumber::GRE,
            [&[0xb0, 0], &ether_type[..], &[0; 4], &[0, 0, 0, 77], &[0; 4]].concat(),
        ),
        Kind::Gue1 => (IpNumber::UDP, vec![]),
        Kind::Gue0 => (IpNumber::UDP, vec![0, inner.0, 0, 0]),
        Kind::Gue0Long => (
            IpNumber::UDP,
            [&[3, inner.0, 0, 0][..], &[10, 2, 0, 2, 10, 2, 0, 3, 0, 0, 0, 1]].concat(),
        ),
    };
    let mut rest = [&tunnel_header, packet].concat();
    if protocol == IpNumber::UDP {
        let length = (rest.len() as u16 + 8).to_be_bytes();
        let udp = [&40_001u16.to_be_bytes()[..], &6080u16.to_be_bytes(), &length, &[0; 2]].concat();
        rest = [udp, rest].concat();
    }
    [header(from, to, protocol, class, rest.len()), rest].concat()
}

/// Builds an IP packet with a UDP datagram.
pub fn datagram(from: (IpAddr, u16), to: (IpAddr, u16), payload: &[u8]) -> Vec<u8> {
    let builder = match (from.0, to.0) {
        (IpAddr::V4(a), IpAddr::V4(b)) => PacketBuilder::ipv4(a.octets(), b.octets(), 64),
        (IpAddr::V6(a), IpAddr::V6(b)) => PacketBuilder::ipv6(a.octets(), b.octets(), 64),
        _ => panic!("the address families differ"),
    };
    let mut bytes = Vec::new();
    builder.udp(from.1, to.1).write(&mut bytes, payload).unwrap();
    bytes
}
