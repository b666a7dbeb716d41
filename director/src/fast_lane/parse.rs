//! Parses the packets that the fast lane can forward: unfragmented TCP and UDP without IP options or extension headers.
//! This is the counterpart of `parse` in `bpf/packet.h`.
#![forbid(unsafe_code)]

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use crate::rewrite::Shape;
use crate::wire::{be16, be32, checksum, ethernet, ipv4, ipv6, tcp, udp};

/// The parsed header fields that the fast lane needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ParsedHeaders {
    pub(crate) key: FlowKey,
    pub(super) seq: u32,
    pub(super) ack: u32,
    /// The sequence number that follows the segment.
    pub(super) end: u32,
    /// The length of the IP packet.
    length: u16,
    is_v6: bool,
    /// Whether this is an IPv4 packet with DF clear.
    pub(super) is_fragmentable: bool,
    /// Whether the packet's TTL, IP checksum and TCP flags permit forwarding in the fast lane.
    pub(super) eligible: bool,
    pub(super) is_fin: bool,
    /// Whether the segment is a SYN-ACK.
    pub(super) is_syn: bool,
}

/// Whether a frame's type is IPv6.
#[inline]
pub(super) fn is_v6(frame: &[u8]) -> bool {
    frame
        .first_chunk::<{ ethernet::HEADER_LEN }>()
        .is_some_and(|link| be16!(link, 12) == ethernet::TYPE_IPV6)
}

/// Reads a frame's flow key without fully validating the frame. Also returns the bytes from the IP header on.
#[inline(always)]
pub(super) fn flow_key(frame: &[u8], is_v6: bool) -> Option<(FlowKey, &[u8])> {
    let ip = frame.get(ethernet::HEADER_LEN..)?;
    let ports: &[u8; 4] = ip.get(ip_header_len(is_v6)..)?.first_chunk()?;
    let address = |at: usize| {
        if is_v6 {
            // IPv4-mapped addresses are invalid on the wire, and must not match the entries of IPv4 sessions.
            Some(Addr(*ip.get(at..)?.first_chunk()?)).filter(|addr| !addr.is_v4())
        } else {
            Some(Addr::from_v4_octets(*ip.get(at..)?.first_chunk()?))
        }
    };
    let (protocol, src, dst) = if is_v6 { (6, 8, 24) } else { (9, 12, 16) };
    let key = FlowKey {
        src: address(src)?,
        dst: address(dst)?,
        src_port: be16!(ports, 0),
        dst_port: be16!(ports, 2),
        protocol: Protocol::from_number(*ip.get(protocol)?)?,
    };
    Some((key, ip))
}

impl ParsedHeaders {
    /// Parses a frame. Returns `None` for packets that never use the fast lane.
    pub(crate) fn parse(frame: &[u8]) -> Option<ParsedHeaders> {
        ParsedHeaders::parse_family(frame, is_v6(frame))
    }

    /// Parses a frame, given the result of [`is_v6`].
    #[inline(always)]
    pub(super) fn parse_family(frame: &[u8], is_v6: bool) -> Option<ParsedHeaders> {
        let link: &[u8; ethernet::HEADER_LEN] = frame.first_chunk()?;
        let (key, bytes) = flow_key(frame, is_v6)?;
        let (length, eligible, is_fragmentable);
        if is_v6 {
            let ip: &[u8; ipv6::HEADER_LEN] = bytes.first_chunk().filter(|ip| ip[0] >> 4 == 6)?;
            length = be16!(ip, 4).checked_add(ipv6::HEADER_LEN as u16)?;
            (eligible, is_fragmentable) = (ip[7] > 1, false);
        } else {
            let ip: &[u8; ipv4::HEADER_LEN] = bytes.first_chunk()?;
            if be16!(link, 12) != ethernet::TYPE_IPV4 || ip[0] != 0x45 || be16!(ip, 6) & 0x3fff != 0
            {
                return None;
            }
            length = be16!(ip, 2);
            eligible = ip[8] > 1 && checksum::verifies(checksum::sum(ip));
            is_fragmentable = ip[6] & 0x40 == 0;
        }
        let l4 = bytes.get(ip_header_len(is_v6)..length.into())?;
        let start: &[u8; udp::HEADER_LEN] = l4.first_chunk()?;
        let mut headers = ParsedHeaders {
            key,
            seq: 0,
            ack: 0,
            end: 0,
            length,
            is_v6,
            is_fragmentable,
            eligible,
            is_fin: false,
            is_syn: false,
        };
        if key.protocol == Protocol::Udp {
            return (udp::HEADER_LEN..=l4.len())
                .contains(&be16!(start, 4).into())
                .then_some(headers);
        }
        let segment: &[u8; tcp::HEADER_LEN] = l4.first_chunk()?;
        let header_len = usize::from(segment[12] >> 4) * 4;
        let flags = segment[13];
        if flags & (SYN | ACK) == SYN || header_len < tcp::HEADER_LEN {
            return None;
        }
        headers.eligible &= flags & (RST | ACK | URG) == ACK;
        (headers.is_fin, headers.is_syn) = (flags & FIN != 0, flags & SYN != 0);
        (headers.seq, headers.ack) = (be32!(segment, 4), be32!(segment, 8));
        let data_len = l4.len().checked_sub(header_len)? as u32;
        headers.end = headers.seq.wrapping_add(data_len + (flags & (SYN | FIN)).count_ones());
        Some(headers)
    }

    /// Describes the packet for a rewrite.
    #[inline]
    pub(super) fn packet(&self) -> Shape {
        Shape {
            is_v6: self.is_v6,
            header_len: ip_header_len(self.is_v6),
            total_len: self.length.into(),
            protocol: self.key.protocol,
            has_ports: true,
        }
    }

    /// The number of data bytes.
    #[inline]
    pub(super) fn payload_len(&self) -> u32 {
        match self.key.protocol {
            Protocol::Tcp => {
                self.end.wrapping_sub(self.seq) - u32::from(self.is_fin) - u32::from(self.is_syn)
            }
            Protocol::Udp => {
                u32::from(self.length) - (ip_header_len(self.is_v6) + udp::HEADER_LEN) as u32
            }
        }
    }

    /// Whether the packet is a TCP segment that may end its connection.
    #[inline]
    pub(super) fn may_close(&self) -> bool {
        self.key.protocol == Protocol::Tcp && (self.is_fin || self.is_syn || !self.eligible)
    }
}

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const URG: u8 = 0x20;

fn ip_header_len(is_v6: bool) -> usize {
    if is_v6 { ipv6::HEADER_LEN } else { ipv4::HEADER_LEN }
}
