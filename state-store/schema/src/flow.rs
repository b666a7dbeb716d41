//! Defines flow keys. A flow key is the 5-tuple of one direction of a session, and has the same form for IPv4 and IPv6.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The transport protocol of a flow.
// The discriminant is the IP protocol number.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

impl Protocol {
    /// The protocol with this IP protocol number, if Holdfast forwards it.
    pub fn from_number(number: u8) -> Option<Protocol> {
        match number {
            6 => Some(Protocol::Tcp),
            17 => Some(Protocol::Udp),
            _ => None,
        }
    }

    /// The IP protocol number.
    #[inline]
    pub fn number(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        })
    }
}

/// An IP address in 16 bytes. An IPv6 address is stored unchanged, and an IPv4 address is stored in its mapped form
/// (`::ffff:a.b.c.d`, RFC 4291 section 2.5.5.2).
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Encode, Decode)]
#[repr(transparent)]
pub struct Addr(pub [u8; 16]);

impl Addr {
    /// Builds the IPv4-mapped address from the four bytes of an IPv4 address.
    #[inline]
    pub fn from_v4_octets(octets: [u8; 4]) -> Addr {
        let [a, b, c, d] = octets;
        Addr([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, a, b, c, d])
    }

    /// The four IPv4 address bytes, if this is a mapped IPv4 address.
    #[inline]
    pub fn v4_octets(&self) -> Option<[u8; 4]> {
        let number = u128::from_be_bytes(self.0);
        (number >> 32 == 0xffff).then(|| (number as u32).to_be_bytes())
    }

    /// Whether this is a mapped IPv4 address.
    #[inline]
    pub fn is_v4(&self) -> bool {
        self.v4_octets().is_some()
    }

    /// Converts the address to the standard library's `IpAddr`.
    pub fn to_ip(self) -> IpAddr {
        match self.v4_octets() {
            Some(octets) => IpAddr::V4(Ipv4Addr::from(octets)),
            None => IpAddr::V6(Ipv6Addr::from(self.0)),
        }
    }
}

impl From<IpAddr> for Addr {
    fn from(ip: IpAddr) -> Addr {
        match ip {
            IpAddr::V4(v4) => Addr::from_v4_octets(v4.octets()),
            IpAddr::V6(v6) => Addr(v6.octets()),
        }
    }
}

impl From<Ipv4Addr> for Addr {
    fn from(ip: Ipv4Addr) -> Addr {
        Addr::from_v4_octets(ip.octets())
    }
}

impl fmt::Display for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_ip().fmt(f)
    }
}

impl fmt::Debug for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The first byte of multicast addresses (RFC 4291 section 2.7).
const MULTICAST_FIRST_BYTE: u8 = 0xff;

/// One direction of a session as it appears on the wire: source, destination, protocol.
///
/// A full-NAT session has two keys. The *client* key matches packets from the client to the VIP. The *reply* key
/// matches packets from the backend to the LIP and port that the director uses as its source. Ports are in host byte
/// order.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Encode, Decode)]
pub struct FlowKey {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// Source port.
    pub src_port: u16,
    /// Destination port.
    pub dst_port: u16,
    /// Transport protocol.
    pub protocol: Protocol,
}

impl FlowKey {
    /// A key from two socket addresses.
    pub fn new(protocol: Protocol, src: SocketAddr, dst: SocketAddr) -> FlowKey {
        FlowKey {
            src: src.ip().into(),
            dst: dst.ip().into(),
            src_port: src.port(),
            dst_port: dst.port(),
            protocol,
        }
    }

    /// The same flow seen in the other direction.
    #[inline]
    #[must_use]
    pub fn reversed(&self) -> FlowKey {
        FlowKey {
            src: self.dst,
            dst: self.src,
            src_port: self.dst_port,
            dst_port: self.src_port,
            protocol: self.protocol,
        }
    }

    /// Builds the key that all fragments of a packet share. Fragments need such a key because only the first fragment
    /// has ports. The destination in a fragment key is changed to a multicast address, so a fragment key cannot collide
    /// with a flow's key. For IPv6, a fragment key does not include the protocol (RFC 8200 section 4.5).
    #[must_use]
    pub fn of_fragment(src: Addr, dst: Addr, protocol: Protocol, identification: u32) -> FlowKey {
        let mut marked = dst;
        marked.0[1] ^= dst.0[0];
        marked.0[0] = MULTICAST_FIRST_BYTE;
        FlowKey {
            src,
            dst: marked,
            src_port: (identification >> 16) as u16,
            dst_port: identification as u16,
            protocol: if src.is_v4() { protocol } else { Protocol::Udp },
        }
    }

    /// Whether this is a fragment key ([`FlowKey::of_fragment`]).
    #[inline]
    pub fn is_fragment(&self) -> bool {
        self.dst.0[0] == MULTICAST_FIRST_BYTE
    }

    /// Recovers the destination address from a fragment key, given the first byte of the address.
    #[must_use]
    pub fn fragment_dst(&self, first: u8) -> Addr {
        let mut dst = self.dst;
        dst.0[1] ^= first;
        dst.0[0] = first;
        dst
    }

    /// Source as a socket address.
    pub fn source(&self) -> SocketAddr {
        SocketAddr::new(self.src.to_ip(), self.src_port)
    }

    /// Destination as a socket address.
    pub fn destination(&self) -> SocketAddr {
        SocketAddr::new(self.dst.to_ip(), self.dst_port)
    }
}

impl fmt::Display for FlowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} > {}", self.protocol, self.source(), self.destination())
    }
}

impl fmt::Debug for FlowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_ipv4_address_round_trips() {
        let ip: IpAddr = "192.0.2.7".parse().unwrap();
        let addr = Addr::from(ip);
        assert!(addr.is_v4());
        assert_eq!(addr.to_ip(), ip);
        assert_eq!(addr.to_string(), "192.0.2.7");
        let six: IpAddr = "2001:db8::1".parse().unwrap();
        assert_eq!(Addr::from(six).v4_octets(), None);
        assert_eq!(Addr::from(six).to_ip(), six);
    }

    #[test]
    fn fragment_key_preserves_destination() {
        let addr = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
        for dst in ["203.0.113.10", "2001:db8::1", "fd12::9", "64:ff9b::1", "::2"] {
            let dst = addr(dst);
            let key = FlowKey::of_fragment(addr("192.0.2.1"), dst, Protocol::Tcp, 0x0001_0002);
            assert!(key.is_fragment() && !key.dst.is_v4());
            assert_eq!((key.src_port, key.dst_port, key.protocol), (1, 2, Protocol::Tcp));
            assert_eq!(key.fragment_dst(dst.0[0]), dst);
        }
        let key_for_protocol =
            |protocol| FlowKey::of_fragment(addr("2001:db8::9"), addr("::2"), protocol, 1);
        assert_eq!(key_for_protocol(Protocol::Tcp), key_for_protocol(Protocol::Udp));
    }

    #[test]
    fn reversing_twice_restores_key() {
        let key = FlowKey::new(
            Protocol::Tcp,
            "192.0.2.1:40000".parse().unwrap(),
            "203.0.113.10:80".parse().unwrap(),
        );
        assert_ne!(key.reversed(), key);
        assert_eq!(key.reversed().reversed(), key);
        assert_eq!(key.to_string(), "tcp 192.0.2.1:40000 > 203.0.113.10:80");
    }
}
