//! Parses ICMP messages for IPv4 (RFC 792).

use super::{WireError, be16, checksum};

/// The length in bytes of an ICMP header: type, code, checksum, and four bytes whose meaning depends on the type.
pub const HEADER_LEN: usize = 8;

/// Type of an echo reply.
pub const ECHO_REPLY: u8 = 0;
/// Type of destination unreachable.
pub const UNREACHABLE: u8 = 3;
/// Code of "fragmentation needed and DF set" (RFC 1191).
pub const CODE_FRAGMENTATION_NEEDED: u8 = 4;
/// Type and code of "no route", in ICMP and in ICMPv6.
pub const NO_ROUTE: [[u8; 2]; 2] = [[UNREACHABLE, 0], [1, 0]];

/// Type and code of "port unreachable".
pub const PORT_UNREACHABLE: [u8; 2] = [UNREACHABLE, 3];
/// Type and code of "port unreachable" in ICMPv6 (RFC 4443 section 3.1).
pub const PORT_UNREACHABLE_V6: [u8; 2] = [1, 4];
/// Type of "packet too big" in ICMPv6 (RFC 4443 section 3.2).
pub const TOO_BIG_V6: u8 = 2;
/// Type of an echo request.
pub const ECHO_REQUEST: u8 = 8;
/// Type of an echo request in ICMPv6 (RFC 4443).
pub const ECHO_REQUEST_V6: u8 = 128;
/// Type of an echo reply in ICMPv6.
pub const ECHO_REPLY_V6: u8 = 129;
/// Type of time exceeded.
pub const TIME_EXCEEDED: u8 = 11;

/// The kinds of ICMP message that the director distinguishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IcmpKind {
    /// An echo request.
    EchoRequest,
    /// An echo reply.
    EchoReply,
    /// Destination unreachable, which includes "fragmentation needed". The message quotes a packet.
    Unreachable,
    /// Time exceeded. The message quotes a packet.
    TimeExceeded,
    /// Anything else.
    Other,
}

/// An ICMP message with a complete header.
#[derive(Clone, Copy, Debug)]
pub struct Icmp<'a> {
    header: &'a [u8; HEADER_LEN],
    body: &'a [u8],
}

impl<'a> Icmp<'a> {
    /// Splits header and body. The checksum is verified separately.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Icmp<'a>, WireError> {
        let (header, body) = bytes.split_first_chunk().ok_or(WireError::IcmpShort)?;
        Ok(Icmp { header, body })
    }

    /// What kind of message this is.
    #[inline]
    pub fn kind(&self) -> IcmpKind {
        match (self.header[0], self.header[1]) {
            (ECHO_REQUEST, 0) => IcmpKind::EchoRequest,
            (ECHO_REPLY, 0) => IcmpKind::EchoReply,
            (UNREACHABLE, _) => IcmpKind::Unreachable,
            (TIME_EXCEEDED, _) => IcmpKind::TimeExceeded,
            _ => IcmpKind::Other,
        }
    }

    /// The next-hop MTU of a "fragmentation needed" error (RFC 1191 section 4), or `None` for any other message. Old
    /// routers report an MTU of 0.
    pub fn mtu(&self) -> Option<u16> {
        (self.header[0] == UNREACHABLE && self.header[1] == CODE_FRAGMENTATION_NEEDED)
            .then(|| be16!(self.header, 6))
    }

    /// Whether the checksum is valid.
    pub fn checksum_ok(&self) -> bool {
        checksum::verifies(checksum::sum(self.header) + checksum::sum(self.body))
    }

    /// All bytes after the header. In an error message, this is the quoted packet.
    #[inline]
    pub fn body(&self) -> &'a [u8] {
        self.body
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::icmpv4::DestUnreachableHeader;
    use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type};

    fn encoded(icmp: Icmpv4Type, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        Icmpv4Header::with_checksum(icmp, body).write(&mut bytes).unwrap();
        bytes.extend_from_slice(body);
        bytes
    }

    #[test]
    fn parsed_kinds_match_independent_encoder() {
        let echo = IcmpEchoHeader { id: 1, seq: 2 };
        let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1400 };
        for (icmp, kind, mtu) in [
            (Icmpv4Type::EchoRequest(echo), IcmpKind::EchoRequest, None),
            (Icmpv4Type::EchoReply(echo), IcmpKind::EchoReply, None),
            (Icmpv4Type::DestinationUnreachable(needed), IcmpKind::Unreachable, Some(1400)),
            (
                Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port),
                IcmpKind::Unreachable,
                None,
            ),
            (
                Icmpv4Type::TimeExceeded(
                    etherparse::icmpv4::TimeExceededCode::TtlExceededInTransit,
                ),
                IcmpKind::TimeExceeded,
                None,
            ),
        ] {
            let mut bytes = encoded(icmp, b"odd");
            let view = Icmp::parse(&bytes).unwrap();
            assert_eq!((view.kind(), view.mtu()), (kind, mtu));
            assert!(view.checksum_ok());
            bytes[9] ^= 0x10;
            assert!(!Icmp::parse(&bytes).unwrap().checksum_ok());
        }
        assert_eq!(Icmp::parse(&[8, 0, 0, 0, 0, 0, 0]).err(), Some(WireError::IcmpShort));
        assert_eq!(Icmp::parse(&[13, 0, 0, 0, 0, 0, 0, 0]).unwrap().kind(), IcmpKind::Other);
    }
}
