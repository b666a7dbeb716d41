//! Parses IP fragments, and rewrites their identification.
//!
//! Clients that share a LIP may use the same IP identification at the same time. Translated fragments therefore get a
//! new identification. The new value is derived from the flow's ports, so all directors compute the same value.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::frame::Frame;
use super::packet_meta::{Meta, Segment, parse_transport};
use crate::drop_reason::DropReason;
use crate::wire::ip::Fragment;
use crate::wire::{Ip, ethernet, ipv4, ipv6, tcp};

pub(crate) struct ParsedFragment {
    pub(crate) fragment: Fragment,
    pub(crate) src: Addr,
    pub(crate) dst: Addr,
    /// The key that all fragments of the packet share.
    pub(crate) key: FlowKey,
    pub(crate) meta: Meta,
}

impl ParsedFragment {
    pub(crate) fn parse(frame: &[u8]) -> Result<ParsedFragment, DropReason> {
        let ip = Ip::in_frame(frame)?;
        let fragment = ip.fragment().ok_or(DropReason::Internal)?;
        let (src, dst, is_v6) = (ip.src(), ip.dst(), matches!(ip, Ip::V6(_)));
        let protocol = match Protocol::from_number(ip.protocol()) {
            Some(protocol) => protocol,
            // Only the first fragment shows which protocol follows the extension headers.
            None if is_v6 && fragment.offset > 0 && ip.protocol() != ipv6::ICMP => Protocol::Udp,
            None => return Err(DropReason::Fragment),
        };
        // A later fragment must not overwrite the TCP header that was checked in the first (RFC 1858).
        if protocol == Protocol::Tcp && (1..tcp::HEADER_LEN).contains(&fragment.offset) {
            return Err(DropReason::FragmentTiny);
        }
        let meta = Meta {
            segment: Segment::default(),
            is_icmp_error: false,
            is_v6,
            ip_header_len: ip.header_len() as u8, // at most 240
            ttl: ip.ttl(),
            dont_fragment: !matches!(&ip, Ip::V4(ip) if !ip.dont_fragment()),
            total_len: ip.total_len(),
        };
        let key = FlowKey::of_fragment(src, dst, protocol, fragment.id);
        Ok(ParsedFragment { fragment, src, dst, key, meta })
    }

    /// Parses the flow key and the transport header of a first fragment.
    pub(crate) fn parse_flow(&self, frame: &[u8]) -> Result<(FlowKey, Meta), DropReason> {
        let ip = Ip::in_frame(frame)?;
        let (protocol, src_port, dst_port, segment) = match ip.payload().first_chunk() {
            // The UDP length covers the whole datagram, so it cannot be validated here.
            Some([a, b, c, d, _, _, _, _]) if ip.protocol() == ipv4::PROTOCOL_UDP => {
                let ports = [[*a, *b], [*c, *d]].map(u16::from_be_bytes);
                (Protocol::Udp, ports[0], ports[1], Segment::default())
            }
            _ => parse_transport(ip.protocol(), ip.payload())
                .map_err(|_| DropReason::FragmentTiny)?,
        };
        let key = FlowKey { src: self.src, dst: self.dst, src_port, dst_port, protocol };
        Ok((key, Meta { segment, ..self.meta }))
    }
}

/// The IP identification of a packet's fragments after translation. The multipliers are odd, so two flows that differ
/// in only one port never map the same identification to the same result.
fn translated_id(id: u32, [a, b, c, d]: [u8; 4]) -> u32 {
    let (src, dst) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
    id.wrapping_add(u32::from(src).wrapping_mul(0x9e37_79b1))
        .wrapping_add(u32::from(dst).wrapping_mul(0x85eb_ca77))
}

/// Rewrites the IP identification of a fragment. `ports` are the flow's ports after translation. The frame must still
/// hold the original identification, or the low 16 bits of it if the fragment was translated from IPv6 to IPv4.
pub(crate) fn rewrite_id(frame: &mut Frame<'_>, ports: [u8; 4]) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (fragment, is_v6) = (ip.fragment()?, matches!(ip, Ip::V6(_)));
    let id = translated_id(fragment.id, ports);
    let ip = frame.packet_mut().get_mut(ethernet::HEADER_LEN..)?;
    if is_v6 {
        ip.get_mut(fragment.id_offset..)?.first_chunk_mut().map(|to| *to = id.to_be_bytes())
    } else {
        ip.first_chunk_mut().map(|header| ipv4::set_identification(header, id as u16))
    }
}

/// Rewrites the identification of a first fragment, unless it is forwarded without address translation.
pub(crate) fn rewrite_first_id(frame: &mut Frame<'_>, original: &ParsedFragment) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    if (ip.src(), ip.dst()) == (original.src, original.dst) {
        return None;
    }
    let ports = *ip.payload().first_chunk()?;
    rewrite_id(frame, ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_ports_give_different_identifications() {
        let ports = |src: u16, dst: u16| {
            let ([a, b], [c, d]) = (src.to_be_bytes(), dst.to_be_bytes());
            [a, b, c, d]
        };
        for id in [0, 1, 0xffff] {
            let mut seen = vec![false; 1 << 16];
            let by_source = (0..=u16::MAX).map(|port| translated_id(id, ports(port, 53)) as u16);
            by_source.for_each(|id| assert!(!std::mem::replace(&mut seen[usize::from(id)], true)));
            let mut seen = vec![false; 1 << 16];
            let by_destination =
                (0..=u16::MAX).map(|port| translated_id(id, ports(53, port)) as u16);
            by_destination
                .for_each(|id| assert!(!std::mem::replace(&mut seen[usize::from(id)], true)));
        }
    }
}
