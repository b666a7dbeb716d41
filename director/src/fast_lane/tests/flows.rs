//! Builds sessions with every kind of rewrite, and their packets. Packets are built and checked with `etherparse`,
//! which is independent of the code under test.

use std::sync::LazyLock;

use etherparse::{
    IpHeaders, Ipv4Header, Ipv6Header, NetSlice, PacketBuilder, SlicedPacket, TransportSlice,
};
use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::counter_slots::{COUNTER_SLOTS, CounterSlot};
use crate::fast_lane::{FlowEntrySpec, LastPacket, StoredRewrite};
use crate::rewrite::{Rewrite, Shift, Splice};
use crate::tables::NextHop;
use crate::xdp::monotonic_ns;

/// The MAC addresses of the director's two interfaces.
pub(super) const MACS: [[u8; 6]; 2] = [[2, 0, 0, 0, 0, 0xd0], [2, 0, 0, 0, 0, 0xd1]];

/// A TOA option (the TCP option that carries a client's address) that a client has written itself.
const CLIENT_TOA: [u8; 8] = [254, 8, 0, 80, 192, 0, 2, 99];

static FUTURE_MS: LazyLock<u64> = LazyLock::new(|| monotonic_ns() / 1_000_000 + 36_000_000);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Mode {
    Nat,
    /// NAT with a PROXY header of this length.
    Proxy(u8),
    L2,
    Tunnel(Tunnel),
}

/// Each mode, and whether its connections began with a SYN cookie.
const MODES: [(Mode, bool); 9] = [
    (Mode::Nat, false),
    (Mode::Nat, true),
    (Mode::Proxy(28), false),
    (Mode::Proxy(47), false),
    (Mode::Proxy(104), true),
    (Mode::L2, false),
    (Mode::Tunnel(Tunnel::Ipip), false),
    (Mode::Tunnel(Tunnel::Gre), false),
    (Mode::Tunnel(Tunnel::Gue), false),
];

/// The number of sessions: one for each mode, client's family, backend's family and protocol.
pub(super) const COUNT: u32 = MODES.len() as u32 * 8;

/// The next hops. Their MTUs lie within the range of the long packets, and the last one uses the second interface.
pub(super) fn hops() -> [NextHop; 3] {
    [(0, 1_290), (0, 1_340), (1, 1_330)].map(|(port, mtu)| NextHop {
        src_mac: crate::port::alias(port),
        dst_mac: [mtu as u8; 6],
        mtu,
    })
}

/// A session.
#[derive(Debug)]
pub(super) struct Flow {
    number: u32,
    mode: Mode,
    has_cookie: bool,
    /// The keys of the client's and the backend's packets.
    pub(super) keys: [FlowKey; 2],
}

fn address(is_v6: bool, network: u8, host: u8) -> Addr {
    if is_v6 {
        Addr([0x20, 1, 0xd, 0xb8, network, 1, 2, host, 4, 5, network, 7, 10, network, 0, host])
    } else {
        Addr::from_v4_octets([10, network, 0, host])
    }
}

impl Flow {
    pub(super) fn new(number: u32) -> Flow {
        let [client_v6, backend_v6, udp] = [1, 2, 4].map(|bit| number & bit != 0);
        let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
        let client = FlowKey {
            src: address(client_v6, 1, number as u8),
            dst: address(client_v6, 9, 9),
            src_port: 1_000 + number as u16,
            dst_port: 443,
            protocol,
        };
        let backend = FlowKey {
            src: address(backend_v6, 2, number as u8 % 4),
            dst: address(backend_v6, 3, 1),
            src_port: 8_080,
            dst_port: 2_000 + number as u16,
            protocol,
        };
        let (mode, has_cookie) = match MODES[number as usize / 8] {
            (Mode::Nat | Mode::Proxy(_), _) if udp => (Mode::Nat, false),
            both => both,
        };
        Flow { number, mode, has_cookie, keys: [client, backend] }
    }

    fn splice(&self, side: usize) -> Option<Splice> {
        self.has_cookie.then(|| Splice {
            delta: self.number.wrapping_mul(0x9e37_79b9),
            window_shift: [-7, 0, 14, 2, -1][(self.number as usize + side) % 5],
        })
    }

    /// The `(seq, ack)` that a side sends after [`Flow::last_packet`], before any translation by the director.
    pub(super) fn next_numbers(&self, side: usize) -> (u32, u32) {
        let (seq, ack) = self.last_packet().seq_ack;
        let splice = self.splice(side).filter(|_| side == 1);
        (seq.wrapping_sub(splice.map_or(0, |splice| splice.delta)), ack)
    }

    /// The number of sides whose packets pass through the director.
    pub(super) fn sides(&self) -> usize {
        if matches!(self.mode, Mode::Nat | Mode::Proxy(_)) { 2 } else { 1 }
    }

    /// The session's own counter slot. Even sessions get the lowest indexes, and odd sessions get the highest.
    pub(super) fn counter_slot(&self) -> CounterSlot {
        let n = self.number;
        CounterSlot(if n.is_multiple_of(2) { n as u16 } else { (COUNTER_SLOTS as u32 - n) as u16 })
    }

    /// The time and numbers of the last packet before the session is inserted. A third of the sessions get a time in
    /// the future, as if a worker whose clock is ahead had written it.
    pub(super) fn last_packet(&self) -> LastPacket {
        let seen_ms = if self.number.is_multiple_of(3) { *FUTURE_MS } else { 0 };
        LastPacket { seen_ms, seq_ack: ((self.number << 26).wrapping_sub(1_000), 5) }
    }

    /// The flow entry of one side, if that side has one.
    pub(super) fn spec(&self, side: usize, generation: u32) -> Option<FlowEntrySpec> {
        let key = self.keys[side];
        let other = self.keys[1 - side];
        let id = (self.number as usize + side) % 3;
        let hop = hops()[id];
        let translating = Rewrite {
            from_backend: side == 1,
            splice: self.splice(side),
            ..Rewrite::translating(&key, &other, hop)
        };
        let rewrite = match self.mode {
            Mode::Nat => translating,
            Mode::Proxy(len) => Rewrite { shift: Some(Shift::constant(len)), ..translating },
            Mode::L2 => Rewrite::keeping(other.src, hop),
            Mode::Tunnel(kind) => Rewrite::encapsulating(&key, kind, other.dst, other.src, hop),
        };
        (side < self.sides()).then_some(FlowEntrySpec {
            key,
            stored: StoredRewrite { rewrite, hop: (id as u16, generation) },
            counter_slot: self.counter_slot(),
            last_packet: self.last_packet(),
            none_in_flight: false,
            slot: self.number,
            is_opening: false,
            counts_bytes: false,
        })
    }

    /// Asserts that `output` is the correct result of forwarding the valid frame `input` from `side`.
    pub(super) fn check(&self, side: usize, input: &[u8], output: &[u8]) {
        let key = self.keys[side];
        let other = self.keys[1 - side];
        let sent = Fields::of(&input[14..]);
        let outer = Fields::of(&output[14..]);
        assert_eq!(output[12..14], if outer.addresses[0].is_v4() { [8, 0] } else { [0x86, 0xdd] });
        let received = match self.mode {
            Mode::Tunnel(kind) => {
                assert_eq!((outer.addresses, outer.class), ([other.dst, other.src], sent.class));
                let ipip = if key.src.is_v4() { 4 } else { 41 };
                let (protocol, shim) = match kind {
                    Tunnel::Ipip => (ipip, 0),
                    Tunnel::Gre => (47, 4),
                    Tunnel::Gue => (17, 8),
                };
                assert_eq!(outer.protocol, protocol);
                assert!(kind != Tunnel::Gre || outer.l4[..4] == [0, 0, input[12], input[13]]);
                Fields::of(&outer.l4[shim..])
            }
            _ => outer,
        };
        let to = if self.sides() == 2 { other.reversed() } else { key };
        let mut l4 = sent.l4.to_vec();
        l4[..4].copy_from_slice([to.src_port, to.dst_port].map(u16::to_be_bytes).as_flattened());
        if let Mode::Proxy(len) = self.mode {
            let number = l4[4 + 4 * side..].first_chunk_mut().unwrap();
            let shift = if side == 0 { i32::from(len) } else { -i32::from(len) };
            *number = u32::from_be_bytes(*number).wrapping_add_signed(shift).to_be_bytes();
        }
        if let Some(splice) = self.splice(side) {
            splice_segment(&mut l4, splice, side);
        }
        // `Fields::of` has verified the checksum.
        let checksum = if key.protocol == Protocol::Tcp { 16..18 } else { 6..8 };
        l4[checksum.clone()].copy_from_slice(&received.l4[checksum]);
        assert_eq!(
            received,
            Fields { addresses: [to.src, to.dst], ttl: sent.ttl - 1, l4: &l4, ..sent }
        );
        let has_toa = l4.windows(CLIENT_TOA.len()).any(|bytes| bytes == CLIENT_TOA);
        assert!(!has_toa || side == 1 || self.sides() == 1, "a client's TOA option was forwarded");
    }
}

/// Computes the expected output by applying `splice` to a segment built by [`frame`].
fn splice_segment(l4: &mut [u8], splice: Splice, side: usize) {
    let window = f64::from(u16::from_be_bytes([l4[14], l4[15]]));
    let window = (window * 2f64.powi(splice.window_shift.into())).ceil() as u16;
    l4[14..16].copy_from_slice(&window.to_be_bytes());
    let header_len = usize::from(l4[12] >> 4) * 4;
    let (fixed, options) = l4[..header_len].as_chunks_mut::<4>().0.split_at_mut(5);
    if side == 1 {
        fixed[1] = u32::from_be_bytes(fixed[1]).wrapping_add(splice.delta).to_be_bytes();
        return;
    }
    let edges = options.iter_mut().skip_while(|word| word[..3] != [1, 1, 5]).skip(1);
    for number in edges.chain([&mut fixed[2]]) {
        *number = u32::from_be_bytes(*number).wrapping_sub(splice.delta).to_be_bytes();
    }
}

/// The fields of an IP packet that both address families have.
#[derive(PartialEq, Debug)]
struct Fields<'p> {
    addresses: [Addr; 2],
    class: u8,
    ttl: u8,
    protocol: u8,
    l4: &'p [u8],
}

impl Fields<'_> {
    /// Parses an IP packet, and asserts that its checksums are valid.
    fn of(bytes: &[u8]) -> Fields<'_> {
        let packet = SlicedPacket::from_ip(bytes).unwrap();
        let (addresses, class, ttl, payload) = match packet.net.as_ref().unwrap() {
            NetSlice::Ipv4(ip) => {
                let header = ip.header().to_header();
                assert_eq!(header.header_checksum, header.calc_header_checksum());
                let addresses = [header.source, header.destination].map(Addr::from_v4_octets);
                (addresses, bytes[1], header.time_to_live, ip.payload().clone())
            }
            NetSlice::Ipv6(ip) => {
                let header = ip.header().to_header();
                let addresses = [header.source, header.destination].map(Addr);
                (addresses, header.traffic_class, header.hop_limit, ip.payload().clone())
            }
            other => panic!("{other:?}"),
        };
        let [src, dst] = addresses;
        let v4 = src.v4_octets().zip(dst.v4_octets());
        let (found, expected) = match (packet.transport, v4) {
            (Some(TransportSlice::Tcp(tcp)), Some((src, dst))) => {
                (tcp.checksum(), tcp.calc_checksum_ipv4(src, dst).unwrap())
            }
            (Some(TransportSlice::Tcp(tcp)), None) => {
                (tcp.checksum(), tcp.calc_checksum_ipv6(src.0, dst.0).unwrap())
            }
            (Some(TransportSlice::Udp(udp)), Some((src, dst))) if udp.checksum() != 0 => (
                udp.checksum(),
                udp.to_header().calc_checksum_ipv4_raw(src, dst, udp.payload()).unwrap(),
            ),
            (Some(TransportSlice::Udp(udp)), None) => (
                udp.checksum(),
                udp.to_header().calc_checksum_ipv6_raw(src.0, dst.0, udp.payload()).unwrap(),
            ),
            _ => (0, 0),
        };
        assert_eq!(found, expected, "the transport checksum of {bytes:02x?}");
        Fields { addresses, class, ttl, protocol: payload.ip_number.0, l4: payload.payload }
    }
}

/// Builds a valid frame for a flow, with random header fields, TCP options, length and padding.
pub(super) fn frame(key: &FlowKey, rng: &mut SmallRng, (seq, ack): (u32, u32)) -> Vec<u8> {
    let ttl = rng.random_range(1..=64);
    let class = rng.random::<u8>();
    let ip = match key.src.v4_octets().zip(key.dst.v4_octets()) {
        Some((source, destination)) => {
            let header = Ipv4Header {
                source,
                destination,
                time_to_live: ttl,
                dscp: (class >> 2).try_into().unwrap(),
                ecn: (class & 3).try_into().unwrap(),
                identification: rng.random(),
                dont_fragment: rng.random(),
                ..Ipv4Header::default()
            };
            IpHeaders::Ipv4(header, Default::default())
        }
        None => {
            let header = Ipv6Header {
                source: key.src.0,
                destination: key.dst.0,
                hop_limit: ttl,
                traffic_class: class,
                flow_label: rng.random_range(0..1u32 << 20).try_into().unwrap(),
                ..Ipv6Header::default()
            };
            IpHeaders::Ipv6(header, Default::default())
        }
    };
    let packet = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], MACS[0]).ip(ip);
    let length = if rng.random_ratio(1, 8) { 1_180..1_320 } else { 0..40 };
    let payload = vec![rng.random::<u8>(); rng.random_range(length)];
    let mut bytes = Vec::new();
    let timestamps = &[1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2][..];
    let blocks: u8 = rng.random_range(1..=4);
    let sack = |blocks: u8| -> Vec<u8> {
        [1, 1, 5, 2 + 8 * blocks].into_iter().chain((0..8 * blocks).map(|n| n ^ class)).collect()
    };
    let options = match rng.random_range(0..12) {
        0 | 1 => timestamps.to_vec(),
        2 => sack(blocks),
        3 => [timestamps, &sack(blocks.min(3))].concat(),
        4 => [[timestamps, &sack(1), &[]][rng.random_range(0..3)], &CLIENT_TOA].concat(),
        _ => Vec::new(),
    };
    match key.protocol {
        Protocol::Tcp => {
            let window = rng.random::<u16>() >> rng.random_range(0..16);
            let segment = packet.tcp(key.src_port, key.dst_port, seq, window).ack(ack);
            let segment = if rng.random_ratio(1, 8) { segment.fin() } else { segment };
            segment.options_raw(&options).unwrap().write(&mut bytes, &payload)
        }
        Protocol::Udp => packet.udp(key.src_port, key.dst_port).write(&mut bytes, &payload),
    }
    .unwrap();
    if key.protocol == Protocol::Udp && key.src.is_v4() && rng.random_ratio(1, 8) {
        bytes[40..42].fill(0);
    }
    if rng.random_ratio(1, 16) {
        bytes.resize(bytes.len() + rng.random_range(0..24), 0x5a);
    }
    bytes
}

/// Truncates the frame or flips a random bit.
pub(super) fn corrupt(frame: &mut Vec<u8>, rng: &mut SmallRng) {
    let l4 = if frame[12] == 8 { 34 } else { 54 };
    let at = match rng.random_range(0..6) {
        0 => rng.random_range(0..14),
        1 | 2 => rng.random_range(14..l4),
        3 => l4 + 13, // TCP's flags
        4 => return frame.truncate(rng.random_range(14..=frame.len())),
        _ => rng.random_range(l4..l4 + 48),
    };
    if let Some(byte) = frame.get_mut(at) {
        *byte ^= 1 << rng.random_range(0..8);
    }
}
