//! Tests `dnat` connections whose SYN-ACK passes through another director than the client's segments.

use std::net::SocketAddrV4;

use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionChange;

use super::director::*;

/// Returns the client's director and the backend's director after the SYN-ACK.
fn after_syn_ack(from: SocketAddrV4) -> [Director; 2] {
    let mut one = Director::new((Dnat, Tcp), &[1], |o| o.persistence_ms = Some(60_000));
    let mut other = one.peer();
    one.open(from).unwrap();
    assert_eq!(other.send_asking(&one, &one.reply(from, SYN | ACK)).0, Verdict::Transmit);
    [one, other]
}

/// Sweeps both tables once a second, and applies every change to both. Returns the number of changes.
fn replicate(directors: &mut [Director; 2], seconds: u32) -> usize {
    let mut applied = 0;
    for _ in 0..seconds {
        let mut changes = Vec::new();
        for director in directors.iter_mut() {
            director.lab.advance_ms(1_000);
            let table = &director.lab.table;
            let tables = &director.lab.tables;
            let now_ms = director.now_ms();
            let policy = &SweepPolicy::STEADY;
            Sweeper::new(table).step(table, tables, now_ms, policy, 10_000, &mut changes);
        }
        for table in directors.iter().map(|director| &director.lab.table) {
            for (_, change) in &changes {
                match change {
                    SessionChange::Create(record) => table.created(record),
                    SessionChange::Update(update) => table.updated(update),
                    other => panic!("unexpected proposal: {other:?}"),
                }
            }
        }
        applied += changes.len();
    }
    applied
}

fn is_established(director: &Director, from: SocketAddrV4) -> bool {
    let key = FlowKey::new(Tcp, from.into(), director.vip.into());
    director.lab.table.find(&key).session().is_some_and(|session| session.flags.established())
}

#[test]
fn first_reply_after_a_large_upload_establishes_the_session() {
    let mut one = Director::new((Dnat, Tcp), &[1], |_| {});
    let from = client(1, 2_000);
    let (_, backend) = verified_endpoints(&one.send(&Packet::tcp(from, one.vip, SYN, 100, 0)).1);
    for seq in [101, 2 << 20] {
        one.send(&Packet::tcp(from, one.vip, ACK, seq, 901));
    }
    assert!(!is_established(&one, from));
    one.send(&Packet::tcp(backend, from, ACK, 901, 2 << 20).payload(b"stored"));
    assert!(is_established(&one, from));
}

#[test]
fn silent_connection_outlives_half_open_timeout() {
    let from = client(1, 2_000);
    let mut directors = after_syn_ack(from);
    assert_eq!(directors[0].resume(from), Ok(1));
    replicate(&mut directors, 45);
    assert_eq!(directors.each_ref().map(|director| is_established(director, from)), [true; 2]);
    assert_eq!(directors[0].resume(from), Ok(1));

    let mut confirmed = Vec::new();
    let now_ms = directors[1].now_ms();
    directors[1].lab.tables.confirm_bindings(now_ms, usize::MAX, |b| confirmed.push(b.backend));
    assert_eq!(confirmed, [backend_id(1)]);
}

#[test]
fn blind_ack_does_not_establish_session() {
    let from = client(1, 2_000);
    let mut directors = after_syn_ack(from);
    let blind = directors[0].packet(from, ACK, ISN + 1, BACKEND_ISN + 2);
    directors[0].send(&blind);
    replicate(&mut directors, 20);
    assert_eq!(directors.each_ref().map(|director| is_established(director, from)), [false; 2]);
}

#[test]
fn session_without_ack_is_not_replicated() {
    assert_eq!(replicate(&mut after_syn_ack(client(1, 2_000)), 45), 0);
}

#[test]
fn ack_field_of_syn_does_not_cause_replication() {
    let one = Director::new((Dnat, Tcp), &[1], |_| {});
    let other = one.peer();
    let mut directors = [one, other];
    let syn = directors[0].packet(client(1, 2_000), SYN, ISN, 77);
    assert_eq!(destination(&directors[0].send(&syn)), Ok(1));
    assert_eq!(replicate(&mut directors, 10), 0);
}

#[test]
fn silent_connection_survives_among_many_half_open_sessions() {
    let from = client(1, 2_000);
    let mut directors = after_syn_ack(from);
    assert_eq!(directors[0].resume(from), Ok(1));
    directors[0].set_options(|o| o.persistence_ms = None);
    for host in 2..1_100 {
        directors[0].open(client(host, 2_000)).unwrap();
    }
    assert!(directors[0].lab.table.half_open().is_flooded());
    replicate(&mut directors, 45);
    assert_eq!(directors.each_ref().map(|director| is_established(director, from)), [true; 2]);
}

#[test]
fn flood_with_blind_acks_is_replicated_at_limited_rate() {
    let one = Director::new((Dnat, Tcp), &[1], |_| {});
    let other = one.peer();
    let mut directors = [one, other];
    for host in 1..1_100 {
        directors[0].open(client(host, 2_000)).unwrap();
        directors[0].resume(client(host, 2_000)).unwrap();
    }
    assert_eq!([2, 1, 1].map(|seconds| replicate(&mut directors, seconds)), [0, 200, 200]);
}

#[test]
fn ack_follows_reported_duplicate_whose_backend_answered() {
    let from = client(1, 2_000);
    let mut one = Director::new((Dnat, Tcp), &[1, 1], |_| {});
    let mut other = one.peer();
    let first = one.open(from).unwrap();
    other.set_unhealthy(&[first]);
    other.lab.advance_ms(5);
    let second = other.open(from).unwrap();
    assert_ne!(first, second);
    other.send(&other.reply(from, SYN | ACK));
    one.lab.table.duplicate_found(&other.session(from));
    assert_eq!(one.resume(from), Ok(second));
    assert!(is_established(&one, from));
}

#[test]
fn nearly_full_table_accepts_half_open_session_only_with_its_exact_ack() {
    let from = client(1, 2_000);
    let [_, answering] = after_syn_ack(from);
    let mut crowded = answering.peer();
    for n in 0..3_500 {
        let mut other = answering.session(from);
        (other.key.src_port, other.reply.dst_port) = (10_000 + n, 10_000 + n);
        crowded.lab.table.created(&other);
    }
    assert_eq!(crowded.lab.table.stats().sessions, 3_500);
    let record = answering.session(from);
    for (ack, expected) in [(BACKEND_ISN + 2, vec![]), (BACKEND_ISN + 1, vec![Ok(1)])] {
        assert_eq!(crowded.receive(&crowded.packet(from, ACK, ISN + 1, ack)).0, Verdict::Parked);
        let id = crowded.query().id;
        let released = crowded.answer(MissAnswer::Found { id, record: record.clone() });
        assert_eq!(released.iter().map(destination).collect::<Vec<_>>(), expected);
        crowded.lab.advance_ms(100);
        crowded.lab.time_out();
    }
    assert!(is_established(&crowded, from));
    let mut confirmed = Vec::new();
    crowded
        .lab
        .tables
        .confirm_bindings(crowded.now_ms(), usize::MAX, |b| confirmed.push(b.backend));
    assert_eq!(confirmed, [backend_id(1)]);
}
