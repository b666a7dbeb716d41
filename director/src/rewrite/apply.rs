//! Performs a [`Rewrite`] on a frame. `bpf/rewrite.h` does the same in the XDP program.
//!
//! Checksums are updated incrementally (RFC 1624), so a packet that arrived damaged still has a wrong checksum when it
//! leaves. Translation between IPv4 and IPv6 follows RFC 7915 sections 4.1, 5.1 and 5.1.1.
//!
//! Functions that are not inlined take the rewrite's fields by value, because a reference would force the compiler to
//! store the whole rewrite in memory.

use holdfast_schema::flow::{Addr, Protocol};

use super::{Action, FRAGMENT_HEADER_LEN, Rewrite, Shape, tunnel};
use crate::drop_reason::DropReason;
use crate::wire::checksum::{finish, finish_udp, sum};
use crate::wire::frame::Frame;
use crate::wire::ip::{header_len_of, pseudo_header};
use crate::wire::{Ip, emit, ethernet, ipv4, ipv6, udp};

/// The change of an IPv4 header checksum when the TTL is decremented.
pub(super) const TTL_DELTA: u16 = !0x0100;

/// A packet that is translated to IPv4 is sent with DF clear if it has at most this many bytes. This length corresponds
/// to the minimum IPv6 MTU, so the IPv6 sender cannot make its packets any smaller.
const MAX_FRAGMENTABLE_LEN: usize = 1_260;

/// The DF flag of an IPv4 header.
const DONT_FRAGMENT: u16 = 0x4000;

/// The Next Header value of the IPv6 Fragment header.
const FRAGMENT_PROTOCOL: u8 = 44;

/// The fields of a new IP header that are not part of the [`Rewrite`].
struct HeaderFields {
    class: u8,
    ttl: u8,
    protocol: u8,
    /// The identification of an IPv4 header.
    id: u16,
    /// The flags and the fragment offset of an IPv4 header.
    fragmentation: u16,
}

/// The offset of the checksum in a transport header.
pub(super) fn checksum_offset(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Tcp => 16,
        Protocol::Udp => 6,
    }
}

/// Writes new ports into a transport header, and adds `delta` to its checksum. The header may be truncated before the
/// checksum, as in the quote of an ICMP error.
#[inline(always)]
pub(super) fn set_ports(l4: &mut [u8], protocol: Protocol, new: [u8; 4], delta: u16) -> Option<()> {
    *l4.first_chunk_mut()? = new;
    let field = l4.get_mut(checksum_offset(protocol)..).and_then(|rest| rest.first_chunk_mut());
    if let Some(field) = field {
        let old = u16::from_be_bytes(*field);
        let total = u64::from(!old) + u64::from(delta);
        let new = match protocol {
            Protocol::Tcp => finish(total),
            // A zero means "no checksum" (RFC 768).
            Protocol::Udp if old == 0 => 0,
            Protocol::Udp => finish_udp(total),
        };
        *field = new.to_be_bytes();
    }
    Some(())
}

/// Computes the checksum of a whole datagram whose checksum field is zero.
pub(crate) fn fill_udp_checksum(l4: &mut [u8], src: &Addr, dst: &Addr) -> Option<()> {
    // The datagram may be shorter than the IP payload.
    let length = usize::from(u16::from_be_bytes(*l4.get(4..)?.first_chunk()?));
    let total = pseudo_header(src, dst, ipv4::PROTOCOL_UDP, length) + sum(l4.get(..length)?);
    *l4.get_mut(6..)?.first_chunk_mut()? = finish_udp(total).to_be_bytes();
    Some(())
}

/// Decrements the TTL or hop limit, and adds `delta` to an IPv4 header's checksum.
#[inline(always)]
fn decrement_ttl(frame: &mut [u8], is_v6: bool, delta: u16) -> Option<()> {
    let ip: &mut [u8; ipv4::HEADER_LEN] =
        frame.get_mut(ethernet::HEADER_LEN..)?.first_chunk_mut()?;
    if is_v6 {
        ip[7] = ip[7].checked_sub(1)?;
    } else {
        ip[8] = ip[8].checked_sub(1)?;
        let old = u16::from_be_bytes([ip[10], ip[11]]);
        [ip[10], ip[11]] = finish(u64::from(!old) + u64::from(delta)).to_be_bytes();
    }
    Some(())
}

/// Writes the addresses of an IP header of their family, without updating any checksum.
#[inline(always)]
pub(super) fn set_addresses(ip: &mut [u8], src: &Addr, dst: &Addr) -> Option<()> {
    if dst.is_v4() {
        let ip: &mut [u8; ipv4::HEADER_LEN] = ip.first_chunk_mut()?;
        ip[12..16].copy_from_slice(&src.0[12..]);
        ip[16..].copy_from_slice(&dst.0[12..]);
    } else {
        let ip: &mut [u8; ipv6::HEADER_LEN] = ip.first_chunk_mut()?;
        ip[8..24].copy_from_slice(&src.0);
        ip[24..].copy_from_slice(&dst.0);
    }
    Some(())
}

impl Rewrite {
    /// Rewrites a packet or a fragment. The caller has checked the TTL and the MTU. After an error, the frame may be
    /// partly rewritten and must be dropped.
    #[inline(always)]
    pub(crate) fn apply(&self, frame: &mut Frame<'_>, packet: &Shape) -> Result<(), DropReason> {
        let mut bytes = frame.packet_mut();
        match self.action {
            Action::Translate => {
                if packet.has_ports {
                    self.translate_transport(bytes, packet)?;
                }
                if self.changes_family(packet.is_v6) {
                    self.replace_header(frame, packet)?;
                    bytes = frame.packet_mut();
                } else {
                    self.edit_header(bytes, packet.is_v6).ok_or(DropReason::Internal)?;
                }
            }
            Action::Keep => {
                decrement_ttl(bytes, packet.is_v6, TTL_DELTA).ok_or(DropReason::Internal)?;
            }
            Action::Ipip | Action::Gre | Action::Gue => {
                decrement_ttl(bytes, packet.is_v6, TTL_DELTA).ok_or(DropReason::Internal)?;
                self.encapsulate(frame, packet).ok_or(DropReason::Internal)?;
                bytes = frame.packet_mut();
            }
        }
        let mac = bytes.first_chunk_mut().ok_or(DropReason::Internal)?;
        ethernet::set_addresses(mac, self.hop.dst_mac, self.hop.src_mac);
        Ok(())
    }

    /// Rewrites an IP header that keeps its address family.
    #[inline(always)]
    fn edit_header(&self, frame: &mut [u8], is_v6: bool) -> Option<()> {
        decrement_ttl(frame, is_v6, self.ip_delta)?;
        set_addresses(frame.get_mut(ethernet::HEADER_LEN..)?, &self.src, &self.dst)
    }

    /// Rewrites the ports, the sequence numbers and the checksum.
    #[inline(always)]
    fn translate_transport(&self, frame: &mut [u8], packet: &Shape) -> Result<(), DropReason> {
        let (ip, l4) = frame
            .get_mut(ethernet::HEADER_LEN..ethernet::HEADER_LEN + packet.total_len)
            .and_then(|ip| ip.split_at_mut_checked(packet.header_len))
            .ok_or(DropReason::Internal)?;
        if let (Some(shift), Protocol::Tcp) = (self.shift, packet.protocol) {
            shift.apply(l4, self.from_backend).ok_or(DropReason::TcpMalformed)?;
        }
        if let Some(splice) = self.splice {
            splice.apply(l4, self.from_backend).ok_or(DropReason::TcpMalformed)?;
        }
        set_ports(l4, packet.protocol, self.ports, self.l4_delta).ok_or(DropReason::Internal)?;
        // IPv6 requires a UDP checksum (RFC 7915 section 4.5), which cannot be computed from a single fragment.
        let to_v6 = !packet.is_v6 && !self.dst.is_v4();
        if to_v6 && packet.protocol == Protocol::Udp && l4.get(6..8) == Some(&[0, 0]) {
            let flags =
                ip.get(6..).and_then(|rest| rest.first_chunk()).ok_or(DropReason::Internal)?;
            if u16::from_be_bytes(*flags) & ipv4::MORE_FRAGMENTS != 0 {
                return Err(DropReason::FragmentGrows);
            }
            let Rewrite { src, dst, .. } = *self;
            fill_udp_checksum(l4, &src, &dst).ok_or(DropReason::Internal)?;
        }
        Ok(())
    }

    /// Replaces the IP header by one of the other address family. A fragment keeps its offset, which IPv4 carries in
    /// the IP header and IPv6 carries in a Fragment header.
    fn replace_header(self, frame: &mut Frame<'_>, packet: &Shape) -> Result<(), DropReason> {
        let ip = Ip::in_frame(frame.packet())?;
        let mut fields = HeaderFields {
            class: ip.traffic_class(),
            ttl: ip.ttl().saturating_sub(1),
            protocol: packet.protocol.number(),
            id: 0,
            fragmentation: DONT_FRAGMENT,
        };
        let mut fragment_header = [0; FRAGMENT_HEADER_LEN];
        let mut shim: &[u8] = &[];
        match ip.fragment() {
            // Extension headers after the Fragment header cannot be removed, because the offsets of all later fragments
            // include their length.
            Some(fragment) if packet.is_v6 && packet.header_len != fragment.id_offset + 4 => {
                return Err(DropReason::FragmentGrows);
            }
            Some(fragment) if packet.is_v6 => {
                let more = if fragment.more { ipv4::MORE_FRAGMENTS } else { 0 };
                (fields.id, fields.fragmentation) =
                    (fragment.id as u16, (fragment.offset / 8) as u16 | more);
            }
            Some(fragment) => {
                let [high, low] = (fragment.offset as u16 | u16::from(fragment.more)).to_be_bytes();
                fragment_header[..4].copy_from_slice(&[fields.protocol, 0, high, low]);
                fragment_header[4..].copy_from_slice(&fragment.id.to_be_bytes());
                (fields.protocol, shim) = (FRAGMENT_PROTOCOL, &fragment_header);
            }
            // The sender cannot shrink the packet, so routers must be able to fragment it. The transport checksum
            // serves as the identification.
            None if packet.is_v6 && self.new_len(packet) <= MAX_FRAGMENTABLE_LEN => {
                let rest = ip.payload().get(checksum_offset(packet.protocol)..);
                let id = rest.and_then(|rest| rest.first_chunk()).ok_or(DropReason::Internal)?;
                (fields.id, fields.fragmentation) = (u16::from_be_bytes(*id), 0);
            }
            None => {}
        }
        let kept = ip.payload().len();
        self.push_header(frame, (packet.header_len, kept), &fields, shim)
            .ok_or(DropReason::Internal)
    }

    /// Puts the packet into a tunnel.
    fn encapsulate(self, frame: &mut Frame<'_>, packet: &Shape) -> Option<()> {
        let ip = Ip::in_frame(frame.packet()).ok()?;
        let fields = HeaderFields {
            class: ip.traffic_class(),
            ttl: emit::DEFAULT_TTL,
            protocol: tunnel::protocol(self.action, packet.is_v6),
            id: 0,
            fragmentation: DONT_FRAGMENT,
        };
        let mut shim = [0; udp::HEADER_LEN];
        shim[..4].copy_from_slice(&self.ports);
        if self.action == Action::Gue {
            let length = u16::try_from(udp::HEADER_LEN + packet.total_len).ok()?;
            shim[4..6].copy_from_slice(&length.to_be_bytes());
            if !self.dst.is_v4() {
                let inner = frame.packet().get(ethernet::HEADER_LEN..)?.get(..packet.total_len)?;
                let check = self.gue_checksum(&ip, inner, packet, length)?;
                shim[6..].copy_from_slice(&check.to_be_bytes());
            }
        }
        self.push_header(frame, (0, packet.total_len), &fields, shim.get(..self.action.shim_len())?)
    }

    /// The UDP checksum of a GUE packet of `length` bytes. If the inner packet has a checksum over its whole payload,
    /// the payload need not be read, because that checksum determines the payload's sum.
    fn gue_checksum(&self, ip: &Ip<'_>, inner: &[u8], packet: &Shape, length: u16) -> Option<u16> {
        let l4 = ip.payload();
        let is_plain = packet.header_len == header_len_of(&ip.src()) && ip.fragment().is_none();
        let total = if packet.has_ports && is_plain && tunnel::has_checksum(packet.protocol, l4) {
            let first_words = if packet.is_v6 { sum(inner.get(..8)?) } else { 0 };
            u64::from(self.l4_delta) + first_words + u64::from(!(l4.len() as u16))
        } else {
            let pseudo = pseudo_header(&self.src, &self.dst, ipv4::PROTOCOL_UDP, 0);
            pseudo + sum(&self.ports) + sum(inner)
        };
        // The length is part of both the pseudo header and the UDP header.
        Some(finish_udp(total + 2 * u64::from(length)))
    }

    /// Strips `stripped` bytes after the Ethernet header, and pushes a new IP header and `shim` in front of the next
    /// `kept` bytes.
    fn push_header(
        &self,
        frame: &mut Frame<'_>,
        (stripped, kept): (usize, usize),
        fields: &HeaderFields,
        shim: &[u8],
    ) -> Option<()> {
        let header_len = header_len_of(&self.dst);
        frame.move_start(stripped as isize - (header_len + shim.len()) as isize).then_some(())?;
        let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
        let (ip, rest) = rest.split_at_mut_checked(header_len)?;
        rest.get_mut(..shim.len())?.copy_from_slice(shim);
        let HeaderFields { class, ttl, protocol, id, fragmentation } = *fields;
        let payload_len = u16::try_from(shim.len() + kept).ok()?;
        if self.dst.is_v4() {
            let length = payload_len.checked_add(ipv4::HEADER_LEN as u16)?;
            let varying = [class.into(), length, id, fragmentation, u16::from(ttl) << 8];
            let check = finish(varying.into_iter().chain([self.ip_delta]).map(u64::from).sum());
            let words = [
                0x4500 | u16::from(class),
                length,
                id,
                fragmentation,
                u16::from_be_bytes([ttl, protocol]),
                check,
            ];
            ip.get_mut(..12)?.copy_from_slice(words.map(u16::to_be_bytes).as_flattened());
        } else {
            let [a, b, c, d] = (6 << 28 | u32::from(class) << 20 | self.flow_label).to_be_bytes();
            let [high, low] = payload_len.to_be_bytes();
            *ip.first_chunk_mut()? = [a, b, c, d, high, low, protocol, ttl];
        }
        ethernet::write(mac, self.hop.dst_mac, self.hop.src_mac, self.dst.is_v4());
        set_addresses(ip, &self.src, &self.dst)
    }
}
