//! Rewrites packets of sessions whose client or backend uses IPv6. The module `nat_ipv4` has the faster path for IPv4
//! on both sides.
//!
//! If client and backend have different address families, the whole IP header is replaced (RFC 7915 sections 4.1 and
//! 5.1), and the frame grows or shrinks at its start.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::frame::Frame;
use super::packet_meta::Meta;
use crate::tables::NextHop;
use crate::wire::ip::{address_sum, header_len_of, pseudo_header};
use crate::wire::{Delta, Ip, checksum, ethernet, ipv4, ipv6};

/// A packet that is translated to IPv4 is sent with DF clear if it has at most this many bytes. This length corresponds
/// to the minimum IPv6 MTU, so the IPv6 sender cannot make its packets any smaller.
const MAX_FRAGMENTABLE_LEN: usize = 1_260;

/// The addresses and ports of a packet after translation, in either address family.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct IpEndpoints {
    pub(in crate::core) src: Addr,
    pub(in crate::core) dst: Addr,
    pub(in crate::core) ports: [u8; 4],
}

impl IpEndpoints {
    /// The endpoints of `other` with source and destination swapped. `other` is the key of the flow's other direction.
    pub(in crate::core) fn reverse_of(other: &FlowKey) -> IpEndpoints {
        let ([a, b], [c, d]) = (other.dst_port.to_be_bytes(), other.src_port.to_be_bytes());
        IpEndpoints { src: other.dst, dst: other.src, ports: [a, b, c, d] }
    }

    /// Swaps source and destination.
    pub(in crate::core) fn reversed(&self) -> IpEndpoints {
        let [a, b, c, d] = self.ports;
        IpEndpoints { src: self.dst, dst: self.src, ports: [c, d, a, b] }
    }

    /// The packet's length after translation.
    pub(in crate::core) fn new_len(&self, meta: &Meta) -> usize {
        match meta.is_v6 && !self.dst.is_v4() {
            true => usize::from(meta.total_len), // IPv6 to IPv6 keeps the extension headers
            false => self.payload_len(meta) + header_len_of(&self.dst),
        }
    }

    fn payload_len(&self, meta: &Meta) -> usize {
        usize::from(meta.total_len).saturating_sub(usize::from(meta.ip_header_len))
    }
}

/// The offset of the checksum in a transport header.
pub(in crate::core) fn checksum_offset(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Tcp => 16,
        Protocol::Udp => 6,
    }
}

/// Writes new ports into a transport header, which may be truncated. If the checksum is present, it is updated for the
/// new ports and for the change in `addresses`.
pub(in crate::core) fn change_ports(
    l4: &mut [u8],
    protocol: Protocol,
    new: [u8; 4],
    addresses: Delta,
) -> Option<()> {
    let ports: &mut [u8; 4] = l4.first_chunk_mut()?;
    let changed = addresses.quad(*ports, new);
    *ports = new;
    let offset = checksum_offset(protocol);
    if let Some([high, low]) = l4.get_mut(offset..offset + 2) {
        let old = u16::from_be_bytes([*high, *low]);
        let new = match protocol {
            Protocol::Tcp => changed.apply(old),
            Protocol::Udp => changed.apply_udp(old),
        };
        [*high, *low] = new.to_be_bytes();
    }
    Some(())
}

/// Rewrites a TCP segment or UDP datagram. The sender and the receiver may each use IPv4 or IPv6.
#[must_use]
pub(in crate::core) fn translate(
    frame: &mut Frame<'_>,
    meta: &Meta,
    protocol: Protocol,
    to: &IpEndpoints,
    hop: &NextHop,
) -> Option<()> {
    // Remove Ethernet padding, which would otherwise become part of the translated packet.
    frame.resize(ethernet::HEADER_LEN + usize::from(meta.total_len)).then_some(())?;
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (src, dst, class) = (ip.src(), ip.dst(), ip.traffic_class());
    let header = usize::from(meta.ip_header_len);
    let addresses = Delta::NONE.sums(address_sum(&src, &dst), address_sum(&to.src, &to.dst));
    let l4 = frame.packet_mut().get_mut(ethernet::HEADER_LEN + header..)?;
    if protocol == Protocol::Udp && !meta.is_v6 && !to.dst.is_v4() && l4.get(6..8)? == [0, 0] {
        complete_checksum(l4, to)?;
        l4.first_chunk_mut::<4>().map(|ports| *ports = to.ports)?;
    } else {
        change_ports(l4, protocol, to.ports, addresses)?;
    }
    let ttl = meta.ttl.saturating_sub(1);
    if meta.is_v6 && !to.dst.is_v4() {
        let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
        let ip: &mut [u8; ipv6::HEADER_LEN] = rest.first_chunk_mut()?;
        ip[7] = ttl;
        ip[8..24].copy_from_slice(&to.src.0);
        ip[24..].copy_from_slice(&to.dst.0);
        ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
        return Some(());
    }
    let new = header_len_of(&to.dst);
    frame.move_start(header as isize - new as isize).then_some(())?;
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, l4) = rest.split_at_mut_checked(new)?;
    write_header(ip, l4, protocol.number(), to, class, ttl);
    ethernet::write(mac, hop.dst_mac, hop.src_mac, to.dst.is_v4());
    Some(())
}

/// Whether a datagram, or its first fragment, has no checksum.
pub(in crate::core) fn lacks_checksum(frame: &Frame<'_>, meta: &Meta) -> bool {
    let l4 = ethernet::HEADER_LEN + usize::from(meta.ip_header_len);
    frame.packet().get(l4 + 6..l4 + 8) == Some(&[0, 0])
}

/// Computes the missing checksum of an unfragmented datagram.
pub(in crate::core) fn add_checksum(
    frame: &mut Frame<'_>,
    key: &FlowKey,
    meta: &Meta,
) -> Option<()> {
    let l4 = ethernet::HEADER_LEN + usize::from(meta.ip_header_len);
    let l4 = frame.packet_mut().get_mut(l4..ethernet::HEADER_LEN + usize::from(meta.total_len))?;
    let ports = *l4.first_chunk()?;
    complete_checksum(l4, &IpEndpoints { src: key.src, dst: key.dst, ports })
}

/// Computes the missing checksum of a datagram, because IPv6 requires one (RFC 7915 section 4.5).
fn complete_checksum(l4: &mut [u8], to: &IpEndpoints) -> Option<()> {
    // The datagram may be shorter than the IP payload.
    let length = usize::from(u16::from_be_bytes([*l4.get(4)?, *l4.get(5)?]));
    let rest = l4.get(4..length)?;
    let sum = pseudo_header(&to.src, &to.dst, Protocol::Udp.number(), length)
        + checksum::sum(&to.ports)
        + checksum::sum(rest);
    l4.get_mut(6..8)?.copy_from_slice(&checksum::finish_udp(sum).to_be_bytes());
    Some(())
}

/// Writes the IP header, without options, of a translated packet.
fn write_header(ip: &mut [u8], l4: &[u8], protocol: u8, to: &IpEndpoints, class: u8, ttl: u8) {
    crate::wire::emit::ip_header(ip, l4.len() as u16, protocol, &to.src, &to.dst);
    if let Some(header) = ip.first_chunk_mut::<{ ipv6::HEADER_LEN }>() {
        header[0] |= class >> 4;
        header[1] |= class << 4;
        header[7] = ttl;
    } else if let Some(header) = ip.first_chunk_mut::<{ ipv4::HEADER_LEN }>() {
        header[1] = class;
        header[8] = ttl;
        if l4.len() + ipv4::HEADER_LEN <= MAX_FRAGMENTABLE_LEN {
            // The sender cannot shrink the packet, so clear DF to let routers fragment it. The transport checksum is
            // used as the IP identification.
            let id = l4.get(16..18).or(l4.get(6..8)).unwrap_or(&[0, 1]);
            header[4..6].copy_from_slice(id);
            header[6] = 0;
        }
        header[10..12].fill(0);
        let check = checksum::finish(checksum::sum(header));
        header[10..12].copy_from_slice(&check.to_be_bytes());
    }
}
