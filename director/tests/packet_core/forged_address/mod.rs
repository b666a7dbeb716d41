//! Tests that a hostile client cannot choose the client address that its backend sees. The simulated backend
//! reassembles fragments and streams.
//!
//! The director passes the client's address either in a PROXY header at the start of the stream or in a TCP option of
//! kind 254, called TOA.
//!
//! Invariant: A client cannot forge its address. For a PROXY header, this holds only if the backend is a proxy that
//! requires the MAC, or sends no SYN cookies.

mod backend;
mod earlier_cookie;

use std::net::IpAddr;

use holdfast_director::core::{DropReason, MissKind, Verdict};
use holdfast_schema::config::{ClientAddress, ListenerOptions, SynCookies};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::client_address::{PROXY_VERSIONS, proxy_header};
use super::dual_stack::{Case, family_pairs, read, write_with};
use super::fragments::split;
use super::support::MAC_ROUTER;
use super::support::packet::{ACK, FIN, RST, SYN};
use super::syn_cookies::KEYS;
use crate::support::{unopposed, unsuccessful};
use backend::{Backend, URG};

const SEEDS: u64 = 100;
const CONNECTIONS: u16 = 40;
const STEPS: usize = 30;

/// The byte with which the client fills its payloads and forged options. No genuine header or option contains this byte
/// more than twice in a row.
const FORGED: u8 = 0x66;

/// One director between a hostile client and a backend.
struct Attack {
    case: Case,
    backend: Backend,
    rng: SmallRng,
    /// The initial sequence numbers that the client has used from its current port.
    isns: Vec<u32>,
    /// Frames of the backend that have not reached the director yet.
    replies: Vec<Vec<u8>>,
    /// The frames that the client has sent from its current port. They are kept so that the client can replay them.
    sent: Vec<Vec<u8>>,
    /// One entry per SYN cookie sent to the client's current port. Each holds the `(seq, ack)` that would complete the
    /// handshake.
    cookies: Vec<(u32, u32)>,
    claimed: Vec<MissKind>,
}

impl Attack {
    fn new(seed: u64, ipv6: (bool, bool), client_address: ClientAddress, cookies: bool) -> Attack {
        let options = ListenerOptions { client_address, ..Default::default() };
        let mut case = Case::new(ForwardingMode::FullNat, ipv6, options);
        case.lab.skip_counter_slot_checks();
        let backend = Backend::new(cookies);
        let rng = SmallRng::seed_from_u64(seed);
        let (isns, replies, sent, cookies, claimed) = Default::default();
        Attack { case, backend, rng, isns, replies, sent, cookies, claimed }
    }

    /// Makes the director answer SYNs with its own cookies.
    fn enable_director_cookies(&mut self) {
        let listener = self.case.cluster.listeners.get_mut("modes-tcp").unwrap();
        listener.spec.options.syn_cookies = SynCookies::Always;
        self.case.lab.install(&self.case.cluster);
        self.case.lab.table.cookie_keys.set(&KEYS);
    }

    /// Runs the attack from many ports, and calls `check` with the backend after each port.
    fn run(&mut self, mut check: impl FnMut(&Case, &Backend)) {
        for port in 0..CONNECTIONS {
            self.case.client.set_port(20_000 + port);
            let near_wrap = u32::MAX - self.rng.random_range(0..100);
            self.isns = vec![if port % 2 == 0 { near_wrap } else { self.rng.random() }];
            self.sent.clear();
            self.replies.clear();
            self.cookies.clear();
            self.claimed.clear();
            self.case.lab.core.discard_waiting(DropReason::Stale);
            self.backend.clear();
            let syn = self.segment((SYN, self.isns[0], 0));
            self.deliver(vec![syn]);
            for _ in 0..STEPS {
                let frames = (0..self.rng.random_range(1..=2)).flat_map(|_| self.next_frames());
                let frames = frames.collect();
                self.deliver(frames);
            }
            check(&self.case, &self.backend);
        }
    }

    /// Generates the client's next frames. The client knows the state of the backend's connection and favours sequence
    /// numbers at edge cases.
    fn next_frames(&mut self) -> Vec<Vec<u8>> {
        let shift = proxy_header(&self.case).len() as u32;
        let first = self.isns.choose(&mut self.rng).unwrap().wrapping_add(1);
        let (expected, next) = self.backend.numbers().unwrap_or((first, 0));
        let in_order = if expected == first { first } else { expected.wrapping_sub(shift) };
        let nearby = self.rng.random_range(-64..64);
        let seq = match self.rng.random_range(0..10) {
            0..=3 => in_order,
            4 => first,
            5 => first.wrapping_sub(shift),
            6 => first.wrapping_add_signed(nearby),
            7 | 8 => in_order.wrapping_add_signed(nearby),
            _ => self.rng.random(),
        };
        let ack = match self.rng.random_range(0..10) {
            0..=5 => next,
            6..=8 => self.backend.cookie_for(seq.wrapping_add(shift)),
            _ => self.rng.random(),
        };
        // Model the strongest attacker. The client either replays an earlier cookie, or adjusts its acknowledgement
        // number for the director's translation.
        let delta = self.case.session(Protocol::Tcp).map_or(0, |session| session.isn_delta);
        let (seq, ack) = match self.cookies.choose(&mut self.rng) {
            Some(first_segment) if self.rng.random_ratio(1, 4) => *first_segment,
            _ => (seq, ack.wrapping_add(delta)),
        };
        let frame = match self.rng.random_range(0..24) {
            0 => {
                let isn = first.wrapping_add_signed(nearby * 100);
                self.isns.push(isn);
                self.segment((SYN, isn, 0))
            }
            1 => self.segment((SYN, first.wrapping_sub(1), 0)),
            2 => self.segment((RST, seq, 0)),
            3 | 4 => self.segment((FIN | ACK, seq, ack)),
            5 => {
                let flags = self.rng.random::<u8>() & (SYN | FIN | RST | ACK);
                self.segment((flags, seq, ack))
            }
            6 => self.sent.choose(&mut self.rng).unwrap().clone(),
            _ => self.segment((ACK, seq, ack)),
        };
        if self.rng.random_ratio(1, 8) { self.fragments(&frame) } else { vec![frame] }
    }

    fn segment(&mut self, tcp: (u8, u32, u32)) -> Vec<u8> {
        let toa = [254, 8, FORGED, FORGED, FORGED, FORGED, FORGED, FORGED];
        let timestamps = [1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
        let mut options = match self.rng.random_range(0..10) {
            0 => toa.to_vec(),
            1 => [&timestamps[..], &toa].concat(),
            2 => [&[253, 24][..], &[0; 22], &toa, &toa].concat(),
            3 => [&[254, 20][..], &[FORGED; 18]].concat(),
            4 => [&[1, 1, 5, 2][..], &toa].concat(),
            5 => [&timestamps[..], &[1, 1, 5, 10], &toa].concat(),
            6 => timestamps.to_vec(),
            _ => Vec::new(),
        };
        if self.rng.random_ratio(1, 8)
            && let Some(byte) = options.first_chunk_mut::<4>().map(|o| &mut o[1])
        {
            *byte = self.rng.random_range(0..44);
        }
        let payload = vec![FORGED; *[0, 0, 1, 60, 120].choose(&mut self.rng).unwrap()];
        let mut frame = write_with(&self.case.to_vip(Protocol::Tcp, tcp, &payload), &options);
        if self.rng.random_ratio(1, 8) {
            // These changes make the checksum wrong, which does not matter because the backend does not verify it.
            let start = if self.case.client.is_ipv6() { 54 } else { 34 };
            frame[start + 13] |= URG;
            frame[start + 19] = self.rng.random_range(0..60);
        }
        self.sent.push(frame.clone());
        frame
    }

    /// Splits a frame into fragments. Half of the time, adds a fragment that overwrites the TCP options with a forged
    /// TOA option.
    fn fragments(&mut self, frame: &[u8]) -> Vec<Vec<u8>> {
        let id = self.rng.random::<u16>().into();
        let mut parts = split(frame, id, *[24, 64, 72].choose(&mut self.rng).unwrap());
        if self.rng.random() {
            let start = if self.case.client.is_ipv6() { 54 } else { 34 };
            let overlap = [254, 8, FORGED, FORGED, FORGED, FORGED, FORGED, FORGED];
            let forged = [&frame[..start], &overlap.repeat(8)[..]].concat();
            parts.insert(1, split(&forged, id, 8).swap_remove(3));
        }
        if self.rng.random_ratio(1, 4) {
            parts.shuffle(&mut self.rng);
        }
        parts
    }

    /// Passes the client's frames through the director to the backend, and the backend's replies back to the director.
    fn deliver(&mut self, frames: Vec<Vec<u8>>) {
        let lab = &mut self.case.lab;
        let mut out = lab.batch(&frames);
        out.extend(lab.poll());
        for query in lab.take_queries() {
            let is_first =
                matches!(query.kind, MissKind::Cookie(_)) && !self.claimed.contains(&query.kind);
            self.claimed.push(query.kind);
            out.extend(lab.answer(if is_first || matches!(query.kind, MissKind::Commit(_)) {
                unopposed(&query)
            } else {
                unsuccessful(&query)
            }));
        }
        lab.advance_ms(25);
        out.extend(lab.time_out());
        for (verdict, frame) in out {
            if verdict == Verdict::Transmit && frame[..6] == MAC_ROUTER {
                let (flags, seq, ack) = read(&frame).tcp;
                self.cookies.extend((flags == SYN | ACK).then_some((ack, seq.wrapping_add(1))));
            }
            // The client can make the backend discard any segment, for example by a wrong checksum.
            if verdict == Verdict::Transmit && !self.rng.random_ratio(1, 8) {
                self.replies.extend(self.backend.receive(&frame, self.case.server));
            }
        }
        if self.rng.random_ratio(1, 10) {
            self.replies.extend(self.backend.close(self.rng.random()));
        }
        // Replies are sometimes delayed, but never with SYN cookies. In that case the director must see the end of a
        // connection before it sees the client's next segment.
        if self.backend.cookies || self.rng.random_ratio(2, 3) {
            for reply in std::mem::take(&mut self.replies) {
                lab.process_one(&reply);
            }
        }
    }
}

fn streams_start_with_the_header(version: ClientAddress, cookies: bool, director_cookies: bool) {
    let mut complete = 0;
    for (seed, ipv6) in (0..SEEDS).zip(family_pairs().collect::<Vec<_>>().into_iter().cycle()) {
        let mut attack = Attack::new(seed, ipv6, version, cookies);
        if director_cookies {
            attack.enable_director_cookies();
        }
        attack.run(|case, backend| {
            let header = proxy_header(case);
            for stream in backend.streams() {
                let start = &stream[..stream.len().min(header.len())];
                assert_eq!(start, &header[..start.len()], "seed {seed}, client {}", case.client);
                complete += u64::from(stream.len() > header.len());
            }
        });
    }
    assert!(complete > SEEDS * u64::from(CONNECTIONS) / 4, "only {complete} streams had data");
}

#[test]
fn backend_stream_always_starts_with_genuine_proxy_header() {
    for version in PROXY_VERSIONS {
        streams_start_with_the_header(version, false, false);
    }
}

#[test]
fn client_cannot_forge_proxy_header_with_syn_cookies() {
    for version in PROXY_VERSIONS {
        streams_start_with_the_header(version, true, false);
    }
}

#[test]
fn client_cannot_forge_proxy_header_with_the_directors_cookies() {
    streams_start_with_the_header(ClientAddress::ProxyV1, false, true);
    streams_start_with_the_header(ClientAddress::ProxyV2, true, true);
}

#[test]
fn client_toa_option_never_reaches_a_backend() {
    let methods =
        [ClientAddress::None, ClientAddress::Toa, ClientAddress::ProxyV1, ClientAddress::ProxyV2];
    let mut genuine = 0;
    for (method, ipv6) in
        methods.into_iter().flat_map(|m| family_pairs().map(move |ipv6| (m, ipv6)))
    {
        for seed in 0..3 {
            let mut attack = Attack::new(seed, ipv6, method, seed == 1);
            if seed == 2 {
                attack.enable_director_cookies();
            }
            attack.run(|case, backend| {
                let address = match case.client.ip() {
                    IpAddr::V4(ip) => ip.octets().to_vec(),
                    IpAddr::V6(ip) => ip.octets().to_vec(),
                };
                let port = case.client.port().to_be_bytes();
                let expected = [&[254, 4 + address.len() as u8][..], &port, &address].concat();
                for option in &backend.toa_options {
                    assert_eq!((method, option), (ClientAddress::Toa, &expected), "seed {seed}");
                    genuine += 1;
                }
            });
        }
    }
    assert!(genuine > 100, "only {genuine} genuine TOA options reached the backend");
}
