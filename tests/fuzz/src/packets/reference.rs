//! Implements a simple IP parser and checksum for checking the director's output. They share no code with the director.

use std::net::{IpAddr, SocketAddr};

pub const ICMP: u8 = 1;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const FRAGMENT: u8 = 44;
pub const ICMPV6: u8 = 58;

/// The Internet checksum (RFC 1071) of the concatenated `parts`. Every part except the last must have an even length.
pub fn checksum(parts: &[&[u8]]) -> u16 {
    let word = |pair: &[u8]| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0));
    let mut sum: u64 = parts.iter().flat_map(|part| part.chunks(2)).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

pub fn octets(addr: IpAddr) -> Vec<u8> {
    match addr {
        IpAddr::V4(addr) => addr.octets().to_vec(),
        IpAddr::V6(addr) => addr.octets().to_vec(),
    }
}

fn be16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    pub src: IpAddr,
    pub dst: IpAddr,
    pub ttl: u8,
    pub protocol: u8,
    /// For a fragment: its IP identification, its offset in bytes, and its more-fragments flag.
    pub fragment: Option<(u32, usize, bool)>,
    /// The IP header with its options or extension headers.
    pub header: &'a [u8],
    pub payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Parses the IP packet in an Ethernet frame. Returns `None` if the EtherType does not match the IP version.
    pub fn in_frame(frame: &'a [u8]) -> Option<Packet<'a>> {
        let packet = Packet::parse(frame.get(14..)?)?;
        (be16(frame, 12)? == if packet.src.is_ipv4() { 0x0800 } else { 0x86dd }).then_some(packet)
    }

    pub fn parse(bytes: &'a [u8]) -> Option<Packet<'a>> {
        match bytes.first()? >> 4 {
            4 => Packet::parse_v4(bytes),
            6 => Packet::parse_v6(bytes),
            _ => None,
        }
    }

    fn parse_v4(bytes: &'a [u8]) -> Option<Packet<'a>> {
        let bytes = bytes.get(..be16(bytes, 2)?.into())?;
        let (header, payload) = bytes.split_at_checked(usize::from(bytes.first()? & 15) * 4)?;
        let (id, fragment_field) = (be16(header, 4)?, be16(header, 6)?);
        let fragment =
            (id.into(), usize::from(fragment_field & 0x1fff) * 8, fragment_field & 0x2000 != 0);
        Some(Packet {
            src: IpAddr::from(*header.get(12..)?.first_chunk::<4>()?),
            dst: IpAddr::from(*header.get(16..)?.first_chunk::<4>()?),
            ttl: header[8],
            protocol: header[9],
            fragment: (fragment_field & 0x3fff != 0).then_some(fragment),
            header,
            payload,
        })
    }

    fn parse_v6(bytes: &'a [u8]) -> Option<Packet<'a>> {
        let bytes = bytes.get(..40 + usize::from(be16(bytes, 4)?))?;
        let (mut protocol, mut at, mut fragment) = (bytes[6], 40, None);
        while matches!(protocol, 0 | 43 | FRAGMENT | 60) && !matches!(fragment, Some((_, 1.., _))) {
            let &[next, units, high, low, a, b, c, d] = bytes.get(at..)?.first_chunk()?;
            let fragment_field = u16::from_be_bytes([high, low]);
            if protocol == FRAGMENT && fragment.is_none() && fragment_field & 0xfff9 != 0 {
                let id = u32::from_be_bytes([a, b, c, d]);
                fragment =
                    Some((id, usize::from(fragment_field & 0xfff8), fragment_field & 1 != 0));
            }
            at += if protocol == FRAGMENT { 8 } else { 8 + usize::from(units) * 8 };
            protocol = next;
        }
        let (header, payload) = bytes.split_at_checked(at)?;
        Some(Packet {
            src: IpAddr::from(*header[8..].first_chunk::<16>()?),
            dst: IpAddr::from(*header[24..].first_chunk::<16>()?),
            ttl: header[7],
            protocol,
            fragment,
            header,
            payload,
        })
    }

    /// The payload, if it begins with the transport header.
    fn transport(&self) -> Option<&'a [u8]> {
        matches!(self.fragment, None | Some((_, 0, _))).then_some(self.payload)
    }

    /// Source and destination of a segment or datagram.
    pub fn endpoints(&self) -> Option<(SocketAddr, SocketAddr)> {
        let l4 = self.transport()?;
        Some(((self.src, be16(l4, 0)?).into(), (self.dst, be16(l4, 2)?).into()))
    }

    /// The complete TCP header, and the data after it.
    pub fn tcp(&self) -> Option<(&'a [u8], &'a [u8])> {
        let l4 = self.transport()?;
        let length = usize::from(l4.get(12)? >> 4) * 4;
        l4.split_at_checked(length).filter(|_| length >= 20)
    }

    /// Returns the offset of the transport checksum field in the payload, and the result of verifying the checksum,
    /// which is 0 if the checksum is valid. Returns `None` for a fragment, and for a packet without a TCP, UDP or ICMP
    /// header.
    pub fn transport_checksum(&self) -> Option<(usize, u16)> {
        let (at, min_length, length) = match (self.protocol, self.src) {
            (TCP, _) => (16, 20, self.payload.len()),
            (UDP, _) => (6, 8, be16(self.payload, 4)?.into()),
            (ICMP, IpAddr::V4(_)) | (ICMPV6, IpAddr::V6(_)) => (2, 8, self.payload.len()),
            _ => return None,
        };
        let covered = self.payload.get(..length);
        let covered = covered.filter(|_| length >= min_length && self.fragment.is_none())?;
        if self.protocol == ICMP {
            return Some((at, checksum(&[covered])));
        }
        let (src, dst, length) = (octets(self.src), octets(self.dst), length as u16);
        Some((at, checksum(&[&src, &dst, &[0, self.protocol], &length.to_be_bytes(), covered])))
    }

    /// Whether a receiver accepts the transport checksum. Only UDP over IPv4 may omit it.
    pub fn checksum_valid(&self) -> Option<bool> {
        let (at, sum) = self.transport_checksum()?;
        let omitted = self.protocol == UDP && be16(self.payload, at) == Some(0);
        Some(if omitted { self.src.is_ipv4() } else { sum == 0 })
    }
}
