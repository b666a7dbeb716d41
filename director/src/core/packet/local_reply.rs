//! Builds the replies that a director generates itself: echo replies, TCP resets and ICMP errors. Each reply overwrites
//! the frame of the packet that caused it.

use super::frame::Frame;
use super::packet_meta::split_mut;
use crate::rewrite::icmp_errors::{self, ErrorReport};
use crate::tables::NextHop;
use crate::wire::emit::{self, BareSegment};
use crate::wire::{Delta, Ip, Ipv4, Tcp, TcpFlags, checksum, ethernet, icmp, ipv4, ipv6};

/// The maximum length of an ICMP error, including its IP header (RFC 1812 section 4.3.2.3).
const MAX_ERROR_LEN: usize = 576;

/// The codes of "port unreachable" in ICMP (RFC 792) and ICMPv6 (RFC 4443).
const CODE_PORT_UNREACHABLE: u8 = 3;
const CODE_PORT_UNREACHABLE_V6: u8 = 4;
const IP_OFFSET: usize = ethernet::HEADER_LEN;
const ERROR_HEADERS_LEN: usize = ipv4::HEADER_LEN + icmp::HEADER_LEN;

/// The ICMP errors that a director generates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IcmpError {
    /// Fragmentation needed, with the next hop's MTU (RFC 1191).
    TooBig(u16),
    /// Time to live exceeded in transit.
    TtlExceeded,
    /// Destination port unreachable.
    PortUnreachable,
}

/// Turns an echo request into its reply by swapping the addresses and setting type 0 (RFC 1122 section 3.2.2.6).
/// The checksum is updated incrementally, so a damaged request yields a damaged reply.
pub(crate) fn echo(frame: &mut Frame<'_>, hop: &NextHop) -> Option<()> {
    if let Ip::V6(ip) = Ip::in_frame(frame.packet()).ok()? {
        let headers = ip.header_len();
        return echo_v6(frame, headers, hop);
    }
    let view = Ipv4::parse(frame.packet().get(IP_OFFSET..)?).ok()?;
    let (header_len, src, dst) = (view.header_len() as u8, view.src(), view.dst());
    let length = view.payload().len();
    let (mac, ip, message) = split_mut(frame.packet_mut(), header_len)?;
    let (message, body) =
        message.get_mut(..length)?.split_first_chunk_mut::<{ icmp::HEADER_LEN }>()?;
    let old = u16::from_be_bytes([message[2], message[3]]);
    let type_and_code = u16::from_be_bytes([message[0], message[1]]);
    let reply = u16::from_be_bytes([icmp::ECHO_REPLY, message[1]]);
    message[0] = icmp::ECHO_REPLY;
    let mut check = Delta::NONE.word(type_and_code, reply).apply(old);
    if check == 0 && checksum::sum(&message[4..]) + checksum::sum(body) == 0 {
        // Ones' complement has two forms of zero. If the message is all zeros, the incremental update yields 0x0000,
        // but only 0xffff is a valid checksum (RFC 1624 section 3).
        check = 0xffff;
    }
    [message[2], message[3]] = check.to_be_bytes();
    let _ = ipv4::rewrite(ip, dst, src, emit::DEFAULT_TTL);
    ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
    Some(())
}

/// The ICMPv6 version of `echo`. The checksum covers the addresses, but swapping them does not change their sum.
fn echo_v6(frame: &mut Frame<'_>, headers: usize, hop: &NextHop) -> Option<()> {
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, message) = rest.split_at_mut_checked(headers)?;
    let header: &mut [u8; icmp::HEADER_LEN] = message.first_chunk_mut()?;
    let old = u16::from_be_bytes([header[2], header[3]]);
    let word = |kind| u16::from_be_bytes([kind, header[1]]);
    let changed = Delta::NONE.word(word(icmp::ECHO_REQUEST_V6), word(icmp::ECHO_REPLY_V6));
    header[0] = icmp::ECHO_REPLY_V6;
    [header[2], header[3]] = changed.apply(old).to_be_bytes();
    let fixed: &mut [u8; ipv6::HEADER_LEN] = ip.first_chunk_mut()?;
    let (start, addresses) = fixed.split_at_mut(8);
    start[7] = emit::DEFAULT_TTL;
    addresses.rotate_left(16);
    ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
    Some(())
}

/// Builds an ICMPv6 error (RFC 4443) that quotes as much of the packet as fits the minimum IPv6 MTU.
fn icmp_error_v6(frame: &mut Frame<'_>, error: IcmpError, hop: &NextHop) -> Option<()> {
    let report = match error {
        IcmpError::TooBig(mtu) => ErrorReport::TooBig(mtu),
        IcmpError::TtlExceeded => ErrorReport::TimeExceeded(0),
        IcmpError::PortUnreachable => ErrorReport::Unreachable(CODE_PORT_UNREACHABLE_V6),
    };
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (from, to) = (ip.dst(), ip.src());
    let quoted = usize::from(ip.total_len()).min(icmp_errors::max_quote_len(&to));
    let mut quote = [0; ipv6::MIN_MTU as usize];
    let quote = quote.get_mut(..quoted)?;
    quote.copy_from_slice(frame.packet().get(IP_OFFSET..IP_OFFSET + quoted)?);
    icmp_errors::write_error(frame, report, quote, (&from, &to), hop)
}

/// The sequence number, acknowledgement and flags of the reset for a segment that has no connection (RFC 9293 section
/// 3.10.7.1). Returns `None` if the segment is itself a reset.
fn reset_fields(segment: &Tcp<'_>) -> Option<(u32, u32, TcpFlags)> {
    if segment.flags().has(TcpFlags::RST) {
        None
    } else if segment.flags().has(TcpFlags::ACK) {
        Some((segment.ack(), 0, TcpFlags::RST))
    } else {
        let flags = TcpFlags(TcpFlags::RST.0 | TcpFlags::ACK.0);
        Some((0, segment.seq().wrapping_add(segment.sequence_len()), flags))
    }
}

/// Replaces a TCP segment with a reset. Returns `None` if the segment must not be answered or the frame is too small.
pub(crate) fn reset(frame: &mut Frame<'_>, hop: &NextHop) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let received = Tcp::parse(ip.payload()).ok()?;
    let (seq, ack, flags) = reset_fields(&received)?;
    let answer = BareSegment {
        src: (ip.dst(), received.dst_port()),
        dst: (ip.src(), received.src_port()),
        seq,
        ack,
        flags,
    };
    bare_segment(frame, &answer, hop)
}

/// Replaces a packet with a TCP segment without payload. Returns `None` if the frame is too small.
pub(crate) fn bare_segment(
    frame: &mut Frame<'_>,
    segment: &BareSegment,
    hop: &NextHop,
) -> Option<()> {
    let (bytes, len) = emit::bare_frame(segment, hop.dst_mac, hop.src_mac);
    frame.resize(len).then_some(())?;
    frame.packet_mut().iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
    Some(())
}

/// Replaces a packet with an ICMP error about that packet. The error's source address is the packet's destination.
/// Returns `None` if the frame is too small.
pub(crate) fn icmp_error(frame: &mut Frame<'_>, error: IcmpError, hop: &NextHop) -> Option<()> {
    if let Ip::V6(_) = Ip::in_frame(frame.packet()).ok()? {
        return icmp_error_v6(frame, error, hop);
    }
    let ip = Ipv4::parse(frame.packet().get(IP_OFFSET..)?).ok()?;
    let (local, sender) = (ip.dst(), ip.src());
    let quoted = usize::from(ip.total_len()).min(MAX_ERROR_LEN - ERROR_HEADERS_LEN);
    let total = ERROR_HEADERS_LEN + quoted;
    frame.resize(IP_OFFSET + total).then_some(())?;
    let bytes = frame.packet_mut();
    // Move the quoted packet to make room for the error's headers.
    if IP_OFFSET + quoted > bytes.len() || IP_OFFSET + ERROR_HEADERS_LEN + quoted > bytes.len() {
        return None;
    }
    bytes.copy_within(IP_OFFSET..IP_OFFSET + quoted, IP_OFFSET + ERROR_HEADERS_LEN);
    let (mac, ip, rest) = split_mut(bytes, ipv4::HEADER_LEN as u8)?;
    let (header, quote) = rest.split_first_chunk_mut()?;
    let (icmp_type, code, mtu) = match error {
        IcmpError::TooBig(mtu) => (icmp::UNREACHABLE, icmp::CODE_FRAGMENTATION_NEEDED, mtu),
        IcmpError::TtlExceeded => (icmp::TIME_EXCEEDED, 0, 0),
        IcmpError::PortUnreachable => (icmp::UNREACHABLE, CODE_PORT_UNREACHABLE, 0),
    };
    emit::icmp_error_header(header, icmp_type, code, mtu, quote);
    emit::ipv4_header(ip, total as u16, ipv4::PROTOCOL_ICMP, local, sender);
    ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
    Some(())
}
