//! Provides a common view of IPv4 and IPv6 packets, for code outside the hot path.

use holdfast_schema::flow::Addr;

use super::{EtherType, Ethernet, Ipv4, Ipv6, WireError, checksum, ipv4, ipv6};

/// An IP packet.
#[derive(Clone, Copy, Debug)]
pub enum Ip<'a> {
    /// An IPv4 packet.
    V4(Ipv4<'a>),
    /// An IPv6 packet.
    V6(Ipv6<'a>),
}

/// The fragmentation fields of a fragment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fragment {
    /// The identification, which all fragments of a packet share.
    pub id: u32,
    /// Offset of the identification field from the start of the IP header, in bytes.
    pub id_offset: usize,
    /// Offset of this fragment in the original payload, in bytes.
    pub offset: usize,
    /// Whether more fragments follow.
    pub more: bool,
}

impl Fragment {
    /// Parses an IPv6 fragment header (RFC 8200 section 4.5) that starts `at` bytes into its packet. Returns `None` if
    /// the packet is not fragmented.
    pub(super) fn from_header(header: &[u8; 8], at: usize) -> Option<Fragment> {
        let [.., high, low, a, b, c, d] = *header;
        let offset_and_flags = u16::from_be_bytes([high, low]);
        (offset_and_flags & 0xfff9 != 0).then(|| Fragment {
            id: u32::from_be_bytes([a, b, c, d]),
            id_offset: at + 4,
            offset: usize::from(offset_and_flags & 0xfff8),
            more: offset_and_flags & 1 != 0,
        })
    }
}

impl<'a> Ip<'a> {
    /// Parses the packet in an Ethernet frame.
    pub fn in_frame(frame: &'a [u8]) -> Result<Ip<'a>, WireError> {
        let ethernet = Ethernet::parse(frame)?;
        match ethernet.ether_type() {
            EtherType::Ipv6 => Ipv6::parse(ethernet.payload()).map(Ip::V6),
            _ => Ipv4::parse(ethernet.payload()).map(Ip::V4),
        }
    }

    /// Parses the start of a packet, as quoted by an ICMP error of the same address family.
    pub fn quoted(is_v6: bool, bytes: &'a [u8]) -> Result<Ip<'a>, WireError> {
        if is_v6 {
            Ipv6::parse_truncated(bytes).map(Ip::V6)
        } else {
            Ipv4::parse_truncated(bytes).map(Ip::V4)
        }
    }

    /// The fragmentation fields, if this is a fragment.
    pub fn fragment(&self) -> Option<Fragment> {
        match self {
            Ip::V4(ip) => ip.is_fragment().then(|| Fragment {
                id: ip.identification().into(),
                id_offset: 4,
                offset: ip.fragment_offset(),
                more: ip.more_fragments(),
            }),
            Ip::V6(ip) => ip.fragment(),
        }
    }

    /// Source address.
    pub fn src(&self) -> Addr {
        match self {
            Ip::V4(ip) => Addr::from_v4_octets(ip.src()),
            Ip::V6(ip) => Addr(ip.src()),
        }
    }

    /// Destination address.
    pub fn dst(&self) -> Addr {
        match self {
            Ip::V4(ip) => Addr::from_v4_octets(ip.dst()),
            Ip::V6(ip) => Addr(ip.dst()),
        }
    }

    /// Protocol number of the payload.
    pub fn protocol(&self) -> u8 {
        match self {
            Ip::V4(ip) => ip.protocol(),
            Ip::V6(ip) => ip.protocol(),
        }
    }

    /// The payload.
    pub fn payload(&self) -> &'a [u8] {
        match self {
            Ip::V4(ip) => ip.payload(),
            Ip::V6(ip) => ip.payload(),
        }
    }

    /// DSCP and ECN.
    pub fn traffic_class(&self) -> u8 {
        match self {
            Ip::V4(ip) => ip.tos(),
            Ip::V6(ip) => ip.traffic_class(),
        }
    }

    /// Time to live, or hop limit.
    pub fn ttl(&self) -> u8 {
        match self {
            Ip::V4(ip) => ip.ttl(),
            Ip::V6(ip) => ip.hop_limit(),
        }
    }

    /// The length in bytes of all headers before the payload.
    pub fn header_len(&self) -> usize {
        match self {
            Ip::V4(ip) => ip.header_len(),
            Ip::V6(ip) => ip.header_len(),
        }
    }

    /// The packet's length in bytes, according to its header.
    pub fn total_len(&self) -> u16 {
        match self {
            Ip::V4(ip) => ip.total_len(),
            Ip::V6(ip) => ip.total_len().unwrap_or(u16::MAX),
        }
    }
}

/// The length of an IP header without options, for the address family of `addr`.
pub fn header_len_of(addr: &Addr) -> usize {
    if addr.is_v4() { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN }
}

/// The ones' complement sum of an address, in the form in which the address appears in an IP header.
#[inline]
fn sum_of(addr: &Addr) -> u64 {
    match addr.v4_octets() {
        Some(octets) => checksum::sum(&octets),
        None => checksum::sum(&addr.0),
    }
}

/// The ones' complement sum of a packet's two addresses.
#[inline]
pub fn address_sum(src: &Addr, dst: &Addr) -> u64 {
    sum_of(src) + sum_of(dst)
}

/// The ones' complement sum of the pseudo header. The formula is the same for IPv4 (RFC 9293 section 3.1) and IPv6
/// (RFC 8200 section 8.1).
pub fn pseudo_header(src: &Addr, dst: &Addr, protocol: u8, length: usize) -> u64 {
    address_sum(src, dst) + u64::from(protocol) + length as u64
}
