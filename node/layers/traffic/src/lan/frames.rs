//! Parses and builds ARP (RFC 826, RFC 5227) and neighbour discovery (RFC 4861) frames. This module does no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_director::wire::checksum;
use holdfast_director::wire::ethernet::{HEADER_LEN, TYPE_IPV6};

pub use holdfast_node_os::interface::Mac;

/// The broadcast MAC address.
pub const BROADCAST: Mac = [0xff; 6];

/// The EtherType of ARP.
pub const TYPE_ARP: u16 = 0x0806;

/// The protocol number of ICMPv6.
pub const ICMP_V6: u8 = 58;

/// The ICMPv6 type of a neighbour solicitation.
pub const SOLICITATION: u8 = 135;

/// The ICMPv6 type of a neighbour advertisement.
pub const ADVERTISEMENT: u8 = 136;

/// The start of an ARP packet for IPv4 over Ethernet, up to the low byte of the operation.
const ARP_PREFIX: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;

/// The flags of a neighbour advertisement.
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The shortest Ethernet frame, without its checksum.
const MIN_FRAME: usize = 60;

/// An ARP or neighbour discovery message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's MAC address.
    pub mac: Mac,
    /// The address that the sender uses. `None` in a probe.
    pub sender: Option<IpAddr>,
    /// The address for which the sender requests the MAC address.
    pub target: Option<IpAddr>,
}

/// Formats a MAC address as `ip link` does.
pub fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// The multicast group to which hosts send their solicitations for an address.
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    Ipv6Addr::from_bits(group.to_bits() | (address.to_bits() & 0xff_ffff))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Parses a frame. Returns `None` unless it is a valid message from a unicast MAC address.
pub fn parse(frame: &[u8]) -> Option<Message> {
    let packet = frame.get(HEADER_LEN..)?;
    let message = match u16::from_be_bytes(field(frame, 12)?) {
        TYPE_ARP => parse_arp(packet)?,
        TYPE_IPV6 => parse_discovery(field(frame, 6)?, packet)?,
        _ => return None,
    };
    (message.mac[0] & 1 == 0 && message.mac != [0; 6]).then_some(message)
}

fn parse_arp(packet: &[u8]) -> Option<Message> {
    let operation = *packet.strip_prefix(&ARP_PREFIX)?.first()?;
    let (sender, target) =
        (IpAddr::from(field::<4>(packet, 14)?), IpAddr::from(field::<4>(packet, 24)?));
    matches!(operation, ARP_REQUEST | ARP_REPLY).then_some(Message {
        mac: field(packet, 8)?,
        sender: (!sender.is_unspecified()).then_some(sender),
        target: (operation == ARP_REQUEST && target != sender).then_some(target),
    })
}

fn parse_discovery(mac: Mac, packet: &[u8]) -> Option<Message> {
    let length = usize::from(u16::from_be_bytes(field(packet, 4)?));
    let (addresses, icmp) = (packet.get(8..40)?, packet.get(40..40 + length)?);
    // A hop limit of 255 proves that no router has forwarded the packet.
    if field::<2>(packet, 6)? != [ICMP_V6, 255] || !checksum::verifies(icmp_sum(addresses, icmp)) {
        return None;
    }
    let (source, target) = (IpAddr::from(field::<16>(packet, 8)?), field::<16>(icmp, 8)?.into());
    match field::<2>(icmp, 0)? {
        [SOLICITATION, 0] if !source.is_multicast() => {
            let sender = (!source.is_unspecified()).then_some(source);
            Some(Message { mac, sender, target: Some(target) })
        }
        [ADVERTISEMENT, 0] => Some(Message { mac, sender: Some(target), target: None }),
        _ => None,
    }
}

fn icmp_sum(addresses: &[u8], icmp: &[u8]) -> u64 {
    checksum::sum(addresses) + icmp.len() as u64 + u64::from(ICMP_V6) + checksum::sum(icmp)
}

/// Begins a frame.
pub fn ethernet_header(to: Mac, from: Mac, ether_type: u16) -> Vec<u8> {
    [&to[..], &from[..], &ether_type.to_be_bytes()[..]].concat()
}

fn arp(to: Mac, operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let mut frame = ethernet_header(to, sender.0, TYPE_ARP);
    frame.extend(ARP_PREFIX);
    frame.push(operation);
    for (mac, address) in [sender, target] {
        frame.extend(mac);
        frame.extend(address.octets());
    }
    frame.resize(MIN_FRAME, 0);
    frame
}

fn multicast(group: Ipv6Addr) -> (Mac, Ipv6Addr) {
    let [.., a, b, c, d] = group.octets();
    ([0x33, 0x33, a, b, c, d], group)
}

fn discovery(
    to: (Mac, Ipv6Addr),
    from: (Mac, Ipv6Addr),
    (kind, flags): (u8, u8),
    target: Ipv6Addr,
) -> Vec<u8> {
    let mut icmp = vec![kind, 0, 0, 0, flags, 0, 0, 0];
    icmp.extend(target.octets());
    // A probe has no source address, and must not have the link-layer address option.
    if !from.1.is_unspecified() {
        icmp.extend([if kind == SOLICITATION { 1 } else { 2 }, 1]);
        icmp.extend(from.0);
    }
    let addresses = [from.1.octets(), to.1.octets()].concat();
    let sum = checksum::finish(icmp_sum(&addresses, &icmp));
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut frame = ethernet_header(to.0, from.0, TYPE_IPV6);
    frame.extend([0x60, 0, 0, 0, 0, icmp.len() as u8, ICMP_V6, 255]);
    frame.extend(addresses);
    frame.extend(icmp);
    frame
}

fn v4(address: Option<IpAddr>) -> Ipv4Addr {
    match address {
        Some(IpAddr::V4(address)) => address,
        _ => Ipv4Addr::UNSPECIFIED,
    }
}

fn v6(address: Option<IpAddr>) -> Ipv6Addr {
    match address {
        Some(IpAddr::V6(address)) => address,
        _ => Ipv6Addr::UNSPECIFIED,
    }
}

/// Builds a request for the MAC address of `target`. Without `source` the request is a probe, which changes no cache.
pub fn request(own: Mac, source: Option<IpAddr>, target: IpAddr) -> Vec<u8> {
    match target {
        IpAddr::V4(target) => arp(BROADCAST, ARP_REQUEST, (own, v4(source)), ([0; 6], target)),
        IpAddr::V6(target) => {
            let to = multicast(solicited_node(target));
            discovery(to, (own, v6(source)), (SOLICITATION, 0), target)
        }
    }
}

/// Builds the reply to a request for `address`. `is_router` is set for an address that hosts may use as their gateway.
pub fn reply(own: Mac, address: IpAddr, is_router: bool, request: &Message) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => {
            arp(request.mac, ARP_REPLY, (own, address), (request.mac, v4(request.sender)))
        }
        IpAddr::V6(address) => {
            let (to, solicited) = match request.sender {
                Some(_) => ((request.mac, v6(request.sender)), SOLICITED),
                None => (multicast(ALL_NODES), 0),
            };
            let flags = OVERRIDE | solicited | if is_router { ROUTER } else { 0 };
            discovery(to, (own, address), (ADVERTISEMENT, flags), address)
        }
    }
}

/// The form of an announcement. Some hosts accept only gratuitous requests, some only replies, and some neither.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    /// An ARP request, as RFC 5227 specifies.
    Request,
    /// An ARP reply.
    Reply,
    /// An ordinary request for the gateway's MAC address, from the announced address. A host that answers a request
    /// must record its sender (RFC 826, RFC 4861 section 7.2.3).
    Question,
}

/// Builds a frame that makes hosts update their caches for `address`. A [`Form::Question`] becomes a gratuitous
/// request, for a LAN without another host.
pub fn announcement(own: Mac, address: IpAddr, form: Form, is_router: bool) -> Vec<u8> {
    match (address, form) {
        (IpAddr::V4(ip), Form::Request | Form::Question) => {
            arp(BROADCAST, ARP_REQUEST, (own, ip), ([0; 6], ip))
        }
        // Use `own` as the target MAC address too, because Linux exempts a gratuitous reply from `locktime` only if the
        // sender and target MAC addresses are equal.
        (IpAddr::V4(ip), Form::Reply) => arp(BROADCAST, ARP_REPLY, (own, ip), (own, ip)),
        (IpAddr::V6(_), _) => {
            reply(own, address, is_router, &Message { mac: own, sender: None, target: None })
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOST: Mac = [2, 0, 0, 0, 0, 1];
    const OWN: Mac = [2, 0, 0, 0, 0, 2];

    fn families() -> [(IpAddr, IpAddr); 2] {
        let pair = |host: &str, vip: &str| (host.parse().unwrap(), vip.parse().unwrap());
        [pair("192.0.2.1", "192.0.2.80"), pair("2001:db8::1", "2001:db8::12:3456")]
    }

    #[test]
    fn request_is_answered_to_its_sender() {
        for (host, vip) in families() {
            let asked = parse(&request(HOST, Some(host), vip)).unwrap();
            assert_eq!(asked, Message { mac: HOST, sender: Some(host), target: Some(vip) });
            let answer = reply(OWN, vip, false, &asked);
            assert_eq!(answer[..6], HOST);
            assert_eq!(parse(&answer), Some(Message { mac: OWN, sender: Some(vip), target: None }));
        }
    }

    #[test]
    fn probe_claims_no_address_but_announcement_does() {
        for (_, vip) in families() {
            let probe = parse(&request(HOST, None, vip));
            assert_eq!(probe, Some(Message { mac: HOST, sender: None, target: Some(vip) }));
            for frame in [Form::Request, Form::Reply].map(|f| announcement(OWN, vip, f, true)) {
                assert_eq!(frame[0] & 1, 1, "all hosts receive the frame");
                let claim = Message { mac: OWN, sender: Some(vip), target: None };
                assert_eq!(parse(&frame), Some(claim));
            }
        }
    }

    #[test]
    fn forwarded_or_damaged_solicitation_is_ignored() {
        let (host, vip) = families()[1];
        let frame = request(HOST, Some(host), vip);
        assert_eq!(frame[..6], [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
        for at in [21, 70] {
            let mut changed = frame.clone();
            changed[at] ^= 1;
            assert_eq!(parse(&changed), None, "byte {at}");
        }
        assert_eq!(parse(&request(BROADCAST, Some(host), vip)), None);
    }

    proptest! {
        #[test]
        fn damaged_frame_causes_no_panic(family in 0..2usize, at in 0..60usize, byte: u8, length in 0..90usize) {
            let (host, vip) = families()[family];
            let mut frame = request(HOST, Some(host), vip);
            frame[at] = byte;
            frame.truncate(length);
            parse(&frame);
        }
    }
}
