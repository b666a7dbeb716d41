//! Translates ICMP errors (RFC 5508 section 4, RFC 7915 sections 4.2 and 5.2).
//!
//! A translated error quotes the packet as the error's receiver sent it, and appears to come from the address to which
//! the receiver sent that packet. The original source is replaced (RFC 5508 REQ-5 d), because the path to a backend may
//! filter other sources, and clients need not see internal addresses.

use holdfast_schema::flow::Addr;

use super::apply::{set_addresses, set_ports};
use super::{Action, Rewrite, Shape};
use crate::drop_reason::DropReason;
use crate::tables::NextHop;
use crate::wire::frame::Frame;
use crate::wire::ip::{header_len_of, pseudo_header};
use crate::wire::{Ip, checksum, emit, ethernet, icmp, ipv4, ipv6};

/// The maximum length of an ICMPv6 error with all its headers. Every IPv6 link carries this size (RFC 4443 section
/// 3.1).
const MAX_LEN_V6: usize = 1_280;

/// The maximum length of an ICMPv4 error (RFC 1812 section 4.3.2.3).
const MAX_LEN_V4: usize = 576;

/// The meaning of an ICMP error, expressed in ICMPv6 types and codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ErrorReport {
    /// Destination unreachable (type 1), with its code.
    Unreachable(u8),
    /// The packet exceeds this path MTU.
    TooBig(u16),
    /// Time exceeded (type 3), with its code.
    TimeExceeded(u8),
}

/// The difference in length between an IPv6 and an IPv4 header.
const HEADER_LEN_DIFFERENCE: u16 = (ipv6::HEADER_LEN - ipv4::HEADER_LEN) as u16;

impl ErrorReport {
    /// Parses an error's header. Returns `None` if the other address family has no equivalent.
    pub(crate) fn parse(is_v6: bool, header: &[u8; icmp::HEADER_LEN]) -> Option<ErrorReport> {
        let [kind, code, _, _, a, b, c, d] = *header;
        match (is_v6, kind, code) {
            (true, 1, code) => Some(ErrorReport::Unreachable(code)),
            (true, 2, _) => {
                let mtu = u32::from_be_bytes([a, b, c, d]);
                Some(ErrorReport::TooBig(u16::try_from(mtu).unwrap_or(u16::MAX)))
            }
            (true, 3, code) | (false, icmp::TIME_EXCEEDED, code) => {
                Some(ErrorReport::TimeExceeded(code))
            }
            // Old routers report an MTU of 0. The minimum IPv6 MTU is a safe substitute.
            (false, icmp::UNREACHABLE, icmp::CODE_FRAGMENTATION_NEEDED) => {
                let mtu = u16::from_be_bytes([c, d]);
                Some(ErrorReport::TooBig(if mtu == 0 { ipv6::MIN_MTU } else { mtu }))
            }
            (false, icmp::UNREACHABLE, 3) => Some(ErrorReport::Unreachable(4)),
            (false, icmp::UNREACHABLE, 9 | 10 | 13 | 15) => Some(ErrorReport::Unreachable(1)),
            (false, icmp::UNREACHABLE, 2) => None,
            (false, icmp::UNREACHABLE, _) => Some(ErrorReport::Unreachable(0)),
            _ => None,
        }
    }

    /// The type, code and MTU for ICMPv6 if `is_v6` is set, and for ICMPv4 otherwise.
    fn header_fields(self, is_v6: bool) -> (u8, u8, u16) {
        match (self, is_v6) {
            (ErrorReport::Unreachable(code), true) => (1, code, 0),
            (ErrorReport::TooBig(mtu), true) => (2, 0, mtu.max(ipv6::MIN_MTU)),
            (ErrorReport::TimeExceeded(code), true) => (3, code, 0),
            (ErrorReport::Unreachable(4), false) => (icmp::UNREACHABLE, 3, 0),
            (ErrorReport::Unreachable(1), false) => (icmp::UNREACHABLE, 10, 0),
            (ErrorReport::Unreachable(_), false) => (icmp::UNREACHABLE, 1, 0),
            (ErrorReport::TooBig(mtu), false) => {
                (icmp::UNREACHABLE, icmp::CODE_FRAGMENTATION_NEEDED, mtu)
            }
            (ErrorReport::TimeExceeded(code), false) => (icmp::TIME_EXCEEDED, code, 0),
        }
    }

    /// Adjusts the MTU by the difference in header length when the address family changes.
    fn convert_family(self, from_v6: bool, to_v6: bool) -> ErrorReport {
        match self {
            ErrorReport::TooBig(mtu) if from_v6 && !to_v6 => {
                ErrorReport::TooBig(mtu.saturating_sub(HEADER_LEN_DIFFERENCE))
            }
            ErrorReport::TooBig(mtu) if !from_v6 && to_v6 => {
                ErrorReport::TooBig(mtu.saturating_add(HEADER_LEN_DIFFERENCE))
            }
            same => same,
        }
    }
}

/// Recomputes the checksum of an IPv4 header.
fn finish_header(header: &mut [u8]) -> Option<()> {
    header.get_mut(10..12)?.fill(0);
    let check = checksum::finish(checksum::sum(header));
    header.get_mut(10..12)?.copy_from_slice(&check.to_be_bytes());
    Some(())
}

/// Recomputes the checksum of an ICMP message. Unlike the ICMPv4 checksum, the ICMPv6 checksum covers the addresses.
fn finish_message(message: &mut [u8], src: &Addr, dst: &Addr) -> Option<()> {
    message.get_mut(2..4)?.fill(0);
    let pseudo = if dst.is_v4() { 0 } else { pseudo_header(src, dst, ipv6::ICMP, message.len()) };
    let check = checksum::finish(pseudo + checksum::sum(message));
    message.get_mut(2..4)?.copy_from_slice(&check.to_be_bytes());
    Some(())
}

impl Rewrite {
    /// Rewrites an ICMP error, with a verified checksum, that travels in this rewrite's direction. The packet that it
    /// quotes has travelled in the other direction.
    pub(crate) fn translate_error(
        &self,
        frame: &mut Frame<'_>,
        packet: &Shape,
    ) -> Result<(), DropReason> {
        if self.changes_family(packet.is_v6) {
            // Some errors have no equivalent in the other address family.
            return self.rebuild_error(frame, packet).ok_or(DropReason::IcmpType);
        }
        if self.new_len(packet) > self.mtu(false) {
            return Err(DropReason::TooBig);
        }
        self.apply(frame, packet)?;
        match self.action {
            Action::Translate => self.edit_error(frame, packet).ok_or(DropReason::Internal),
            _ => Ok(()),
        }
    }

    /// Gives the quoted packet the addresses and ports with which the error's receiver sent it. `header` is already in
    /// the receiver's address family.
    fn translate_quote(&self, header: &mut [u8], l4: &mut [u8], packet: &Shape) -> Option<()> {
        let [a, b, c, d] = self.ports;
        // Swapping source and destination does not change a checksum, so the delta holds for both directions.
        set_ports(l4, packet.protocol, [c, d, a, b], self.l4_delta)?;
        if let Some(splice) = self.splice.filter(|_| !self.from_backend) {
            splice.restore_quote(l4)?;
        }
        set_addresses(header, &self.dst, &self.src)?;
        if self.dst.is_v4() { finish_header(header) } else { Some(()) }
    }

    /// Translates an error in place.
    fn edit_error(&self, frame: &mut Frame<'_>, packet: &Shape) -> Option<()> {
        let ip = frame.packet_mut().get_mut(ethernet::HEADER_LEN..)?.get_mut(..packet.total_len)?;
        let (header, message) = ip.split_at_mut_checked(packet.header_len)?;
        // The rewrite's delta assumes the flow's own source address, but an error comes from a router.
        if !packet.is_v6 {
            finish_header(header)?;
        }
        let quote = message.get_mut(icmp::HEADER_LEN..)?;
        let quoted_header_len = Ip::quoted(packet.is_v6, quote).ok()?.header_len();
        let (quoted_header, l4) = quote.split_at_mut_checked(quoted_header_len)?;
        self.translate_quote(quoted_header, l4, packet)?;
        finish_message(message, &self.src, &self.dst)
    }

    /// Replaces an error by its equivalent in the other address family.
    fn rebuild_error(&self, frame: &mut Frame<'_>, packet: &Shape) -> Option<()> {
        let ip = Ip::in_frame(frame.packet()).ok()?;
        let (head, body) = ip.payload().split_first_chunk()?;
        let report = ErrorReport::parse(packet.is_v6, head)?;
        let quoted = Ip::quoted(packet.is_v6, body).ok()?;
        let payload_len = usize::from(quoted.total_len()).checked_sub(quoted.header_len())?;
        let header_len = header_len_of(&self.dst);
        let quoted_len =
            quoted.payload().len().min(payload_len).min(max_quote_len(&self.dst) - header_len);
        let mut out = [0; MAX_LEN_V6];
        let quote = out.get_mut(..header_len + quoted_len)?;
        let (header, l4) = quote.split_at_mut_checked(header_len)?;
        l4.copy_from_slice(quoted.payload().get(..quoted_len)?);
        emit::ip_header(header, payload_len as u16, packet.protocol.number(), &self.dst, &self.src);
        self.translate_quote(header, l4, packet)?;
        let report = report.convert_family(packet.is_v6, !packet.is_v6);
        write_error(frame, report, quote, (&self.src, &self.dst), &self.hop)
    }
}

/// The maximum number of bytes that an ICMP error sent to `to` may quote.
pub(crate) fn max_quote_len(to: &Addr) -> usize {
    let max_len = if to.is_v4() { MAX_LEN_V4 } else { MAX_LEN_V6 };
    max_len - header_len_of(to) - icmp::HEADER_LEN
}

/// Replaces a frame by an ICMP error with this quote, from `src` to `dst`.
pub(crate) fn write_error(
    frame: &mut Frame<'_>,
    report: ErrorReport,
    quote: &[u8],
    (src, dst): (&Addr, &Addr),
    hop: &NextHop,
) -> Option<()> {
    let is_v6 = !dst.is_v4();
    let header = header_len_of(dst);
    let total = icmp::HEADER_LEN + quote.len();
    frame.resize(ethernet::HEADER_LEN + header + total).then_some(())?;
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, message) = rest.split_at_mut_checked(header)?;
    let (head, body) = message.split_first_chunk_mut::<{ icmp::HEADER_LEN }>()?;
    body.copy_from_slice(quote);
    let (kind, code, mtu) = report.header_fields(is_v6);
    emit::icmp_error_header(head, kind, code, mtu, quote);
    let protocol = if is_v6 { ipv6::ICMP } else { ipv4::PROTOCOL_ICMP };
    finish_message(message, src, dst)?;
    emit::ip_header(ip, total as u16, protocol, src, dst);
    ethernet::write(mac, hop.dst_mac, hop.src_mac, !is_v6);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_translate_between_address_families() {
        for (is_v6, header, expected) in [
            (false, [3, 4, 0, 0, 0, 0, 0x05, 0x78], Some((2, 0, 1_420))),
            (false, [3, 4, 0, 0, 0, 0, 0x02, 0x40], Some((2, 0, 1_280))),
            (false, [3, 4, 0, 0, 0, 0, 0, 0], Some((2, 0, 1_300))),
            (false, [3, 3, 0, 0, 0, 0, 0, 0], Some((1, 4, 0))),
            (false, [3, 13, 0, 0, 0, 0, 0, 0], Some((1, 1, 0))),
            (false, [3, 1, 0, 0, 0, 0, 0, 0], Some((1, 0, 0))),
            (false, [11, 0, 0, 0, 0, 0, 0, 0], Some((3, 0, 0))),
            (false, [3, 2, 0, 0, 0, 0, 0, 0], None),
            (false, [12, 0, 0, 0, 0, 0, 0, 0], None),
            (true, [2, 0, 0, 0, 0, 0, 0x05, 0x78], Some((3, 4, 1_380))),
            (true, [2, 0, 0, 0, 0, 1, 0, 0], Some((3, 4, 65_515))),
            (true, [1, 4, 0, 0, 0, 0, 0, 0], Some((3, 3, 0))),
            (true, [1, 1, 0, 0, 0, 0, 0, 0], Some((3, 10, 0))),
            (true, [1, 0, 0, 0, 0, 0, 0, 0], Some((3, 1, 0))),
            (true, [3, 1, 0, 0, 0, 0, 0, 0], Some((11, 1, 0))),
            (true, [4, 1, 0, 0, 0, 0, 0, 0], None),
        ] {
            let report = ErrorReport::parse(is_v6, &header)
                .map(|report| report.convert_family(is_v6, !is_v6).header_fields(!is_v6));
            assert_eq!(report, expected, "{is_v6} {header:?}");
        }
    }
}
