//! Parses the packet that an ICMP error quotes (RFC 5508 section 4).

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::{Ipv4, WireError};

/// The number of transport header bytes that every quote includes (RFC 792).
const QUOTED_L4: usize = 8;

/// A quoted packet that is long enough to include its ports.
#[derive(Clone, Copy, Debug)]
pub struct Quote {
    /// The flow of the quoted packet, as it was on the wire. The flow's source is the address from which a director
    /// sent the packet.
    pub flow: FlowKey,
    /// The length in bytes of the quoted IPv4 header.
    pub header_len: usize,
}

impl Quote {
    /// Parses the body of an ICMP error. As RFC 5508 REQ-3 requires, the quoted IP checksum must be valid, IP options
    /// are skipped, and the quoted transport checksum is not validated.
    pub fn parse(body: &[u8]) -> Result<Quote, WireError> {
        let ip = Ipv4::parse_truncated(body).map_err(|_| WireError::QuoteMalformed)?;
        if !ip.checksum_ok() {
            return Err(WireError::QuoteMalformed);
        }
        if ip.is_later_fragment() {
            return Err(WireError::QuoteFragment);
        }
        let protocol = Protocol::from_number(ip.protocol()).ok_or(WireError::QuoteProtocol)?;
        let ports = ip.payload().first_chunk::<QUOTED_L4>().ok_or(WireError::QuoteMalformed)?;
        Ok(Quote {
            flow: FlowKey {
                src: Addr::from_v4_octets(ip.src()),
                dst: Addr::from_v4_octets(ip.dst()),
                src_port: super::be16!(ports, 0),
                dst_port: super::be16!(ports, 2),
                protocol,
            },
            header_len: ip.header_len(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::PacketBuilder;

    fn quoted(udp: bool, ttl: u8) -> Vec<u8> {
        let builder = PacketBuilder::ipv4([203, 0, 113, 10], [192, 0, 2, 1], ttl);
        let mut bytes = Vec::new();
        if udp {
            builder.udp(53, 40000).write(&mut bytes, b"payload").unwrap();
        } else {
            builder.tcp(80, 40000, 5, 6).write(&mut bytes, b"payload").unwrap();
        }
        bytes
    }

    #[test]
    fn flow_key_is_parsed_from_tcp_and_udp_quotes() {
        for (udp, port, protocol) in [(true, 53, Protocol::Udp), (false, 80, Protocol::Tcp)] {
            let quote = Quote::parse(&quoted(udp, 1)[..28]).unwrap();
            assert_eq!((quote.flow.src_port, quote.flow.dst_port), (port, 40000));
            assert_eq!(quote.flow.protocol, protocol);
            assert_eq!(quote.flow.src.to_string(), "203.0.113.10");
        }
    }

    #[test]
    fn each_malformation_returns_its_error() {
        let good = quoted(true, 1);
        assert_eq!(Quote::parse(&good[..27]).err(), Some(WireError::QuoteMalformed));
        let changed = |at: usize, value: u8| {
            let mut bytes = good.clone();
            bytes[at] = value;
            let check = crate::wire::checksum::finish(
                crate::wire::checksum::sum(&bytes[..10])
                    + crate::wire::checksum::sum(&bytes[12..20]),
            );
            bytes[10..12].copy_from_slice(&check.to_be_bytes());
            Quote::parse(&bytes).err()
        };
        assert_eq!(changed(8, 3), None);
        assert_eq!(changed(0, 0x65), Some(WireError::QuoteMalformed));
        assert_eq!(changed(7, 1), Some(WireError::QuoteFragment));
        assert_eq!(changed(9, 47), Some(WireError::QuoteProtocol));
        let mut damaged = good.clone();
        damaged[8] ^= 1;
        assert_eq!(Quote::parse(&damaged).err(), Some(WireError::QuoteMalformed));
    }
}
