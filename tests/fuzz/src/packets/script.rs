//! Implements the `core` fuzz target. The input is a script whose steps send packets to the packet core, answer its
//! session queries and advance the time.
//!
//! The packet core is the part of a worker that decides what happens to each frame; it performs no I/O. A parked packet
//! is held in memory, usually while the director queries other directors for its session.
//!
//! Random bytes almost never complete a handshake. So most steps describe a packet relative to the state of its
//! connection, and [`super::traffic`] builds it with valid lengths and checksums.

use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_director::core::{CoreConfig, Count, MissAnswer, Verdict};
use holdfast_director::session::SessionTable;
use holdfast_director::syn_cookie::CookieKeys;
use holdfast_schema::cluster::{BackendId, ClusterState, ListenerId};
use holdfast_schema::config::SynCookies;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord, SessionSink,
};

use super::oracle::{Coverage, Oracle};
use super::reference::{Packet, TCP};
use super::setup::Setup;
use super::traffic::{self, Input, Spec};
use crate::support::packet::{ACK, SYN};
use crate::support::{
    BACKEND_PORT, BACKENDS, FOREIGN_LIP, Lab, ME, OTHER, tables_of, unopposed, unsuccessful,
};

/// A step that sends its bytes unchanged as an Ethernet frame.
pub const RAW: u8 = 0;
/// A step that sends its bytes as an IPv4 or IPv6 packet, after correcting the packet's length and checksums.
pub const PACKET: u8 = 1;
/// A step that advances the time. The first byte gives the number of milliseconds.
pub const ADVANCE: u8 = 2;
/// A step that answers all pending session queries. The first byte selects the answer: denied, unknown or found.
pub const ANSWER: u8 = 3;
/// A step that sets whether the director queries other directors before it opens a session for a new UDP flow.
pub const UDP_ASK: u8 = 4;
/// A step that selects the listener for the following steps ([`Setup`]). It is ignored unless it is the first step.
pub const SETUP: u8 = 5;
/// A step that opens a flow with a TCP handshake, or with a datagram and its reply. The first byte is
/// [`Spec::flow_bits`]; the next four give the initial sequence number.
pub const OPEN: u8 = 6;
/// A step that sends a segment or datagram of a flow, whole or in fragments ([`Spec`]).
pub const SEND: u8 = 7;
/// A step that sends an ICMP error about the last packet that the director sent ([`traffic::icmp_error`]).
pub const ERROR: u8 = 8;
/// A step that sends a modified copy of the last packet that the director received. The step's bytes are pairs of an
/// offset and a new value. The packet's length and checksums are corrected afterwards.
pub const MUTATE: u8 = 9;
/// A step that replaces the director with a new one that has no sessions. The new director's queries are answered from
/// the session table of the previous director.
pub const TAKEOVER: u8 = 10;
const KINDS: u8 = 11;

/// Encodes a step: its kind, its length (two bytes) and its bytes.
pub fn step(kind: u8, bytes: &[u8]) -> Vec<u8> {
    [&[kind][..], &(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn steps(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([kind, high, low], rest) = data.split_first_chunk::<3>()?;
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
        let (bytes, rest) = rest.split_at(length);
        data = rest;
        Some((*kind % KINDS, bytes))
    })
}

/// Runs a script, and returns the cases that it reached.
pub fn core(data: &[u8]) -> Coverage {
    let setup = steps(data).next().filter(|(kind, _)| *kind == SETUP);
    Run::new(Setup::decode(setup.map_or(&[], |(_, bytes)| bytes))).finish(data)
}

/// The state of a flow's two endpoints.
#[derive(Clone, Copy, Default)]
pub struct Flow {
    /// The next sequence number of the client and of the backend.
    pub next: [u32; 2],
    /// The amount by which a SYN cookie shifts the backend's sequence numbers for the client.
    pub cookie_delta: u32,
    /// The sequence number that follows the last segment that the backend received. It counts any PROXY header bytes.
    pub received: u32,
    /// Source and destination of the backend's packets.
    pub reply: Option<(SocketAddr, SocketAddr)>,
}

/// Packets of one director, counted by their verdicts.
#[derive(Default)]
struct Tally {
    received: u64,
    sent: u64,
    dropped: u64,
}

pub struct Run {
    pub setup: Setup,
    lab: Lab,
    previous: Option<Arc<SessionTable>>,
    oracle: Oracle,
    tally: Tally,
    pub flows: [Flow; 4],
    next_id: u16,
    last_received: Vec<u8>,
    pub sent: Vec<Vec<u8>>,
}

/// Creates a director with small limits, so that scripts can reach the limits.
pub fn director(cluster: &ClusterState, boot_count: u64) -> Lab {
    let config = CoreConfig {
        waiting_packets: 16,
        waiting_flows: 8,
        waiting_packets_per_flow: 3,
        ..CoreConfig::for_workers(64, 1)
    };
    let table = Arc::new(SessionTable::seeded(16, 8, ME, boot_count, 1));
    table.cookie_keys.set(&CookieKeys { keys: [[1, 2], [3, 4]], issues_second: false });
    let mut lab = Lab::with_table(table, tables_of(cluster), config);
    lab.skip_counter_slot_checks();
    lab
}

impl Run {
    pub fn new(setup: Setup) -> Run {
        Run {
            lab: director(&setup.cluster(), 1),
            previous: None,
            oracle: Oracle::new(setup.clone()),
            setup,
            tally: Tally::default(),
            flows: Default::default(),
            next_id: 0,
            last_received: Vec::new(),
            sent: Vec::new(),
        }
    }

    /// Runs a script to its end.
    pub fn finish(mut self, script: &[u8]) -> Coverage {
        for (kind, bytes) in steps(script).take(64) {
            self.step(kind, bytes);
        }
        self.drain();
        // Check the traffic counters only once per script, because summing them takes longer than running the script.
        self.lab.check_counter_slots = true;
        self.lab.check_counters();
        self.oracle.coverage
    }

    /// Whether the first flow has a session.
    pub fn has_session(&self) -> bool {
        let key = FlowKey::new(Protocol::Tcp, self.setup.client(false), self.setup.vip());
        self.lab.table.find(&key).session().is_some()
    }

    fn step(&mut self, kind: u8, bytes: &[u8]) {
        let mut input = Input(bytes);
        match kind {
            RAW => self.arbitrary(bytes.to_vec()),
            PACKET => self.arbitrary(traffic::corrected(bytes)),
            ADVANCE => self.lab.advance_ms(input.byte().into()),
            ANSWER => self.answer(input.byte()),
            UDP_ASK => self.lab.core.set_query_udp(input.byte() & 1 == 1),
            OPEN => self.open(input.byte(), u32::from_be_bytes(input.array())),
            SEND => self.send(&Spec::decode(bytes)),
            ERROR => {
                if let Some(frame) =
                    self.sent.last().and_then(|last| traffic::icmp_error(last, bytes))
                {
                    self.receive(&[frame]);
                }
            }
            MUTATE => {
                let mut packet = self.last_received.get(14..).unwrap_or(&[]).to_vec();
                for [at, value] in bytes.as_chunks().0 {
                    if let Some(byte) = packet.get_mut(usize::from(*at)) {
                        *byte = *value;
                    }
                }
                self.arbitrary(traffic::corrected(&packet));
            }
            TAKEOVER if self.previous.is_none() => {
                self.drain();
                let next = Lab { now_ns: self.lab.now_ns, ..director(&self.setup.cluster(), 2) };
                self.previous = Some(std::mem::replace(&mut self.lab, next).table);
                self.tally = Tally::default();
            }
            _ => {}
        }
        self.poll();
        self.oracle.forget_fragments();
    }

    fn arbitrary(&mut self, frame: Vec<u8>) {
        self.oracle.note_arbitrary(&frame);
        self.receive(&[frame]);
    }

    fn open(&mut self, flow_bits: u8, isn: u32) {
        let client =
            Spec { flow_bits: flow_bits & (Spec::SECOND_CLIENT | Spec::UDP), ..Spec::default() };
        let backend = Spec { flow_bits: client.flow_bits | Spec::BACKEND, ..client };
        self.flows[client.flow()].next = [isn, isn.rotate_left(16)];
        let options = &[2, 4, 5, 180];
        self.send(&Spec { flags: SYN, options, ..client });
        self.send(&Spec { flags: SYN | ACK, options, ..backend });
        self.send(&client);
    }

    pub fn send(&mut self, spec: &Spec<'_>) {
        let client = (self.setup.client(spec.has(Spec::SECOND_CLIENT)), self.setup.vip());
        let key = FlowKey::new(spec.protocol(), client.0, client.1);
        let flow = &mut self.flows[spec.flow()];
        let from_backend = spec.has(Spec::BACKEND);
        let Some(ends) = (if from_backend { flow.reply } else { Some(client) }) else { return };
        let ack =
            if from_backend { flow.received } else { flow.next[1].wrapping_add(flow.cookie_delta) };
        let next = &mut flow.next[usize::from(from_backend)];
        let (seq, ack) = spec.seq_ack(*next, ack);
        if spec.seq == 0 || spec.flags & SYN != 0 {
            *next = seq.wrapping_add(traffic::sequence_len(spec.flags, spec.len.into()));
        }
        self.next_id += 1;
        let frames = spec.frames(ends, (seq, ack), self.next_id);
        let batch = if spec.order & Spec::ONE_BATCH != 0 { frames.len().max(1) } else { 1 };
        for frames in frames.chunks(batch) {
            self.receive(frames);
            self.poll();
        }
        if let Some(session) = self.lab.table.find(&key).session() {
            let reply = session.reply;
            self.flows[spec.flow()].reply = Some((reply.source(), reply.destination()));
            self.oracle.coverage.established |= session.flags.established();
        }
    }

    pub fn answer(&mut self, choice: u8) {
        for query in self.lab.take_queries() {
            let (id, key) = (query.id, &query.key);
            let record = match &self.previous {
                Some(table) => table.find(key).session(),
                None => (!key.is_fragment()).then(|| invented_record(key)),
            };
            let released = self.lab.answer(match (choice % 3, record) {
                (0, _) => unopposed(&query),
                (2, Some(record)) if query.kind.cookie().is_none() => {
                    MissAnswer::Found { id, record }.into()
                }
                _ if choice >= 128 => holdfast_director::core::Resolution::unanswered(&query),
                _ => unsuccessful(&query),
            });
            self.released(released);
        }
    }

    fn receive(&mut self, frames: &[Vec<u8>]) {
        self.tally.received += frames.len() as u64;
        for (frame, (verdict, sent)) in frames.iter().zip(self.lab.batch(frames)) {
            self.count(verdict, Some(frame), sent);
            self.last_received.clone_from(frame);
        }
    }

    pub fn poll(&mut self) {
        let released = self.lab.poll();
        self.released(released);
    }

    fn released(&mut self, packets: Vec<(Verdict, Vec<u8>)>) {
        for (verdict, sent) in packets {
            self.count(verdict, None, sent);
        }
        let (counters, Tally { received, sent, dropped }) = (self.lab.counters(), &self.tally);
        assert_eq!(counters.count(Count::ReceivedPackets), *received);
        assert_eq!(counters.dropped_packets(), *dropped);
        assert_eq!(
            received + counters.count(Count::PacketsDivided) + counters.count(Count::CookieSyns),
            sent + dropped + u64::from(self.lab.core.parked()),
            "every packet has exactly one verdict"
        );
    }

    fn count(&mut self, verdict: Verdict, received: Option<&[u8]>, sent: Vec<u8>) {
        match verdict {
            Verdict::Parked => {}
            Verdict::Drop(_) => self.tally.dropped += 1,
            Verdict::Transmit => {
                self.tally.sent += 1;
                self.oracle.check(&self.lab.table, received, &sent);
                self.deliver_to_backend(&sent);
                self.sent.push(sent);
            }
        }
    }

    /// If `frame` is a TCP segment for the backend, records its end so that the backend's next segment acknowledges it.
    fn deliver_to_backend(&mut self, frame: &[u8]) {
        let Some(packet) = Packet::in_frame(frame).filter(|p| p.protocol == TCP) else { return };
        let (Some((src, dst)), Some((header, data))) = (packet.endpoints(), packet.tcp()) else {
            return;
        };
        let seq = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        let end = seq.wrapping_add(traffic::sequence_len(header[13], data.len()));
        // The first SYN arrives before the flow's reply address is known.
        let matches = |flow: &&mut Flow| flow.reply.is_none_or(|reply| reply == (dst, src));
        if dst == self.setup.backend() {
            self.flows.iter_mut().filter(matches).for_each(|flow| flow.received = end);
        }
    }

    /// Advances the time until every parked packet has timed out.
    fn drain(&mut self) {
        // Use longer steps with SYN cookies. The segments of a cookie session wait up to 15 s for the backend, whereas
        // other packets wait at most 2 s.
        let step_ms =
            if self.setup.options.syn_cookies == SynCookies::Always { 4_000 } else { 2_000 };
        // A packet that is no longer parked may be split into fragments, and the unsent rest is then parked again.
        for _ in 0..8 {
            self.lab.advance_ms(step_ms);
            self.poll();
        }
        assert_eq!(self.lab.core.parked(), 0, "no packet waits for ever");
    }
}

/// Makes up a session record, as another director would return it. The queried key may belong to either direction.
fn invented_record(queried: &FlowKey) -> SessionRecord {
    let backend = (BACKENDS[0], BACKEND_PORT).into();
    let bucket = queried.src_port & 0x3f;
    let to_lip = queried.dst == FOREIGN_LIP.into();
    let (key, reply) = if to_lip {
        let client = ([198, 51, 100, 1], queried.dst_port).into();
        (FlowKey::new(queried.protocol, client, ([203, 0, 113, 10], 80).into()), *queried)
    } else {
        let local = (FOREIGN_LIP, 1024 + bucket).into();
        (*queried, FlowKey::new(queried.protocol, backend, local))
    };
    let seen = DirectionState { age_ms: 5, seq: 1, ack: 1 };
    SessionRecord {
        key,
        reply,
        incarnation: Incarnation { stamp: 7, creator: OTHER, counter: 1, isn: 0 },
        generation: 1,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: match queried.src_port % 7 {
            0 => ForwardingMode::Dnat,
            _ => ForwardingMode::FullNat,
        },
        owner: OTHER,
        flags: SessionFlags(queried.src_port & 0xff),
        created_age_ms: 10,
        idle_timeout_ms: if queried.protocol == Protocol::Tcp { 900_000 } else { 120_000 },
        isn_delta: 0,
        cookie_options: 0,
        client: seen,
        backend_seen: seen,
    }
}
