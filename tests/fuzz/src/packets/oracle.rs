//! Checks the invariants that every frame sent by the director must satisfy.
//!
//! A parked packet is held in memory, usually while the director queries other directors for its session. TOA is a TCP
//! option (kind 254) that passes the client's address to the backend.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_director::session::SessionTable;
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionSink};

use super::reference::{ICMP, ICMPV6, Packet, TCP, UDP, checksum, octets};
use super::setup::{LISTENER, Setup};
use crate::support::MAC_ME;

const TOA: u8 = 254;
const GUE_PORT: u16 = 6_080;
const MTU: usize = 1_500;

/// Records which cases a fuzz script reached. A test uses these flags to show that the seed inputs exercise
/// every check.
#[derive(Clone, Copy, Default, Debug)]
pub struct Coverage {
    pub established: bool,
    pub tunnelled: bool,
    pub reassembled: bool,
    pub icmp: bool,
    pub toa: bool,
}

/// The fragments of a packet, keyed by offset. Each value holds the more-fragments flag and the fragment's payload.
type Fragments = BTreeMap<usize, (bool, Vec<u8>)>;

pub struct Oracle {
    setup: Setup,
    /// Whether every packet received so far had a valid checksum. When the director sends a frame that was parked, the
    /// oracle cannot tell which received frame it came from. So the checksum of such a frame is checked only while this
    /// flag is true.
    all_valid: bool,
    fragments: BTreeMap<(IpAddr, IpAddr, u8, u32), Fragments>,
    pub coverage: Coverage,
}

fn has_valid_checksum(frame: &[u8]) -> bool {
    Packet::in_frame(frame).and_then(|packet| packet.checksum_valid()) == Some(true)
}

/// The options of a TCP header with their offsets. Like a receiver, this function stops at the end-of-list option or at
/// the first malformed option.
pub fn options(header: &[u8]) -> Vec<(usize, &[u8])> {
    let (mut found, mut at) = (Vec::new(), 20);
    loop {
        let length = match header[at..] {
            [1, ..] => 1,
            [2..=255, length @ 2..=40, ..] => usize::from(length),
            _ => return found,
        };
        let Some(option) = header.get(at..at + length) else { return found };
        found.push((at, option));
        at += length;
    }
}

impl Oracle {
    pub fn new(setup: Setup) -> Oracle {
        Oracle { setup, all_valid: true, fragments: BTreeMap::new(), coverage: Coverage::default() }
    }

    /// Records a received frame that may be damaged.
    pub fn note_arbitrary(&mut self, frame: &[u8]) {
        self.all_valid &= has_valid_checksum(frame);
    }

    /// Discards the collected fragments, so that a later packet may reuse their IP identification.
    pub fn forget_fragments(&mut self) {
        self.fragments.clear();
    }

    /// Checks a frame that the director sent. `received` is the input frame that produced it, or `None` if the input
    /// frame was parked.
    pub fn check(&mut self, table: &SessionTable, received: Option<&[u8]>, sent: &[u8]) {
        let packet = Packet::in_frame(sent).unwrap_or_else(|| panic!("malformed: {sent:02x?}"));
        assert_eq!(sent[6..12], MAC_ME);
        let is_icmp = matches!(packet.protocol, ICMP | ICMPV6);
        assert!(is_icmp || packet.header.len() + packet.payload.len() <= MTU, "exceeds the MTU");
        self.coverage.icmp |= is_icmp;
        let was_valid = self.all_valid || received.is_some_and(has_valid_checksum);
        match self.decapsulate(&packet) {
            Some(inner) => {
                self.coverage.tunnelled = true;
                // GUE's checksum is derived from the inner checksum, so it is wrong if the inner packet was damaged.
                self.check_checksums(&packet, was_valid);
                self.check_checksums(&inner, was_valid);
            }
            None => self.check_checksums(&packet, was_valid),
        }
        if packet.protocol == TCP {
            self.check_toa(table, &packet);
        }
    }

    fn decapsulate<'a>(&self, outer: &Packet<'a>) -> Option<Packet<'a>> {
        let is_gue = || {
            let to_port = outer.endpoints().is_some_and(|(_, dst)| dst.port() == GUE_PORT);
            to_port && outer.dst == self.setup.backend().ip() && Setup::is_own_lip(outer.src)
        };
        let shim = match outer.protocol {
            4 | 41 => 0,
            47 => 4,
            UDP if self.setup.mode == ForwardingMode::DsrTunnel && is_gue() => 8,
            _ => return None,
        };
        let inner = Packet::parse(&outer.payload[shim..]).expect("a tunnel carries an IP packet");
        assert_eq!(shim + inner.header.len() + inner.payload.len(), outer.payload.len());
        Some(inner)
    }

    fn check_checksums(&mut self, packet: &Packet<'_>, was_valid: bool) {
        assert!(packet.ttl > 0, "{packet:02x?}");
        assert!(packet.src.is_ipv6() || checksum(&[packet.header]) == 0, "{packet:02x?}");
        let Some((id, offset, more)) = packet.fragment else {
            let valid = packet.checksum_valid() != Some(false);
            assert!(valid || !was_valid, "the checksum became invalid: {packet:02x?}");
            return;
        };
        let parts =
            self.fragments.entry((packet.src, packet.dst, packet.protocol, id)).or_default();
        parts.insert(offset, (more, packet.payload.to_vec()));
        let mut whole = Vec::new();
        for (offset, (more, bytes)) in parts.iter() {
            if *offset != whole.len() {
                return;
            }
            whole.extend(bytes);
            if !more && self.all_valid {
                let whole = Packet { fragment: None, payload: &whole, ..*packet };
                assert_eq!(whole.checksum_valid(), Some(true), "reassembled: {whole:02x?}");
                self.coverage.reassembled = true;
                return;
            }
        }
    }

    /// Checks that, with full NAT, a backend receives option 254 only if the director added it. The session must belong
    /// to a `toa` listener, and the option must come first and hold the address of the session's client.
    fn check_toa(&mut self, table: &SessionTable, packet: &Packet<'_>) {
        if let Some((id, ..)) = packet.fragment.filter(|_| Setup::is_own_lip(packet.src)) {
            let parts = &self.fragments[&(packet.src, packet.dst, TCP, id)];
            let header = parts.get(&0).map_or(0, |(_, first)| usize::from(first[12] >> 4) * 4);
            let overlaps = parts.keys().any(|offset| (1..header).contains(offset));
            assert!(!overlaps, "a later fragment overwrites the TCP header: {parts:02x?}");
        }
        let Some((src, dst)) = packet.endpoints() else { return };
        let reply = FlowKey::new(Protocol::Tcp, dst, src);
        let session = table.find(&reply).session();
        let session = session.filter(|s| s.reply == reply && s.mode == ForwardingMode::FullNat);
        if session.is_none() && !Setup::is_own_lip(packet.src) {
            return;
        }
        let (header, _) =
            packet.tcp().expect("a later fragment could supply the rest of the header");
        for (at, option) in options(header).into_iter().filter(|(_, option)| option[0] == TOA) {
            let uses_toa = self.setup.options.client_address == ClientAddress::Toa;
            let session = session.as_ref().filter(|s| s.listener == LISTENER && uses_toa);
            let genuine_value = session.map(|session| {
                let client = session.key.source();
                [&client.port().to_be_bytes()[..], &octets(client.ip())].concat()
            });
            let is_genuine =
                at == 20 && genuine_value.is_some_and(|genuine_value| genuine_value == option[2..]);
            assert!(is_genuine, "a client's option 254 reaches the backend: {header:02x?}");
            self.coverage.toa = true;
        }
    }
}
