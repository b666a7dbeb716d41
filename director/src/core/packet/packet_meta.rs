//! Extracts each packet's metadata in the first pass over a batch, so that later passes need not parse the packet
//! again.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use crate::drop_reason::DropReason;
use crate::rewrite::{Shape, tunnel};
use crate::wire::ip::pseudo_header;
use crate::wire::{
    EtherType, Ethernet, Icmp, IcmpKind, Ip, Ipv4, Ipv6, Quote, Tcp, TcpFlags, Udp, checksum,
    ethernet, icmp, ipv4, ipv6,
};

/// The TCP header fields that packet processing uses. All fields are zero for datagrams and ICMP errors.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Segment {
    pub(crate) flags: TcpFlags,
    pub(crate) seq: u32,
    pub(crate) ack: u32,
    /// The segment's length in sequence space (SEG.LEN), which includes data, SYN and FIN.
    pub(crate) len: u32,
    /// Whether the segment carries data.
    pub(crate) has_data: bool,
}

/// The metadata of a packet that belongs to a flow, whether or not the flow has a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meta {
    pub(crate) segment: Segment,
    /// Whether the packet is an ICMP error about the flow. The quoted packet is not stored, but parsed again during
    /// translation. Errors are rare, and a stored quote would be the largest part of every `Meta`.
    pub(crate) is_icmp_error: bool,
    pub(crate) is_v6: bool,
    /// The length in bytes of the IP header, including options or extension headers.
    pub(crate) ip_header_len: u8,
    pub(crate) ttl: u8,
    pub(crate) dont_fragment: bool,
    pub(crate) total_len: u16,
}

impl Meta {
    /// Describes the packet for a rewrite. The packet must not be a later fragment.
    #[inline]
    pub(crate) fn shape(&self, protocol: Protocol) -> Shape {
        Shape {
            is_v6: self.is_v6,
            header_len: self.ip_header_len.into(),
            total_len: self.total_len.into(),
            protocol,
            has_ports: !self.is_icmp_error,
        }
    }

    /// Whether this is a SYN that begins a connection.
    #[inline]
    pub(crate) fn opens(&self) -> bool {
        self.segment.flags.opens()
    }

    /// The segment that began the packet's connection. If the packet acknowledges a handshake that had no session, this
    /// is the SYN that preceded it.
    pub(crate) fn opening_segment(&self) -> Segment {
        if !self.is_midstream() {
            return self.segment;
        }
        let seq = self.segment.seq.wrapping_sub(1);
        Segment { flags: TcpFlags::SYN, seq, ack: 0, len: 1, has_data: false }
    }

    #[inline]
    pub(crate) fn is_reset(&self) -> bool {
        self.segment.flags.has(TcpFlags::RST)
    }

    /// Whether the ICMP error in `frame` has the expected type and code: `v4` for IPv4, or `v6` for IPv6. `self` must
    /// describe `frame`.
    pub(crate) fn reports(&self, frame: &[u8], [v4, v6]: [[u8; 2]; 2]) -> bool {
        let start = ethernet::HEADER_LEN + usize::from(self.ip_header_len);
        let expected = if self.is_v6 { v6 } else { v4 };
        frame.get(start..).is_some_and(|message| message.starts_with(&expected))
    }

    /// Whether the ICMP error in `frame` reports that a packet was too big. `self` must describe `frame`.
    pub(crate) fn reports_too_big(&self, frame: &[u8]) -> bool {
        let too_big: &[u8] = if self.is_v6 {
            &[icmp::TOO_BIG_V6]
        } else {
            &[icmp::UNREACHABLE, icmp::CODE_FRAGMENTATION_NEEDED]
        };
        let start = ethernet::HEADER_LEN + usize::from(self.ip_header_len);
        frame.get(start..).is_some_and(|message| message.starts_with(too_big))
    }

    /// The segment or datagram that the ICMP error in `frame` quotes. `self` must describe `frame`.
    pub(crate) fn quoted<'f>(&self, frame: &'f [u8]) -> Option<&'f [u8]> {
        let start = ethernet::HEADER_LEN + usize::from(self.ip_header_len) + icmp::HEADER_LEN;
        Some(Ip::quoted(self.is_v6, frame.get(start..)?).ok()?.payload())
    }

    /// Returns the sequence number of the TCP segment quoted in an ICMP error. Returns `None` for a "packet too big"
    /// error. `self` must describe `frame`.
    pub(crate) fn undelivered_seq(&self, frame: &[u8]) -> Option<u32> {
        let segment = self.quoted(frame).filter(|_| !self.reports_too_big(frame))?;
        Some(u32::from_be_bytes(segment.get(4..8)?.try_into().ok()?))
    }

    /// Whether this is a segment in the middle of a connection.
    #[inline]
    pub(crate) fn is_midstream(&self) -> bool {
        let flags = self.segment.flags;
        flags.has(TcpFlags::ACK) && !flags.has(TcpFlags::SYN) && !flags.has(TcpFlags::RST)
    }
}

/// The classification of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Class {
    /// A packet of the flow with this key, or an ICMP error about that flow.
    Flow(FlowKey, Meta),
    /// An echo request from the first address to the second.
    Echo(Addr, Addr),
    /// An ICMP error about a packet that was in a tunnel to a backend.
    TunnelError,
    /// An IP fragment.
    Fragment,
}

/// Parses and classifies a frame. Addresses are not validated here, because a packet that matches the key of a known
/// session needs no such check.
#[inline(always)] // the result is large, and a call would copy it
pub(crate) fn classify(frame: &[u8]) -> Result<Class, DropReason> {
    let ethernet = Ethernet::parse(frame)?;
    match ethernet.ether_type() {
        EtherType::Ipv4 => {}
        EtherType::Ipv6 => return classify_v6(ethernet.payload()),
        EtherType::Vlan => return Err(DropReason::Vlan),
        EtherType::Other(_) => return Err(DropReason::EtherType),
    }
    let ip = Ipv4::parse(ethernet.payload())?;
    if !ip.checksum_ok() {
        return Err(DropReason::Ipv4Checksum);
    }
    if ip.is_fragment() {
        return Ok(Class::Fragment);
    }
    if ip.protocol() == ipv4::PROTOCOL_ICMP {
        return classify_icmp(&ip);
    }
    let (protocol, src_port, dst_port, segment) = parse_transport(ip.protocol(), ip.payload())?;
    let key = FlowKey {
        src: Addr::from_v4_octets(ip.src()),
        dst: Addr::from_v4_octets(ip.dst()),
        src_port,
        dst_port,
        protocol,
    };
    Ok(Class::Flow(key, meta(&ip, segment)))
}

/// Parses the protocol, the ports and the TCP fields of a transport header.
#[inline(always)] // the result is large, and a call would copy it
pub(crate) fn parse_transport(
    protocol: u8,
    payload: &[u8],
) -> Result<(Protocol, u16, u16, Segment), DropReason> {
    match protocol {
        ipv4::PROTOCOL_TCP => {
            let tcp = Tcp::parse(payload)?;
            let segment = Segment {
                flags: tcp.flags(),
                seq: tcp.seq(),
                ack: tcp.ack(),
                len: tcp.sequence_len(),
                has_data: !tcp.payload().is_empty(),
            };
            Ok((Protocol::Tcp, tcp.src_port(), tcp.dst_port(), segment))
        }
        ipv4::PROTOCOL_UDP => {
            let udp = Udp::parse(payload)?;
            Ok((Protocol::Udp, udp.src_port(), udp.dst_port(), Segment::default()))
        }
        _ => Err(DropReason::IpProtocol),
    }
}

#[inline(never)]
fn classify_v6(bytes: &[u8]) -> Result<Class, DropReason> {
    let ip = Ipv6::parse(bytes)?;
    let (src, dst) = (Addr(ip.src()), Addr(ip.dst()));
    // IPv4-mapped addresses are invalid on the wire, and would be mistaken for IPv4 here (RFC 4291 section 2.5.5.2).
    if src.is_v4() || dst.is_v4() {
        return Err(DropReason::BadSource);
    }
    // Multicast destinations are rejected. No VIP or director address is multicast, and the director uses the multicast
    // prefix internally in the lookup keys of fragments.
    if dst.0[0] == 0xff {
        return Err(DropReason::NotOurs);
    }
    let total_len = ip.total_len().ok_or(DropReason::Ipv6)?;
    if ip.fragment().is_some() {
        return Ok(Class::Fragment);
    }
    let meta = |segment| {
        Meta {
            segment,
            is_icmp_error: false,
            is_v6: true,
            ip_header_len: ip.header_len() as u8, // at most 240
            ttl: ip.hop_limit(),
            dont_fragment: true,
            total_len,
        }
    };
    if ip.protocol() != ipv6::ICMP {
        let (protocol, src_port, dst_port, segment) = parse_transport(ip.protocol(), ip.payload())?;
        let key = FlowKey { src, dst, src_port, dst_port, protocol };
        return Ok(Class::Flow(key, meta(segment)));
    }
    let message = ip.payload();
    let (header, body) =
        message.split_first_chunk::<{ icmp::HEADER_LEN }>().ok_or(DropReason::IcmpMalformed)?;
    let sum = pseudo_header(&src, &dst, ipv6::ICMP, message.len()) + checksum::sum(message);
    match header[0] {
        _ if !checksum::verifies(sum) => Err(DropReason::IcmpChecksum),
        icmp::ECHO_REQUEST_V6 => Ok(Class::Echo(src, dst)),
        1..=3 if tunnel::find_quoted_inner(true, body).is_some() => Ok(Class::TunnelError),
        1..=3 => {
            let quoted = Ipv6::parse_truncated(body).map_err(|_| DropReason::QuoteMalformed)?;
            if quoted.fragment().is_some_and(|fragment| fragment.offset > 0) {
                return Err(DropReason::QuoteFragment);
            }
            let ports: &[u8; 8] =
                quoted.payload().first_chunk().ok_or(DropReason::QuoteMalformed)?;
            let protocol =
                Protocol::from_number(quoted.protocol()).ok_or(DropReason::QuoteProtocol)?;
            if Addr(quoted.src()) != dst {
                return Err(DropReason::QuoteMismatch);
            }
            let key = FlowKey {
                src: Addr(quoted.dst()),
                dst,
                src_port: u16::from_be_bytes([ports[2], ports[3]]),
                dst_port: u16::from_be_bytes([ports[0], ports[1]]),
                protocol,
            };
            Ok(Class::Flow(key, Meta { is_icmp_error: true, ..meta(Segment::default()) }))
        }
        _ => Err(DropReason::IcmpType),
    }
}

#[inline]
fn meta(ip: &Ipv4<'_>, segment: Segment) -> Meta {
    Meta {
        segment,
        is_icmp_error: false,
        is_v6: false,
        ip_header_len: ip.header_len() as u8, // at most 60
        ttl: ip.ttl(),
        dont_fragment: ip.dont_fragment(),
        total_len: ip.total_len(),
    }
}

#[cold]
fn classify_icmp(ip: &Ipv4<'_>) -> Result<Class, DropReason> {
    let icmp = Icmp::parse(ip.payload())?;
    match icmp.kind() {
        IcmpKind::EchoRequest => {
            Ok(Class::Echo(Addr::from_v4_octets(ip.src()), Addr::from_v4_octets(ip.dst())))
        }
        IcmpKind::Unreachable | IcmpKind::TimeExceeded => {
            // RFC 5508 REQ-3: an error with a wrong checksum is dropped.
            if !icmp.checksum_ok() {
                return Err(DropReason::IcmpChecksum);
            }
            if tunnel::find_quoted_inner(false, icmp.body()).is_some() {
                return Ok(Class::TunnelError);
            }
            let quote = Quote::parse(icmp.body())?;
            if quote.flow.src != Addr::from_v4_octets(ip.dst()) {
                return Err(DropReason::QuoteMismatch);
            }
            // A director sent the quoted packet, so the flow's incoming packets have the reversed key.
            let meta = Meta { is_icmp_error: true, ..meta(ip, Segment::default()) };
            Ok(Class::Flow(quote.flow.reversed(), meta))
        }
        IcmpKind::EchoReply | IcmpKind::Other => Err(DropReason::IcmpType),
    }
}

/// Splits a frame into its Ethernet header, its IPv4 header without options, and the IP payload. Returns `None` only
/// if the frame differs from the one that was classified.
#[inline]
pub(crate) fn split_mut(
    frame: &mut [u8],
    ip_header_len: u8,
) -> Option<(&mut [u8; ethernet::HEADER_LEN], &mut [u8; ipv4::HEADER_LEN], &mut [u8])> {
    let (ethernet, rest) = frame.split_first_chunk_mut()?;
    let (ip, rest) = rest.split_first_chunk_mut()?;
    let options = usize::from(ip_header_len).checked_sub(ipv4::HEADER_LEN)?;
    Some((ethernet, ip, rest.get_mut(options..)?))
}

/// Whether a frame holds an IP fragment.
#[cold]
pub(crate) fn is_fragment(frame: &[u8]) -> bool {
    Ip::in_frame(frame).is_ok_and(|ip| ip.fragment().is_some())
}
