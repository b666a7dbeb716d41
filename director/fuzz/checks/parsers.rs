//! Implements the `wire` fuzz target, which runs every packet parser over the same bytes.

use holdfast_director::wire::quote::Endpoints;
use holdfast_director::wire::{Ethernet, Icmp, Ip, Ipv4, Ipv6, Quote, Tcp, Udp, checksum};

use super::reference::{Packet, TCP, UDP};

/// Runs the IPv4 and IPv6 parsers, and the other header parsers, over `data`.
pub fn wire(data: &[u8]) {
    if let Ok(ethernet) = Ethernet::parse(data) {
        let _ = ethernet.ether_type();
        assert_eq!(ethernet.payload().len() + 14, data.len());
    }
    for ip in [Ipv4::parse(data), Ipv4::parse_truncated(data)].into_iter().flatten() {
        assert!(ip.header_len() + ip.payload().len() <= data.len());
        assert!((20..=60).contains(&ip.header_len()));
        let _ = (ip.checksum_ok(), ip.is_fragment(), ip.total_len());
    }
    if let Ok(tcp) = Tcp::parse(data) {
        let options: usize = tcp.options().flatten().map(|option| option.data.len() + 2).sum();
        assert!(options <= 40 && tcp.options().count() <= 40);
        assert!(tcp.sequence_len() as usize <= tcp.payload().len() + 2);
    }
    if let Ok(udp) = Udp::parse(data) {
        assert!(udp.payload().len() + 8 <= data.len());
    }
    if let Ok(icmp) = Icmp::parse(data) {
        let _ = (icmp.kind(), icmp.mtu(), icmp.checksum_ok());
    }
    quote(data);
    agrees_with_reference(data);
}

/// Checks that an independent reference parser agrees with the director about the headers and the checksum of every IP
/// packet that the director accepts.
fn agrees_with_reference(data: &[u8]) {
    for ipv6 in [false, true] {
        if let Ok(quoted) = Ip::quoted(ipv6, data) {
            assert!(quoted.header_len() + quoted.payload().len() <= data.len());
        }
    }
    let parsed = [Ipv4::parse(data).map(Ip::V4), Ipv6::parse(data).map(Ip::V6)];
    for ip in parsed.into_iter().flatten() {
        let packet = Packet::parse(data).expect("the reference parser accepts the packet");
        assert_eq!((ip.src(), ip.dst()), (packet.src.into(), packet.dst.into()));
        assert_eq!((ip.protocol(), ip.ttl()), (packet.protocol, packet.ttl));
        assert_eq!((ip.header_len(), ip.payload()), (packet.header.len(), packet.payload));
        assert_eq!(ip.fragment().map(|f| (f.id, f.offset, f.more)), packet.fragment);
        if let Some(valid) = packet.checksum_valid()
            && matches!(packet.protocol, TCP | UDP)
        {
            assert_eq!(checksum::transport_ok(&ip), valid);
        }
    }
}

/// Checks that rewriting the packet quoted in an ICMP error and then undoing the rewrite restores the original bytes,
/// and that `rewrite` returns the correct checksum difference.
fn quote(data: &[u8]) {
    let Ok(quote) = Quote::parse(data) else { return };
    let v4 = |addr: holdfast_schema::flow::Addr| addr.v4_octets().expect("quotes are IPv4");
    let before = Endpoints {
        src: v4(quote.flow.src),
        dst: v4(quote.flow.dst),
        src_port: quote.flow.src_port,
        dst_port: quote.flow.dst_port,
    };
    let other =
        Endpoints { src: [10, 9, 0, 1], dst: [10, 1, 0, 2], src_port: 2048, dst_port: 8080 };
    let mut bytes = data.to_vec();
    let delta = quote.rewrite(&mut bytes, &other).expect("a parsed quote can be rewritten");
    assert_eq!(
        delta.apply(checksum::finish(checksum::sum(data) + 1)),
        checksum::finish(checksum::sum(&bytes) + 1),
        "`rewrite` returns the correct checksum difference"
    );
    let middle = Quote::parse(&bytes).expect("the rewritten quote is valid");
    assert_eq!((middle.flow.src_port, middle.flow.dst_port), (2048, 8080));
    let _ = middle.rewrite(&mut bytes, &before).expect("a parsed quote can be rewritten");
    // Zero has two forms in ones' complement, so undoing the rewrite may leave a checksum in the other form.
    let checksum_offsets = [10, quote.header_len + 6, quote.header_len + 16];
    for (at, (left, right)) in data.iter().zip(&bytes).enumerate() {
        let zero = checksum_offsets.iter().any(|offset| at == *offset || at == offset + 1);
        assert!(left == right || zero && left ^ right == 0xff, "byte {at}");
    }
}
