//! Translates ICMP errors for flows whose client or backend uses IPv6 (RFC 7915 sections 4.2 and 5.2, RFC 5508 section
//! 4).
//!
//! The error is rebuilt from scratch for the host that will receive it. The new error quotes the packet as that host
//! sent it, and appears to come from the address to which that host sent the packet.

use holdfast_schema::flow::{Addr, Protocol};

use super::frame::Frame;
use super::nat_ipv6::{IpEndpoints, change_ports};
use crate::tables::NextHop;
use crate::wire::ip::{address_sum, header_len_of, pseudo_header};
use crate::wire::{Delta, Ip, checksum, emit, ethernet, icmp, ipv4, ipv6};

/// The maximum length of an ICMPv6 error with all its headers. Every IPv6 link carries this size (RFC 4443 section
/// 3.1).
const MAX_LEN_V6: usize = 1_280;

/// The maximum length of an ICMPv4 error (RFC 1812 section 4.3.2.3).
const MAX_LEN_V4: usize = 576;

/// The meaning of an ICMP error, expressed in ICMPv6 types and codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum ErrorReport {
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
    pub(in crate::core) fn parse(
        is_v6: bool,
        header: &[u8; icmp::HEADER_LEN],
    ) -> Option<ErrorReport> {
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

/// Rewrites an error for the receiver `to.dst`, so that it quotes a packet from `to.dst` to `to.src`.
pub(in crate::core) fn translate(
    frame: &mut Frame<'_>,
    is_v6: bool,
    to: &IpEndpoints,
    hop: &NextHop,
) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (header, body) = ip.payload().split_first_chunk()?;
    let report = ErrorReport::parse(is_v6, header)?;
    let quoted = Ip::quoted(is_v6, body).ok()?;
    let protocol = Protocol::from_number(quoted.protocol())?;
    let payload_len = usize::from(quoted.total_len()).checked_sub(quoted.header_len())?;
    let original = to.reversed();
    let length = header_len_of(&original.dst);
    let mut out = [0; MAX_LEN_V6];
    // Build the quoted packet.
    let quoted_len =
        quoted.payload().len().min(payload_len).min(max_quote_len(&original.dst) - length);
    let quote = out.get_mut(..length + quoted_len)?;
    let (inner, l4) = quote.split_at_mut_checked(length)?;
    l4.copy_from_slice(quoted.payload().get(..quoted_len)?);
    let addresses = Delta::NONE
        .sums(address_sum(&quoted.src(), &quoted.dst()), address_sum(&original.src, &original.dst));
    change_ports(l4, protocol, original.ports, addresses)?;
    emit::ip_header(inner, payload_len as u16, protocol.number(), &original.src, &original.dst);
    let report = report.convert_family(is_v6, !to.dst.is_v4());
    write_error(frame, report, quote, to, hop)
}

/// The maximum number of bytes that an ICMP error sent to `to` may quote.
pub(in crate::core) fn max_quote_len(to: &Addr) -> usize {
    let max_len = if to.is_v4() { MAX_LEN_V4 } else { MAX_LEN_V6 };
    max_len - header_len_of(to) - icmp::HEADER_LEN
}

/// Replaces a frame by an ICMP error with this quote, from `to.src` to `to.dst`.
pub(in crate::core) fn write_error(
    frame: &mut Frame<'_>,
    report: ErrorReport,
    quote: &[u8],
    to: &IpEndpoints,
    hop: &NextHop,
) -> Option<()> {
    let is_v6 = !to.dst.is_v4();
    let header = header_len_of(&to.dst);
    let total = icmp::HEADER_LEN + quote.len();
    frame.resize(ethernet::HEADER_LEN + header + total).then_some(())?;
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, message) = rest.split_at_mut_checked(header)?;
    let (head, body) = message.split_first_chunk_mut::<{ icmp::HEADER_LEN }>()?;
    body.copy_from_slice(quote);
    let (kind, code, mtu) = report.header_fields(is_v6);
    emit::icmp_error_header(head, kind, code, mtu, quote);
    let protocol = if is_v6 { ipv6::ICMP } else { ipv4::PROTOCOL_ICMP };
    if is_v6 {
        // Unlike the ICMPv4 checksum, the ICMPv6 checksum also covers the addresses.
        head[2..4].fill(0);
        let sum = pseudo_header(&to.src, &to.dst, protocol, total);
        let check = checksum::finish(sum + checksum::sum(head) + checksum::sum(quote));
        head[2..4].copy_from_slice(&check.to_be_bytes());
    }
    emit::ip_header(ip, total as u16, protocol, &to.src, &to.dst);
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
