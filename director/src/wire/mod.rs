//! Provides bounds-checked views of packet bytes, and computes checksums.
//!
//! A view ([`Ethernet`], [`Ipv4`], [`Tcp`], [`Udp`], [`Icmp`], [`Quote`]) checks once, while parsing, that the fixed
//! header is complete. It then holds the header as an array reference, so its accessors cannot go out of bounds and
//! nothing here can panic. Malformed input is expected, and each kind of malformation has its own [`WireError`].
//! Headers are modified by small functions over the same arrays ([`ipv4::rewrite`], [`Delta`]).
#![forbid(unsafe_code)]

pub mod checksum;
pub mod emit;
pub mod ethernet;
pub mod frame;
pub mod icmp;
pub mod ip;
pub mod ipv4;
pub mod ipv6;
pub mod proxy;
pub mod quote;
pub mod tcp;
pub(crate) mod tcp_fields;
pub mod udp;

pub use checksum::Delta;
pub use ethernet::{EtherType, Ethernet};
pub use icmp::{Icmp, IcmpKind};
pub use ip::Ip;
pub use ipv4::Ipv4;
pub use ipv6::Ipv6;
pub use quote::Quote;
pub use tcp::{Tcp, TcpFlags};
pub use udp::Udp;

/// The reason why a packet could not be parsed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WireError {
    /// The frame is shorter than an Ethernet header.
    EthernetShort,
    /// The packet is shorter than a minimal IPv4 header, or shorter than its header length field claims.
    Ipv4Short,
    /// The version field is not 4.
    Ipv4Version,
    /// The header length is less than 20 bytes.
    Ipv4HeaderLength,
    /// The total length is less than the header's length, or more than the frame contains.
    Ipv4TotalLength,
    /// The header checksum is wrong.
    Ipv4Checksum,
    /// The IPv6 headers are truncated or inconsistent with the packet.
    Ipv6Malformed,
    /// The IPv6 packet has extension headers that are not forwarded.
    Ipv6Extension,
    /// The segment is shorter than a minimal TCP header, or shorter than its data offset claims.
    TcpShort,
    /// The data offset is less than 20 bytes.
    TcpDataOffset,
    /// An option's length is 0 or 1, or extends past the header.
    TcpOption,
    /// The datagram is shorter than a UDP header.
    UdpShort,
    /// The UDP length is less than 8, or more than the packet contains.
    UdpLength,
    /// The message is shorter than an ICMP header.
    IcmpShort,
    /// The ICMP checksum is wrong.
    IcmpChecksum,
    /// The packet that an ICMP error quotes is not IPv4, ends before its ports, or has a damaged header.
    QuoteMalformed,
    /// The quoted packet is neither TCP nor UDP.
    QuoteProtocol,
    /// The quoted packet is a fragment other than the first, so it has no ports.
    QuoteFragment,
}

/// Reads a big-endian 16-bit number at a constant offset in an array.
macro_rules! be16 {
    ($bytes:expr, $at:literal) => {
        u16::from_be_bytes([$bytes[$at], $bytes[$at + 1]])
    };
}
/// Reads a big-endian 32-bit number at a constant offset in an array.
macro_rules! be32 {
    ($bytes:expr, $at:literal) => {
        u32::from_be_bytes([$bytes[$at], $bytes[$at + 1], $bytes[$at + 2], $bytes[$at + 3]])
    };
}
pub(crate) use be16;
pub(crate) use be32;
