//! Writes the headers of packets that Holdfast generates: resets and ICMP errors.

use holdfast_schema::flow::Addr;

use super::ip::{header_len_of, pseudo_header};
use super::{TcpFlags, checksum, ethernet, icmp, ipv4, ipv6, tcp};

/// Maximum length of a frame with a bare TCP segment (no options and no data).
pub const BARE_FRAME: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN + tcp::HEADER_LEN;

/// The time to live of generated packets. RFC 1340 recommended this value, and IANA still does.
pub const DEFAULT_TTL: u8 = 64;

/// Writes an IPv4 header without options, checksum included. DF is set and the identification is
/// 0: such a packet is atomic (RFC 6864 section 4.1).
pub fn ipv4_header(
    header: &mut [u8; ipv4::HEADER_LEN],
    total_len: u16,
    protocol: u8,
    src: [u8; 4],
    dst: [u8; 4],
) {
    let [l0, l1] = total_len.to_be_bytes();
    let [s0, s1, s2, s3] = src;
    let [d0, d1, d2, d3] = dst;
    *header = [
        0x45,
        0,
        l0,
        l1,
        0,
        0,
        0x40,
        0,
        DEFAULT_TTL,
        protocol,
        0,
        0,
        s0,
        s1,
        s2,
        s3,
        d0,
        d1,
        d2,
        d3,
    ];
    [header[10], header[11]] = checksum::finish(checksum::sum(header)).to_be_bytes();
}

/// Writes an IPv6 header without extension headers.
pub fn ipv6_header(
    header: &mut [u8; ipv6::HEADER_LEN],
    payload_len: u16,
    protocol: u8,
    src: &Addr,
    dst: &Addr,
) {
    let [l0, l1] = payload_len.to_be_bytes();
    let fixed = [0x60, 0, 0, 0, l0, l1, protocol, DEFAULT_TTL];
    let bytes = fixed.iter().chain(&src.0).chain(&dst.0);
    header.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
}

/// Writes an IP header without options, in the address family of `src` and `dst`. `to` must have that header's length.
pub fn ip_header(to: &mut [u8], payload_len: u16, protocol: u8, src: &Addr, dst: &Addr) {
    if let (Some(src), Some(dst)) = (src.v4_octets(), dst.v4_octets()) {
        if let Some(header) = to.first_chunk_mut() {
            ipv4_header(header, payload_len + ipv4::HEADER_LEN as u16, protocol, src, dst);
        }
    } else if let Some(header) = to.first_chunk_mut() {
        ipv6_header(header, payload_len, protocol, src, dst);
    }
}

/// The fields of a TCP segment without options or data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BareSegment {
    /// Source address and port.
    pub src: (Addr, u16),
    /// Destination address and port.
    pub dst: (Addr, u16),
    /// Sequence number.
    pub seq: u32,
    /// Acknowledgement number.
    pub ack: u32,
    /// Control bits.
    pub flags: TcpFlags,
}

/// Writes a TCP header, including its checksum, for a segment with no options, no data and a zero window.
pub fn tcp_header(header: &mut [u8; tcp::HEADER_LEN], segment: &BareSegment) {
    let [a, b] = segment.src.1.to_be_bytes();
    let [c, d] = segment.dst.1.to_be_bytes();
    let [e, f, g, h] = segment.seq.to_be_bytes();
    let [i, j, k, l] = segment.ack.to_be_bytes();
    *header = [a, b, c, d, e, f, g, h, i, j, k, l, 0x50, segment.flags.0, 0, 0, 0, 0, 0, 0];
    let ends = (&segment.src.0, &segment.dst.0);
    let pseudo = pseudo_header(ends.0, ends.1, ipv4::PROTOCOL_TCP, tcp::HEADER_LEN);
    [header[16], header[17]] = checksum::finish(pseudo + checksum::sum(header)).to_be_bytes();
}

/// Builds a frame that contains a bare TCP segment. Returns the buffer and the frame's length.
pub fn bare_frame(
    segment: &BareSegment,
    dst_mac: [u8; 6],
    src_mac: [u8; 6],
) -> ([u8; BARE_FRAME], usize) {
    let mut bytes = [0; BARE_FRAME];
    let (src, dst) = (&segment.src.0, &segment.dst.0);
    let (mac, rest) = bytes.split_at_mut(ethernet::HEADER_LEN);
    let (ip, tcp) = rest.split_at_mut(header_len_of(src));
    let len = ethernet::HEADER_LEN + ip.len() + tcp::HEADER_LEN;
    if let (Some(mac), Some(tcp)) = (mac.first_chunk_mut(), tcp.first_chunk_mut()) {
        ip_header(ip, tcp::HEADER_LEN as u16, ipv4::PROTOCOL_TCP, src, dst);
        tcp_header(tcp, segment);
        ethernet::write(mac, dst_mac, src_mac, src.is_v4());
    }
    (bytes, len)
}

/// Writes the header of an ICMP error, with a checksum that covers `quote`, the start of the offending packet. `mtu` is
/// the next-hop MTU of a "fragmentation needed" error (RFC 1191 section 4), and 0 for other errors.
pub fn icmp_error_header(
    header: &mut [u8; icmp::HEADER_LEN],
    icmp_type: u8,
    code: u8,
    mtu: u16,
    quote: &[u8],
) {
    let [m0, m1] = mtu.to_be_bytes();
    *header = [icmp_type, code, 0, 0, 0, 0, m0, m1];
    let check = checksum::finish(checksum::sum(header) + checksum::sum(quote));
    [header[2], header[3]] = check.to_be_bytes();
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{Icmpv4Slice, Ipv4HeaderSlice, TcpHeaderSlice};

    #[test]
    fn reset_has_valid_checksums() {
        let mut bytes = [0xffu8; 40];
        let (ip, rest) = bytes.split_first_chunk_mut().unwrap();
        let segment = BareSegment {
            src: (Addr::from_v4_octets([203, 0, 113, 10]), 80),
            dst: (Addr::from_v4_octets([192, 0, 2, 1]), 40000),
            seq: 7,
            ack: 9,
            flags: TcpFlags(0x14),
        };
        ipv4_header(ip, 40, 6, [203, 0, 113, 10], [192, 0, 2, 1]);
        tcp_header(rest.first_chunk_mut().unwrap(), &segment);
        let ip = Ipv4HeaderSlice::from_slice(&bytes).unwrap().to_header();
        assert_eq!(ip.header_checksum, ip.calc_header_checksum());
        assert_eq!((ip.time_to_live, ip.dont_fragment, ip.total_len), (64, true, 40));
        let tcp = TcpHeaderSlice::from_slice(&bytes[20..]).unwrap().to_header();
        assert_eq!(tcp.checksum, tcp.calc_checksum_ipv4(&ip, &[]).unwrap());
        assert!(tcp.rst && tcp.ack && !tcp.syn);
        assert_eq!((tcp.sequence_number, tcp.acknowledgment_number), (7, 9));
    }

    #[test]
    fn frame_uses_the_family_of_its_addresses() {
        for (src, dst, len) in
            [("203.0.113.10", "192.0.2.1", 54), ("2001:db8::10", "2001:db8::1", 74)]
        {
            let addr = |text: &str| Addr::from(text.parse::<std::net::IpAddr>().unwrap());
            let (src, dst) = ((addr(src), 80), (addr(dst), 40000));
            let segment = BareSegment { src, dst, seq: 7, ack: 9, flags: TcpFlags(0x10) };
            let (bytes, got) = bare_frame(&segment, [1; 6], [2; 6]);
            assert_eq!(got, len);
            let packet = etherparse::SlicedPacket::from_ethernet(&bytes[..got]).unwrap();
            let Some(etherparse::TransportSlice::Tcp(tcp)) = packet.transport else { panic!() };
            let sum = match packet.net.unwrap() {
                etherparse::NetSlice::Ipv4(ip) => {
                    tcp.calc_checksum_ipv4(ip.header().source(), ip.header().destination())
                }
                etherparse::NetSlice::Ipv6(ip) => {
                    tcp.calc_checksum_ipv6(ip.header().source(), ip.header().destination())
                }
                _ => panic!(),
            };
            assert_eq!(tcp.checksum(), sum.unwrap());
            assert_eq!((tcp.source_port(), tcp.destination_port()), (80, 40000));
        }
    }

    #[test]
    fn icmp_error_has_valid_checksum() {
        for quote in [&b"even"[..], b"odd"] {
            let mut bytes = vec![0u8; 8];
            bytes.extend_from_slice(quote);
            let (header, _) = bytes.split_first_chunk_mut().unwrap();
            icmp_error_header(header, 3, 4, 1400, quote);
            let icmp = Icmpv4Slice::from_slice(&bytes).unwrap();
            assert_eq!(icmp.checksum(), icmp.icmp_type().calc_checksum(quote));
            assert_eq!(icmp.bytes5to8(), [0, 0, 0x05, 0x78]);
        }
    }
}
