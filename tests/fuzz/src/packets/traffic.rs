//! Builds well-formed frames from the bytes of a fuzz script.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::flow::Protocol;

use super::reference::{FRAGMENT, ICMP, ICMPV6, Packet, UDP, checksum, octets};
use crate::support::packet::{ACK, FIN, SYN};
use crate::support::{MAC_ME, MAC_ROUTER};

/// A reader for the bytes of one script step. Reads past the end return zeros.
pub struct Input<'a>(pub &'a [u8]);

impl Input<'_> {
    pub fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    pub fn array<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.byte())
    }
}

/// Describes a segment or datagram to send. Sequence numbers are given relative to the current state of the flow.
#[derive(Clone, Copy)]
pub struct Spec<'a> {
    /// A combination of the flag constants from [`Spec::BACKEND`] to [`Spec::LAST_HOP`].
    pub flow_bits: u8,
    pub flags: u8,
    /// The distance from the sender's next sequence number.
    pub seq: i16,
    /// The distance from the sender's current acknowledgement number.
    pub ack: i16,
    /// The length of the payload, in bytes.
    pub len: u16,
    /// The size of the first fragment in units of 8 bytes, or 0 for an unfragmented packet.
    pub first_fragment: u8,
    /// Controls how the fragments arrive. The list of fragments is rotated by the value of the low four bits. The high
    /// four bits are the flags from [`Spec::REVERSED`] to [`Spec::OVERLAPPING`].
    pub order: u8,
    /// The low four bits give the number of IPv4 option words or the size of an IPv6 extension header. The high bits
    /// select the type of the extension header.
    pub extension: u8,
    /// TCP options; at most 40 bytes are used.
    pub options: &'a [u8],
}

impl Default for Spec<'_> {
    fn default() -> Self {
        Spec::decode(&[])
    }
}

impl Spec<'_> {
    pub const BACKEND: u8 = 1;
    pub const SECOND_CLIENT: u8 = 2;
    pub const UDP: u8 = 4;
    pub const MAY_FRAGMENT: u8 = 8;
    pub const NO_CHECKSUM: u8 = 16;
    /// The `seq` and `ack` distances are in units of 65,536.
    pub const FAR_SEQ: u8 = 32;
    pub const FAR_ACK: u8 = 64;
    pub const LAST_HOP: u8 = 128;

    pub const REVERSED: u8 = 16;
    pub const ONE_BATCH: u8 = 32;
    pub const ONE_LOST: u8 = 64;
    /// The second fragment begins inside the first one.
    pub const OVERLAPPING: u8 = 128;

    pub fn decode(bytes: &[u8]) -> Spec<'_> {
        let mut input = Input(bytes);
        Spec {
            flow_bits: input.byte(),
            flags: input.byte() ^ ACK,
            seq: i16::from_be_bytes(input.array()),
            ack: i16::from_be_bytes(input.array()),
            len: u16::from_be_bytes(input.array()) % 4_096,
            first_fragment: input.byte(),
            order: input.byte(),
            extension: input.byte(),
            options: &input.0[..input.0.len().min(40)],
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let (seq, ack, len) =
            (self.seq.to_be_bytes(), self.ack.to_be_bytes(), self.len.to_be_bytes());
        let layout = [self.first_fragment, self.order, self.extension];
        [&[self.flow_bits, self.flags ^ ACK][..], &seq, &ack, &len, &layout, self.options].concat()
    }

    pub fn has(&self, bit: u8) -> bool {
        self.flow_bits & bit != 0
    }

    /// The index of the flow (one of four) that this packet belongs to.
    pub fn flow(&self) -> usize {
        usize::from(self.flow_bits >> 1 & 3)
    }

    pub fn protocol(&self) -> Protocol {
        if self.has(Spec::UDP) { Protocol::Udp } else { Protocol::Tcp }
    }

    pub fn seq_ack(&self, seq: u32, ack: u32) -> (u32, u32) {
        let distance = |by: i16, far| i32::from(by) << if self.has(far) { 16 } else { 0 };
        (
            seq.wrapping_add_signed(distance(self.seq, Spec::FAR_SEQ)),
            ack.wrapping_add_signed(distance(self.ack, Spec::FAR_ACK)),
        )
    }

    /// The transport header, without its checksum, and the data.
    fn transport(&self, ports: (u16, u16), (seq, ack): (u32, u32)) -> Vec<u8> {
        let mut l4 = [ports.0.to_be_bytes(), ports.1.to_be_bytes()].concat();
        if self.has(Spec::UDP) {
            l4.extend([(8 + self.len).to_be_bytes(), [0; 2]].concat());
        } else {
            let words = 5 + self.options.len().div_ceil(4);
            l4.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
            l4.extend([(words as u8) << 4, self.flags, 0x20, 0, 0, 0, 0, 0]);
            l4.extend(self.options);
            l4.resize(words * 4, 1);
        }
        l4.extend((0..self.len).map(|n| (n % 251) as u8));
        l4
    }

    /// The frames of the packet, in the order of their arrival.
    pub fn frames(
        &self,
        (src, dst): (SocketAddr, SocketAddr),
        seq_ack: (u32, u32),
        id: u16,
    ) -> Vec<Vec<u8>> {
        let header = Header {
            endpoints: (src.ip(), dst.ip()),
            protocol: self.protocol().number(),
            ttl: if self.has(Spec::LAST_HOP) { 1 } else { 60 },
            id,
            dont_fragment: !self.has(Spec::MAY_FRAGMENT),
            extension: self.extension,
        };
        let l4 = self.transport((src.port(), dst.port()), seq_ack);
        let mut whole = header.frame(None, &l4);
        if !(self.has(Spec::UDP) && self.has(Spec::NO_CHECKSUM) && src.is_ipv4()) {
            set_transport_checksum(&mut whole[14..]);
        }
        let first = usize::from(self.first_fragment) * 8;
        if first == 0 || first >= l4.len() {
            return vec![whole];
        }
        let l4 = &whole[whole.len() - l4.len()..];
        let second =
            if self.order & Spec::OVERLAPPING != 0 { (first / 16 * 8).max(8) } else { first };
        let later = (second..l4.len()).step_by(1_400).map(|at| at..l4.len().min(at + 1_400));
        let mut frames: Vec<Vec<u8>> = std::iter::once(0..first)
            .chain(later)
            .map(|part| header.frame(Some((part.start, part.end < l4.len())), &l4[part]))
            .collect();
        let rotation = usize::from(self.order & 15) % frames.len();
        frames.rotate_left(rotation);
        if self.order & Spec::REVERSED != 0 {
            frames.reverse();
        }
        if self.order & Spec::ONE_LOST != 0 {
            frames.pop();
        }
        frames
    }
}

/// A segment's length in sequence space.
pub fn sequence_len(flags: u8, data: usize) -> u32 {
    data as u32 + (flags & (SYN | FIN)).count_ones()
}

struct Header {
    endpoints: (IpAddr, IpAddr),
    protocol: u8,
    ttl: u8,
    id: u16,
    dont_fragment: bool,
    extension: u8,
}

impl Header {
    /// Builds a frame. For a fragment, `fragment` holds the offset of the payload and the more-fragments flag.
    fn frame(&self, fragment: Option<(usize, bool)>, payload: &[u8]) -> Vec<u8> {
        let (offset, more) = fragment.map_or((0, 0), |(at, more)| (at as u16, u16::from(more)));
        let addresses = [octets(self.endpoints.0), octets(self.endpoints.1)].concat();
        let size = self.extension & 15;
        let mut ip = Vec::new();
        if self.endpoints.0.is_ipv4() {
            let words = 5 + size.min(10);
            let dont_fragment = u16::from(self.dont_fragment && fragment.is_none());
            let fragment_field = dont_fragment << 14 | more << 13 | (offset / 8);
            ip.extend([0x40 | words, 0, 0, 0]);
            ip.extend([self.id.to_be_bytes(), fragment_field.to_be_bytes()].concat());
            ip.extend([self.ttl, self.protocol, 0, 0]);
            ip.extend(addresses);
            ip.resize(usize::from(words) * 4, 1);
        } else {
            let (mut next, mut extensions) = (self.protocol, Vec::new());
            // An unfragmented packet that has a fragment header is an atomic fragment (RFC 6946).
            let kind = [0, 43, 60, FRAGMENT][usize::from(self.extension >> 4 & 3)];
            if fragment.is_some() || kind == FRAGMENT {
                extensions.extend([std::mem::replace(&mut next, FRAGMENT), 0]);
                extensions.extend(
                    [(offset | more).to_be_bytes(), [0; 2], self.id.to_be_bytes()].concat(),
                );
            }
            if size > 0 && kind != FRAGMENT {
                let mut header = vec![0; usize::from(size) * 8];
                (header[0], header[1]) = (std::mem::replace(&mut next, kind), size - 1);
                extensions.splice(..0, header);
            }
            ip.extend([0x60, 0, 0, 0, 0, 0, next, self.ttl]);
            ip.extend([addresses, extensions].concat());
        }
        ip.extend(payload);
        set_length(&mut ip);
        in_frame(&ip)
    }
}

fn in_frame(ip: &[u8]) -> Vec<u8> {
    let ipv6 = ip.first().is_some_and(|byte| byte >> 4 == 6);
    [&MAC_ME[..], &MAC_ROUTER, if ipv6 { &[0x86, 0xdd] } else { &[8, 0] }, ip].concat()
}

fn set_header_checksum(ip: &mut [u8]) {
    let length = usize::from(ip.first().copied().unwrap_or(0) & 15) * 4;
    if let Some(header) = ip.get_mut(..length).filter(|header| length >= 20 && header[0] >> 4 == 4)
    {
        header[10..12].fill(0);
        let sum = checksum(&[header]);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Sets the packet's length field to its actual length, and recomputes the IPv4 header checksum.
fn set_length(ip: &mut [u8]) {
    let length = ip.len() as u16;
    match (ip.first().map(|byte| byte >> 4), length) {
        (Some(4), 20..) => ip[2..4].copy_from_slice(&length.to_be_bytes()),
        (Some(6), 40..) => ip[4..6].copy_from_slice(&(length - 40).to_be_bytes()),
        _ => {}
    }
    set_header_checksum(ip);
}

fn set_transport_checksum(ip: &mut [u8]) -> Option<()> {
    let packet = Packet::parse(ip)?;
    let (at, is_udp) =
        (packet.header.len() + packet.transport_checksum()?.0, packet.protocol == UDP);
    ip[at..at + 2].fill(0);
    let (_, sum) = Packet::parse(ip)?.transport_checksum()?;
    let sum = if sum == 0 && is_udp { 0xffff } else { sum };
    ip[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    Some(())
}

/// Builds a frame around this IP packet, and corrects the packet's length and checksums.
pub fn corrected(ip: &[u8]) -> Vec<u8> {
    let mut ip = ip.to_vec();
    set_length(&mut ip);
    let icmp = Packet::parse(&ip).filter(|packet| packet.protocol == ICMP);
    if let Some(quote) = icmp.map(|packet| packet.header.len() + 8).and_then(|at| ip.get_mut(at..))
    {
        set_header_checksum(quote);
    }
    set_transport_checksum(&mut ip);
    in_frame(&ip)
}

/// Builds a router's ICMP error about the frame `about`. `bytes` holds a selector for the ICMP type, the code, the MTU
/// (two bytes), and the length of the quoted packet in units of 4 bytes. A length of 0 means 548 bytes.
pub fn icmp_error(about: &[u8], bytes: &[u8]) -> Option<Vec<u8>> {
    let [kind, code, high, low, quoted] = Input(bytes).array();
    let to = Packet::in_frame(about)?.src;
    let (router, protocol, kinds) = match to {
        IpAddr::V4(_) => (IpAddr::from([172, 16, 5, 1]), ICMP, [3, 3, 11, 12]),
        IpAddr::V6(_) => (IpAddr::from([0x20u8; 16]), ICMPV6, [2, 1, 3, 4]),
    };
    let quoted = if quoted == 0 { 548 } else { usize::from(quoted) * 4 };
    let head = [kinds[usize::from(kind & 3)], code, 0, 0, 0, 0, high, low];
    let message = [&head, &about[14..about.len().min(14 + quoted)]].concat();
    let header = Header {
        endpoints: (router, to),
        protocol,
        ttl: 50,
        id: 0,
        dont_fragment: true,
        extension: 0,
    };
    let mut frame = header.frame(None, &message);
    set_transport_checksum(&mut frame[14..]);
    Some(frame)
}
