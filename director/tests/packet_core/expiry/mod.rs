//! Tests the expiry of idle connections.
//!
//! The store is the set of Raft groups (shards) that replicate sessions. When the store expires a
//! session, a director probes the backend, and then the client. A probe is an ACK with an old sequence number, which a live
//! endpoint answers with an ACK. The connection is kept if both endpoints answer, or if either shows new activity.
//!
//! The sweep is the periodic scan of the session table. It frees ended sessions, requests probes, and proposes changes
//! to the store.

use holdfast_director::core::{Count, Verdict};
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionChange, SessionFlags, SessionRecord, SessionSink};

use super::full_nat::open;
use super::support::packet::*;
use super::support::*;

use std::net::SocketAddrV4;

mod across_directors;

const IDLE_MS: u64 = 900_000;

/// All shards. Normally a session's owner (the director that forwards the client's packets) sends the probes. If the
/// owner has departed, the leader of the session's shard sends them.
const ALL_SHARDS: [ShardId; 16] = {
    let mut all = [ShardId(0); 16];
    let mut at = 0;
    while at < 16 {
        all[at] = ShardId(at as u16);
        at += 1;
    }
    all
};

/// A director with one connection and a sweeper.
struct Case {
    lab: Lab,
    sweeper: Sweeper,
    departed: Vec<DirectorId>,
    client: SocketAddrV4,
    vip: SocketAddrV4,
    local: SocketAddrV4,
    backend: SocketAddrV4,
    /// The next sequence numbers of the two endpoints.
    client_next: u32,
    backend_next: u32,
}

/// The initial sequence numbers of a connection.
type Isns = (u32, u32);

impl Case {
    /// A connection on which both sides have sent data and are now idle.
    fn new((client_isn, backend_isn): Isns) -> Case {
        let mut lab = Lab::new();
        let client = at(CLIENT, 44_000);
        let vip = at(VIP, WEB);
        let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, client_isn, 0));
        let c = client_isn.wrapping_add(1);
        let b = backend_isn.wrapping_add(1);
        for (src, dst, bits, seq, ack, len) in [
            (backend, local, SYN | ACK, backend_isn, c, 0),
            (client, vip, ACK, c, b, 0),
            (client, vip, ACK | PSH, c, b, 30),
            (backend, local, ACK | PSH, b, c.wrapping_add(30), 1_000),
            (client, vip, ACK, c.wrapping_add(30), b.wrapping_add(1_000), 0),
        ] {
            lab.sent(&Packet::tcp(src, dst, bits, seq, ack).payload(&vec![7; len]).bytes());
        }
        let client_next = c.wrapping_add(30);
        let backend_next = b.wrapping_add(1_000);
        Case::with_lab(lab, client, vip, local, backend, (client_next, backend_next))
    }

    fn with_lab(
        lab: Lab,
        client: SocketAddrV4,
        vip: SocketAddrV4,
        local: SocketAddrV4,
        backend: SocketAddrV4,
        (client_next, backend_next): (u32, u32),
    ) -> Case {
        let sweeper = Sweeper::new(&lab.table);
        let mut case = Case {
            lab,
            sweeper,
            departed: Vec::new(),
            client,
            vip,
            local,
            backend,
            client_next,
            backend_next,
        };
        case.sweep();
        case
    }

    fn record(&self) -> SessionRecord {
        self.lab.table.session_of(self.client, self.vip)
    }

    /// Runs one pass of the sweep, and returns the frames of the probes that it requested.
    fn sweep(&mut self) -> Vec<Vec<u8>> {
        let policy = SweepPolicy {
            departed: &self.departed,
            led_shards: &ALL_SHARDS,
            ..SweepPolicy::STEADY
        };
        let lab = &mut self.lab;
        let mut changes = Vec::new();
        let now_ms = lab.now_ns / MS;
        self.sweeper.step(&lab.table, &lab.tables, now_ms, &policy, 100_000, &mut changes);
        for (_, change) in changes {
            match change {
                SessionChange::Create(record) => lab.table.created(&record),
                SessionChange::Update(update) => lab.table.updated(&update),
                other => panic!("unexpected proposal: {other:?}"),
            }
        }
        let mut frames = Vec::new();
        for probe in self.sweeper.take_probes() {
            let before = frames.len();
            lab.core.probe(&lab.tables, lab.now_ns, &probe, &mut |frame, verdict| {
                assert_eq!(verdict, Verdict::Transmit);
                frames.push(frame.packet().to_vec());
            });
            // Each probe of an expired session is sent a second time with timestamps. Check those copies, and leave
            // them out of the result.
            let copies = frames
                .extract_if(.., |frame| frame.ends_with(&[1, 1, 8, 10, 0, 0, 0, 0, 0, 0, 0, 0]));
            let copies: Vec<_> = copies.map(|frame| verified_endpoints(&frame)).collect();
            let plain = frames[before..].iter().filter(|_| probe.is_for_expiry());
            assert_eq!(copies, plain.map(|frame| verified_endpoints(frame)).collect::<Vec<_>>());
        }
        lab.check_counters();
        frames
    }

    /// Advances the clock past the idle timeout, and then reports that the store has expired the session.
    fn expire(&mut self) {
        let key = self.key();
        let incarnation = self.record().incarnation;
        self.lab.advance_ms(4_000);
        self.sweep();
        self.lab.advance_ms(IDLE_MS);
        self.sweep();
        self.lab.table.expired(&key, &incarnation);
    }

    /// Expires the session, waits as long as other directors may still cancel the expiry, and returns the probes.
    fn expire_and_probe(&mut self) -> Vec<Vec<u8>> {
        self.expire();
        self.lab.advance_ms(1_999);
        assert_eq!(self.sweep(), Vec::<Vec<u8>>::new());
        self.lab.advance_ms(1);
        self.sweep()
    }

    fn key(&self) -> FlowKey {
        FlowKey::new(Protocol::Tcp, self.client.into(), self.vip.into())
    }

    /// The answers of the idle client and the idle backend to a probe.
    fn answers(&self) -> [Packet; 2] {
        let c = self.client_next;
        let b = self.backend_next;
        [
            Packet::tcp(self.client, self.vip, ACK, c, b),
            Packet::tcp(self.backend, self.local, ACK, b, c),
        ]
    }

    /// Asserts that an idle endpoint's answer to a probe is forwarded to the other endpoint. Forwarding is required
    /// because the answer may also be a window update.
    #[track_caller]
    fn assert_forwarded(&mut self, answer: &Packet) {
        let (src, dst) = if answer.src == self.client {
            (self.local, self.backend)
        } else {
            (self.vip, self.client)
        };
        assert_eq!(self.lab.sent(&answer.bytes()), answer.forwarded(src, dst).bytes());
    }

    /// The numbers of resets sent to clients and to backends.
    fn resets(&self) -> (u64, u64) {
        let count = |count| self.lab.counters().count(count);
        (count(Count::ExpiredClientsReset), count(Count::ExpiredBackendsReset))
    }

    /// Runs the sweep for some seconds, and returns the destinations of the probes.
    fn probed_within(&mut self, seconds: u64) -> Vec<SocketAddrV4> {
        let mut probes = Vec::new();
        for _ in 0..seconds {
            self.lab.advance_ms(1_000);
            probes.extend(self.sweep());
        }
        probes.iter().map(|probe| verified_endpoints(probe).1).collect()
    }

    fn exists(&self) -> bool {
        self.lab.table.sessions() == 1
    }

    fn expiring(&mut self) -> bool {
        self.lab.advance_ms(1);
        self.sweep();
        self.lab.table.stats().pass.expiring == 1
    }
}

#[test]
fn connection_is_kept_when_both_endpoints_answer() {
    // Ordinary sequence numbers, and ones that wrap during the connection.
    for isns in [(100, 5_000), (u32::MAX - 20, u32::MAX - 500), (u32::MAX, u32::MAX - 1_001)] {
        let mut case = Case::new(isns);
        let c = case.client_next;
        let b = case.backend_next;
        let client = case.client;
        let vip = case.vip;
        let local = case.local;
        let backend = case.backend;
        let probes = case.expire_and_probe();
        let old = |next: u32| next.wrapping_sub(1);
        let expected =
            [Packet::tcp(local, backend, ACK, old(c), b).generated_by_director(false).bytes()];
        assert_eq!(probes, expected, "{isns:?}");
        let [from_client, from_backend] = case.answers();
        case.assert_forwarded(&from_backend);
        assert_eq!(
            case.sweep(),
            [Packet::tcp(vip, client, ACK, old(b), c).generated_by_director(true).bytes()]
        );
        case.assert_forwarded(&from_client);
        assert!(!case.expiring(), "{isns:?}");
        assert_eq!(case.lab.counters().count(Count::IdleKept), 1);
        case.lab.advance_ms(1_000);
        assert_eq!(case.sweep(), Vec::<Vec<u8>>::new());
        // The probes are repeated at the next expiry.
        assert_eq!(case.expire_and_probe(), expected, "{isns:?}");
        assert_eq!(case.resets(), (0, 0));
    }
}

#[test]
fn connection_survives_a_link_that_is_silent_for_a_minute() {
    for client_is_silent in [true, false] {
        let mut case = Case::new((100, 5_000));
        case.expire_and_probe();
        let [from_client, from_backend] = case.answers();
        if client_is_silent {
            case.assert_forwarded(&from_backend);
            case.sweep();
        }
        let silent = if client_is_silent { case.client } else { case.backend };
        assert_eq!(case.probed_within(60), [silent; 12]);
        case.assert_forwarded(&from_backend);
        case.assert_forwarded(&from_client);
        assert!(!case.expiring() && case.exists());
        assert_eq!(case.resets(), (0, 0));
    }
}

#[test]
fn endpoint_is_reset_after_its_peer_has_been_silent_for_a_minute() {
    // Ordinary sequence numbers, and ones that wrap during the connection.
    let isns = [(100, 5_000), (u32::MAX - 20, u32::MAX - 500), (u32::MAX, u32::MAX - 1_001)];
    for (isns, client_answers) in isns.into_iter().flat_map(|isns| [(isns, true), (isns, false)]) {
        let mut case = Case::new(isns);
        case.expire_and_probe();
        let [from_client, from_backend] = case.answers();
        if !client_answers {
            case.assert_forwarded(&from_backend);
            case.sweep();
        }
        let answer = if client_answers { from_client } else { from_backend };
        assert!(!case.probed_within(64).contains(&answer.src));
        assert_eq!(case.probed_within(1), [case.client, case.backend]);
        let number = if client_answers { case.backend_next } else { case.client_next };
        let reset = Packet::tcp(answer.dst, answer.src, RST, number, 0);
        assert_eq!(
            case.lab.sent(&answer.bytes()),
            reset.generated_by_director(client_answers).bytes()
        );
        assert_eq!(case.resets(), if client_answers { (1, 0) } else { (0, 1) });
        assert_eq!(case.probed_within(3).len(), 2);
        assert!(!case.exists());
        assert_eq!(case.lab.table.stats().ends_unanswered, 1);
    }
}

impl Case {
    fn record_while_expiring(&self) -> SessionRecord {
        let mut found = None;
        self.lab
            .table
            .inspection()
            .for_each(self.lab.now_ns / MS, |record, _| found = Some(record.clone()));
        found.expect("the session exists")
    }
}

/// Builds a packet from an active endpoint.
type SignOfLife = fn(&Case) -> Packet;

/// A packet is a sign of life if the endpoint sent it unprompted, or if its sequence numbers show traffic that this
/// director has not seen. That traffic may have passed through a director that is cut off from the others.
#[test]
fn packet_from_active_endpoint_is_forwarded_and_cancels_expiry() {
    for isns in [(100, 5_000), (u32::MAX - 20, u32::MAX - 500)] {
        let signs: [(&str, SignOfLife); 8] = [
            ("the client sent something since", |case| {
                let [answer, _] = case.answers();
                with_numbers(answer, 1, 0)
            }),
            ("the client got something since", |case| {
                let [answer, _] = case.answers();
                with_numbers(answer, 0, 1)
            }),
            ("the backend sent something since", |case| {
                let [_, answer] = case.answers();
                with_numbers(answer, 400, 0)
            }),
            ("the backend got something since", |case| {
                let [_, answer] = case.answers();
                with_numbers(answer, 0, 90)
            }),
            ("data of the client", |case| {
                let [answer, _] = case.answers();
                answer.payload(b"still here")
            }),
            ("data of the backend", |case| {
                let [_, answer] = case.answers();
                answer.payload(b"still here")
            }),
            ("a keep-alive of the client", |case| {
                let [answer, _] = case.answers();
                with_numbers(answer, u32::MAX, 0)
            }),
            ("the client closes", |case| {
                let [answer, _] = case.answers();
                with_flags(answer, ACK | FIN)
            }),
        ];
        for (name, sign) in signs {
            let mut case = Case::new(isns);
            case.expire_and_probe();
            let packet = sign(&case);
            let (src, dst) = if packet.src == case.client {
                (case.local, case.backend)
            } else {
                (case.vip, case.client)
            };
            assert_eq!(
                case.lab.sent(&packet.bytes()),
                packet.forwarded(src, dst).bytes(),
                "{name}"
            );
            assert_eq!(case.lab.counters().count(Count::ExpiriesRefuted), 1, "{name}");
            assert!(!case.expiring(), "{name}");
            assert_eq!(case.lab.table.stats().expiries_cancelled, 1, "{name}");
            // The session is proposed to the store again.
            let slot = case.lab.table.lookup(&case.key());
            let holdfast_director::session::Lookup::Found(slot, _) = slot else { panic!("{name}") };
            assert!(case.lab.table.session(slot).replicated(), "{name}");
            // The other endpoint's answer to the probe is now forwarded too, although it shows no new activity.
            let [from_client, from_backend] = case.answers();
            let late = if packet.src == case.client { from_backend } else { from_client };
            let (src, dst) = if late.src == case.client {
                (case.local, case.backend)
            } else {
                (case.vip, case.client)
            };
            assert_eq!(case.lab.sent(&late.bytes()), late.forwarded(src, dst).bytes(), "{name}");
            assert_eq!(case.resets(), (0, 0), "{name}");
        }
    }
}

fn with_numbers(packet: Packet, more_seq: u32, more_ack: u32) -> Packet {
    let L4::Tcp { flags, seq, ack, options } = packet.l4 else { panic!("expected a TCP packet") };
    let seq = seq.wrapping_add(more_seq);
    let ack = ack.wrapping_add(more_ack);
    Packet { l4: L4::Tcp { flags, seq, ack, options }, ..packet }
}

fn with_flags(packet: Packet, flags: u8) -> Packet {
    let L4::Tcp { seq, ack, options, .. } = packet.l4 else { panic!("expected a TCP packet") };
    Packet { l4: L4::Tcp { flags, seq, ack, options }, ..packet }
}

#[test]
fn ack_before_first_probe_is_forwarded_and_cancels_expiry() {
    let mut case = Case::new((100, 5_000));
    case.expire();
    case.lab.advance_ms(500);
    // This ACK looks like the answer to a probe, but no probe has been sent yet. An endpoint sends such an ACK
    // unprompted when its application reads after a long pause.
    let [from_client, _] = case.answers();
    let forwarded = from_client.forwarded(case.local, case.backend).bytes();
    assert_eq!(case.lab.sent(&from_client.bytes()), forwarded);
    assert!(!case.expiring());
}

#[test]
fn a_packet_within_the_timeout_keeps_the_session() {
    let mut case = Case::new((100, 5_000));
    let key = case.key();
    let incarnation = case.record().incarnation;
    case.lab.advance_ms(4_000);
    case.sweep();
    // A packet arrives just before the timeout, but the store expires the session without learning of the packet.
    case.lab.advance_ms(IDLE_MS - 4_001);
    let [from_client, _] = case.answers();
    case.lab.sent(&from_client.bytes());
    case.lab.advance_ms(IDLE_MS - 1);
    case.sweep();
    case.lab.table.expired(&key, &incarnation);
    case.sweep();
    case.lab.advance_ms(3_000);
    assert_eq!(case.sweep(), Vec::<Vec<u8>>::new());
    assert_eq!(case.lab.table.stats().expiries_cancelled, 1);
    assert!(case.record().flags.established());
}

/// One endpoint's host no longer has the connection. The host answers the probe with a reset, which must reach the
/// other endpoint.
#[test]
fn reset_in_answer_to_a_probe_is_forwarded() {
    let mut case = Case::new((100, 5_000));
    case.expire_and_probe();
    // A reset's sequence number is the acknowledgement number of the segment it answers (RFC 9293 section 3.10.7.1).
    let reset = Packet::tcp(case.client, case.vip, RST, case.client_next, 0);
    let forwarded = reset.forwarded(case.local, case.backend).bytes();
    assert_eq!(case.lab.sent(&reset.bytes()), forwarded);
    assert!(!case.expiring());
    assert_eq!(case.lab.table.stats().pass.closing, 1);
    assert!(case.record().flags.has(SessionFlags::RESET));
    assert_eq!(case.lab.table.stats().expiries_cancelled, 0);
}

#[test]
fn syn_replaces_an_expired_session() {
    let mut case = Case::new((100, 5_000));
    case.expire();
    let first = case.record_while_expiring().incarnation;
    let syn = Packet::tcp(case.client, case.vip, SYN, 900_000, 0);
    let (local, backend) = verified_endpoints(&case.lab.sent(&syn.bytes()));
    assert!(case.record().incarnation > first);
    assert_eq!(case.lab.table.sessions(), 1);
    let answer = Packet::tcp(backend, local, SYN | ACK, 1, 900_001);
    assert_eq!(case.lab.sent(&answer.bytes()), answer.forwarded(case.vip, case.client).bytes());
}

/// If no director has seen an endpoint's packets, that endpoint's sequence number is known only from the other
/// endpoint's acknowledgements.
#[test]
fn no_probes_without_known_sequence_numbers() {
    let mut case = Case::new((100, 5_000));
    let mut remote = case.record();
    let unseen = |mut record: SessionRecord, client: bool| {
        let half = if client { &mut record.client } else { &mut record.backend_seen };
        (half.seq, half.ack) = (0, 0);
        record
    };
    let probes_with = |remote: &SessionRecord, case: &Case| {
        let mut other = Lab::new();
        other.table.tick(other.now_ns / MS);
        other.table.created(remote);
        other.advance_ms(1);
        let ends = (case.client, case.vip, case.local, case.backend);
        let next = (case.client_next, case.backend_next);
        let mut case = Case::with_lab(other, ends.0, ends.1, ends.2, ends.3, next);
        case.departed = vec![OTHER];
        case.expire_and_probe()
    };
    remote.owner = OTHER;
    case.departed = vec![OTHER];
    let all = probes_with(&remote, &case);
    assert_eq!(all.len(), 1);
    assert_eq!(probes_with(&unseen(remote.clone(), false), &case), all);
    let neither = unseen(unseen(remote.clone(), false), true);
    assert_eq!(probes_with(&neither, &case), Vec::<Vec<u8>>::new());
}

/// The fast lane is the XDP program's in-kernel forwarding. The activity that it records is copied into the session's
/// record only on demand, but must still cancel an expiry.
#[test]
fn fast_lane_packet_cancels_expiry() {
    let mut case = Case::new((100, 5_000));
    let [packet, _] = case.answers();
    for _ in 0..12 {
        case.lab.sent(&packet.bytes());
    }
    case.lab.advance_ms(4_000);
    case.sweep();
    let key = case.key();
    let incarnation = case.record().incarnation;
    case.lab.advance_ms(IDLE_MS);
    case.lab.sent(&packet.bytes());
    case.lab.table.expired(&key, &incarnation);
    assert_eq!(case.lab.table.stats().expiries_cancelled, 1);
}
