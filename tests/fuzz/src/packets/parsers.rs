//! Implements the `wire` fuzz target, which runs every packet parser over the same bytes.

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

/// Checks that a parsed quote contains the ports that it reports.
fn quote(data: &[u8]) {
    let Ok(quote) = Quote::parse(data) else { return };
    let ports = [quote.flow.src_port, quote.flow.dst_port].map(u16::to_be_bytes);
    assert_eq!(&data[quote.header_len..][..4], ports.as_flattened());
}
