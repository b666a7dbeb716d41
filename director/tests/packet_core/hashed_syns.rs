//! Tests handshakes during a SYN flood on listeners that do not use full NAT. Such listeners forward SYNs without
//! creating sessions.

use std::net::SocketAddr;

use holdfast_director::core::{BATCH, DropReason, MissAnswer, Verdict};
use holdfast_director::session::Lookup;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::{BackendId, ClusterState, ListenerId};
use holdfast_schema::config::{ListenerOptions, NumberSet, Scheduler};
use holdfast_schema::flow::Protocol::Tcp;
use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrL2, DsrTunnel};
use holdfast_schema::session::SessionSink;

use super::dual_stack::{Case, PacketSpec, read, write, write_with};
use super::support::packet::{ACK, RST, SYN};
use super::support::{ME, MS, next_hops};
use super::syn_cookies::KEYS;

const LISTENER: ListenerId = ListenerId(20);
const FIRST: BackendId = BackendId(20);
const SECOND: BackendId = BackendId(21);

type Numbers = (u8, u32, u32);
const OPEN: Numbers = (SYN, 100, 0);
const ACCEPT: Numbers = (SYN | ACK, 900, 101);
const COMPLETE: Numbers = (ACK, 101, 901);

const DENIED: fn(u64) -> MissAnswer = |id| MissAnswer::Denied { id };
const UNKNOWN: fn(u64) -> MissAnswer = |id| MissAnswer::Unknown { id };

fn options(cluster: &mut ClusterState) -> &mut ListenerOptions {
    &mut cluster.listeners.get_mut("modes-tcp").unwrap().spec.options
}

/// Makes the hash select a new backend.
fn replace_backend(cluster: &mut ClusterState) {
    let backends = &mut cluster.groups.get_mut("modes").unwrap().backends;
    let mut new = backends["b"].clone();
    (new.id, new.spec.address) = (SECOND, "10.1.0.2:8080".parse().unwrap());
    backends.get_mut("b").unwrap().spec.draining = true;
    backends.insert("c".into(), new);
    cluster.next.backend += 1;
}

/// Adds a listener on another port with the same backend.
fn share_backend(cluster: &mut ClusterState) {
    let mut other = cluster.listeners["modes-tcp"].clone();
    (other.id, other.spec.port, other.spec.options.ports) = (ListenerId(22), 70, None);
    cluster.listeners.insert("other".into(), other);
}

struct Director(Case);

impl Director {
    /// A director that has learned of another director's flood.
    fn new(mode: ForwardingMode, is_v6: bool) -> Director {
        let mut case = Case::new(mode, (is_v6, is_v6), ListenerOptions::default());
        case.lab.table.cookie_keys.set(&KEYS);
        case.lab.skip_counter_slot_checks();
        let mut director = Director(case);
        director.review_after_ms(0, true);
        director.review_after_ms(20_000, true);
        director
    }

    fn flooded(mut self) -> Director {
        let syn = self.0.to_vip(Tcp, OPEN, b"");
        let from = |port| write(&PacketSpec { src: SocketAddr::new(syn.src.ip(), port), ..syn });
        self.0.lab.batch(&(1..520).map(from).collect::<Vec<_>>());
        assert!(self.0.lab.tables.listener_by_id(LISTENER).unwrap().flood.is_flooded());
        self.0.lab.check_counter_slots = true;
        self
    }

    fn review_after_ms(&mut self, ms: u64, is_current: bool) {
        self.0.lab.advance_ms(ms);
        self.0.lab.tables.review_defences(self.0.lab.now_ns / MS, &[LISTENER].into(), is_current);
    }

    fn change(&mut self, change: impl FnOnce(&mut ClusterState)) {
        let Case { lab, cluster, .. } = &mut self.0;
        change(cluster);
        lab.tables =
            ForwardingTables::build(cluster, ME, &|_| true, next_hops(), Some(&lab.tables));
        lab.table.removal().configure(lab.tables.configured());
        self.review_after_ms(0, true);
    }

    fn request(&self, tcp: Numbers, payload: &[u8]) -> Vec<u8> {
        write(&self.0.to_vip(Tcp, tcp, payload))
    }

    fn reply(&self, tcp: Numbers, payload: &[u8]) -> Vec<u8> {
        write(&PacketSpec { src: self.0.server, dst: self.0.client, protocol: Tcp, tcp, payload })
    }

    /// Asserts that a client's segments are forwarded without a query.
    #[track_caller]
    fn forwards(&mut self, segments: &[Numbers]) {
        for tcp in segments {
            self.0.lab.sent(&self.request(*tcp, b""));
        }
    }

    /// Asserts that a frame causes a query, and returns whether the frame is forwarded once the query gets `answer`.
    #[track_caller]
    fn forwards_after(&mut self, frame: &[u8], answer: impl FnOnce(u64) -> MissAnswer) -> bool {
        assert_eq!(self.0.lab.process_one(frame).0, Verdict::Parked);
        let id = self.0.lab.take_queries()[0].id;
        let before = self.0.lab.counters().forwarded_packets();
        assert_eq!(self.0.lab.answer(answer(id)).len(), 1);
        self.0.lab.counters().forwarded_packets() > before
    }

    /// The backend and the initial sequence number of the client's session, which must be established.
    #[track_caller]
    fn session(&self) -> Option<(BackendId, u32)> {
        let record = self.0.session(Tcp)?;
        assert!(record.flags.established());
        Some((record.backend, record.incarnation.isn))
    }
}

#[test]
fn ack_of_a_forwarded_syn_opens_the_session_without_a_query() {
    for (mode, is_v6) in [Dnat, DsrL2, DsrTunnel].into_iter().flat_map(|m| [(m, false), (m, true)])
    {
        let mut calm = Director::new(mode, is_v6);
        let mut director = Director::new(mode, is_v6).flooded();
        for (tcp, session) in [(OPEN, None), (OPEN, None), (COMPLETE, Some((FIRST, 100)))] {
            let frame = director.request(tcp, b"");
            assert_eq!(director.0.lab.sent(&frame), calm.0.lab.sent(&frame));
            assert_eq!(director.session(), session, "{mode:?}");
        }
        assert_eq!(calm.session(), Some((FIRST, 100)), "the SYN-ACK need not pass this director");
        assert_eq!(
            director.0.lab.tables.listener_by_id(LISTENER).unwrap().flood.counts().accepted,
            1
        );
    }
}

#[test]
fn handshake_survives_the_start_and_the_end_of_the_defence() {
    let mut director = Director::new(Dnat, false);
    director.forwards(&[OPEN]);
    director = director.flooded();
    director.forwards(&[COMPLETE]);
    assert_eq!(director.session(), Some((FIRST, 100)));
    director.0.client.set_port(42_000);
    director.forwards(&[OPEN]);
    let tables = &director.0.lab.tables;
    (1..9).for_each(|s| tables.listener_by_id(LISTENER).unwrap().flood.review(s * 1_000));
    assert_eq!((tables.defending_listeners().len(), director.session()), (0, None));
    director.forwards(&[COMPLETE]);
    assert_eq!(director.session(), Some((FIRST, 100)));
}

#[test]
fn syn_loses_its_data_and_gets_the_listeners_mss() {
    let mut director = Director::new(Dnat, false).flooded();
    director.change(|cluster| options(cluster).mss = Some(1_024));
    let syn = director.0.to_vip(Tcp, OPEN, b"early");
    let reply =
        PacketSpec { src: director.0.server, dst: syn.src, tcp: ACCEPT, payload: b"", ..syn };
    for packet in [syn, reply] {
        let sent = director.0.lab.sent(&write_with(&packet, &[2, 4, 5, 180]));
        assert_eq!((read(&sent).payload.len(), &sent[54..58]), (0, &[2, 4, 4, 0][..]));
    }
    assert_eq!(director.session(), None);
}

#[test]
fn any_director_restores_the_vip_of_a_dnat_reply() {
    let mut director = Director::new(Dnat, false);
    for tcp in [ACCEPT, (RST | ACK, 0, 101)] {
        assert_eq!(read(&director.0.lab.sent(&director.reply(tcp, b""))).src, director.0.vip);
    }
    assert!(director.forwards_after(&director.reply((ACK, 901, 101), b"220"), UNKNOWN));
    assert!(!director.forwards_after(&director.reply((RST, 901, 0), b""), UNKNOWN));
    director.change(share_backend);
    assert!(
        !director.forwards_after(&director.reply(ACCEPT, b""), UNKNOWN),
        "the VIP's port is unknown"
    );
    director.change(|cluster| {
        options(cluster).ports = NumberSet::new([80..=90]);
        cluster
            .groups
            .get_mut("modes")
            .unwrap()
            .backends
            .get_mut("b")
            .unwrap()
            .spec
            .address
            .set_port(0);
    });
    director.0.server.set_port(85);
    assert_eq!(read(&director.0.lab.sent(&director.reply(ACCEPT, b""))).src.port(), 85);
    director.0.lab.advance_ms(30_000);
    assert!(!director.forwards_after(&director.reply(ACCEPT, b""), UNKNOWN), "the flood has ended");
}

#[test]
fn dnat_reply_is_restored_after_a_timeout() {
    let mut director = Director::new(Dnat, false);
    let reply = director.reply((ACK, 901, 101), b"220");
    assert_eq!(director.0.lab.process_one(&reply).0, Verdict::Parked);
    director.0.lab.advance_ms(20);
    let verdicts =
        Vec::from_iter(director.0.lab.time_out().into_iter().map(|(verdict, _)| verdict));
    assert_eq!(verdicts, [Verdict::Transmit]);
}

#[test]
fn ack_without_a_syn_opens_a_session_only_with_progress() {
    for mode in [Dnat, DsrL2] {
        let mut director = Director::new(mode, false);
        for tcp in [(ACK, 7 << 20, 9 << 24), COMPLETE, COMPLETE] {
            assert!(director.forwards_after(&director.request(tcp, b""), UNKNOWN));
            assert_eq!(director.session(), None);
        }
        assert!(director.forwards_after(&director.request(COMPLETE, b"GET"), DENIED));
        assert_eq!(director.session(), Some((FIRST, 100)));
    }
}

#[test]
fn backend_is_not_guessed_while_a_session_may_have_another_one() {
    for (ms, is_current, answer, forwards) in [
        (500, true, DENIED, false),
        (1_000, true, DENIED, true),
        (4_000, true, UNKNOWN, false),
        (20_000, false, UNKNOWN, false),
        (20_000, true, UNKNOWN, true),
    ] {
        let mut director = Director::new(DsrTunnel, false);
        director.change(replace_backend);
        director.review_after_ms(ms, is_current);
        assert_eq!(
            director.forwards_after(&director.request(COMPLETE, b""), answer),
            forwards,
            "{ms}"
        );
    }
}

#[test]
fn session_on_another_director_overrides_the_hash_unless_the_syn_was_repeated() {
    let mut other = Director::new(DsrTunnel, false);
    other.forwards(&[OPEN]);
    let mut record = other.0.session(Tcp).unwrap();
    (record.incarnation.creator, record.owner) = (super::support::OTHER, super::support::OTHER);
    // A repeated SYN shows that the first backend's answer has not reached the client. In that case, the session must
    // use the second backend, which received the repeated SYN.
    for (repeated_syn, backend) in [(&[][..], FIRST), (&[OPEN], SECOND)] {
        let mut director = Director::new(DsrTunnel, false).flooded();
        director.change(replace_backend);
        director.forwards(repeated_syn);
        let found = |id| MissAnswer::Found { id, record: record.to_owned() };
        assert!(director.forwards_after(&director.request(COMPLETE, b""), found));
        assert_eq!(director.session(), Some((backend, 100)));
    }
}

#[test]
fn registered_key_is_queried_and_never_guessed() {
    let mut director = Director::new(DsrL2, false).flooded();
    let mut other = Director::new(DsrL2, false);
    other.forwards(&[OPEN]);
    director.0.lab.table.registered(&[other.0.session(Tcp).unwrap()]);
    assert!(!director.forwards_after(&director.request(COMPLETE, b""), UNKNOWN));
    director.forwards(&[OPEN]);
    assert!(director.forwards_after(&director.request(COMPLETE, b""), UNKNOWN));
}

#[test]
fn ack_follows_its_syn_when_the_hash_changes() {
    let mut director = Director::new(Dnat, false).flooded();
    director.forwards(&[OPEN]);
    director.change(replace_backend);
    assert!(director.forwards_after(&director.request(COMPLETE, b""), UNKNOWN));
    assert_eq!(director.session(), Some((FIRST, 100)));
}

#[test]
fn ack_chooses_between_two_backends_that_answered() {
    for (ack, backend) in [(901, FIRST), ((1 << 30) + 1, SECOND)] {
        let mut director = Director::new(Dnat, false).flooded();
        director.forwards(&[OPEN]);
        director.change(replace_backend);
        let flood = &director.0.lab.tables.listener_by_id(LISTENER).unwrap().flood;
        (1..9).for_each(|s| flood.review(s * 1_000));
        director.forwards(&[OPEN]);
        let src = "10.1.0.2:8080".parse().unwrap();
        let dst = director.0.client;
        let second =
            PacketSpec { src, dst, protocol: Tcp, tcp: (SYN | ACK, 1 << 30, 101), payload: b"" };
        for reply in [director.reply(ACCEPT, b""), write(&second)] {
            director.0.lab.sent(&reply);
        }
        match backend {
            FIRST => assert!(director.forwards_after(&director.request(COMPLETE, b""), UNKNOWN)),
            _ => director.forwards(&[(ACK, 101, ack)]),
        }
        assert_eq!(director.session(), Some((backend, 100)));
    }
}

#[test]
fn reused_port_replaces_only_a_closed_session() {
    for mode in [Dnat, DsrTunnel] {
        let mut director = Director::new(mode, false).flooded();
        director.forwards(&[(SYN, 5_000, 0), OPEN, COMPLETE, (ACK, 5_001, 901), COMPLETE]);
        director.0.lab.advance_ms(300);
        director.forwards(&[(ACK, 5_001, 901), COMPLETE]);
        assert_eq!(director.session(), Some((FIRST, 100)));
        director.forwards(&[(RST, 101, 0), (SYN, 1 << 29, 0), (ACK, (1 << 29) + 1, 1 << 29)]);
        assert_eq!(director.session(), Some((FIRST, 1 << 29)));
        director.forwards(&[(RST | ACK, (1 << 29) + 1, 1 << 29)]);
        assert!(director.0.session(Tcp).unwrap().flags.closing());
        director.change(replace_backend);
        director.review_after_ms(10_000, true);
        // Continue a new connection without sending its SYN, as if the SYN had passed through another director.
        for data in [&b""[..], b"GET"] {
            let frame = director.request((ACK, (1 << 30) + 1, 1 << 31), data);
            assert!(director.forwards_after(&frame, UNKNOWN));
        }
        assert_eq!(director.session(), Some((SECOND, 1 << 30)));
    }
}

#[test]
fn listener_whose_choice_needs_state_keeps_sessions() {
    let changes: [fn(&mut ClusterState); 7] = [
        |c| options(c).persistence_ms = Some(60_000),
        |c| options(c).max_connections = Some(9),
        |c| options(c).max_new_connections_per_client = Some(9),
        |c| options(c).scheduler = Scheduler::RoundRobin,
        |c| options(c).ports = NumberSet::new([80..=90]),
        |c| c.groups.get_mut("modes").unwrap().spec.single_active = true,
        share_backend,
    ];
    let mut director = Director::new(Dnat, false).flooded();
    let original = director.0.cluster.clone();
    for (index, change) in changes.into_iter().enumerate() {
        assert_eq!(director.0.lab.tables.defending_listeners(), [LISTENER].into());
        director.change(change);
        assert_eq!(director.0.lab.tables.defending_listeners(), [].into(), "change {index}");
        director.change(|cluster| *cluster = original.clone());
    }
}

#[test]
fn forged_dnat_handshakes_become_tentative() {
    let Director(mut case) = Director::new(Dnat, false).flooded();
    case.lab.skip_counter_slot_checks();
    for port in 1_000..3_000 {
        case.client.set_port(port);
        let frames = [OPEN, COMPLETE].map(|tcp| write(&case.to_vip(Tcp, tcp, b"")));
        case.lab.batch(&frames);
    }
    let table = case.lab.table.clone();
    let key = case.session(Tcp).unwrap().key;
    let Lookup::Found(slot, _) = table.lookup(&key) else { panic!() };
    assert!(table.session(slot).is_tentative());
    case.lab.sent(&write(&case.to_vip(Tcp, COMPLETE, b"GET")));
    assert!(!table.session(slot).is_tentative());
}

#[test]
fn overloaded_worker_sheds_the_first_syn_ack_in_a_confirmed_flood() {
    let mut director = Director::new(Dnat, false);
    let reply = director.reply(ACCEPT, b"");
    let lab = &mut director.0.lab;
    lab.core.note_received(lab.now_ns, BATCH);
    lab.advance_ms(100);
    let are_shed = [1_000, 2_000, 3_000].map(|now_ms| {
        let flood = &lab.tables.listener_by_id(LISTENER).unwrap().flood;
        flood.count_begun(900);
        flood.review(now_ms);
        lab.process_one(&reply).0 == Verdict::Drop(DropReason::Overload)
    });
    assert_eq!(are_shed, [false, true, false]);
}
