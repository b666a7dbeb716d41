//! Tests that leases and drain deadlines stop existing sessions.

use std::net::SocketAddrV4;

use holdfast_director::core::{Forecast, Inquiry};
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_director::tables::Lease;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::format::Format;

use super::director::*;
use crate::dual_stack::read;

const FROM: SocketAddrV4 = SocketAddrV4::new(CLIENT, 2_000);

/// Returns a director with two backends and one session. The session goes to backend 1 and uses the fast lane.
fn with_session(kind: (ForwardingMode, Protocol)) -> Director {
    let mut director = Director::new(kind, &[1], |_| {});
    assert_eq!(director.connect(FROM), Ok(1));
    director.add_backend(1);
    keep_busy(&mut director);
    director
}

fn keep_busy(director: &mut Director) {
    (0..3).for_each(|_| assert_eq!(director.resume(FROM), Ok(1)));
    assert!(director.lab.table.flow_entries().is_in_fast_lane(&director.session(FROM).key));
}

/// Makes backend `number` the group's active backend, with a lease of three seconds.
fn activate(director: &mut Director, number: u8) {
    let now_ms = director.now_ms();
    director.group().spec.single_active = true;
    director.leases.insert(GroupId(1), Lease::new(backend_id(number), now_ms, now_ms + 3_000));
    director.lab.table.fast_lane().unwrap().set_limit(now_ms + 3_000);
    director.install();
}

/// Runs one pass of the sweep, and returns the destinations of its probes.
fn sweep(director: &mut Director) -> Vec<SocketAddrV4> {
    sweep_with(director, &SweepPolicy::STEADY)
}

fn sweep_with(director: &mut Director, policy: &SweepPolicy<'_>) -> Vec<SocketAddrV4> {
    let lab = &director.lab;
    let mut sweeper = Sweeper::new(&director.lab.table);
    sweeper.step(&lab.table, &lab.tables, director.now_ms(), policy, 64, &mut Vec::new());
    let sent = director.released_by(|core, tables, now_ns, release| {
        sweeper.take_probes().for_each(|probe| core.probe(tables, now_ns, &probe, release));
    });
    sent.iter().map(|(_, frame)| v4(read(frame).dst)).collect()
}

#[track_caller]
fn assert_reset(director: &mut Director, packet: &Packet) {
    let answer = read(&director.send(packet).1);
    assert_eq!((v4(answer.dst), answer.tcp.0 & RST), (packet.src, RST));
}

/// Asserts that a connection is reset, and that the next connection or datagram from its port reaches backend 2.
#[track_caller]
fn assert_moves(director: &mut Director) {
    if director.protocol == Tcp {
        assert_reset(director, &director.ack(FROM));
    }
    assert_eq!(destination(&director.send(&director.packet(FROM, SYN, 7_000, 0))), Ok(2));
}

#[test]
fn new_lease_ends_sessions_in_fast_lane() {
    for kind in all_kinds() {
        let mut director = with_session(kind);
        activate(&mut director, 1);
        keep_busy(&mut director);
        assert_eq!(director.shares(8), [8, 0]);
        activate(&mut director, 2);
        assert_moves(&mut director);
    }
}

#[test]
fn new_writer_ends_sessions_in_fast_lane() {
    for (format, is_fenced) in [(Format::NEWEST, false), (Format::ELEVENTH, true)] {
        let mut director = with_session((FullNat, Tcp));
        director.cluster.format = format;
        director.group().spec.health.check.writable = true;
        director.transitions.active.insert(GroupId(1), backend_id(1));
        director.install();
        keep_busy(&mut director);
        director.transitions.active.insert(GroupId(1), backend_id(2));
        director.transitions.fenced.extend(is_fenced.then(|| backend_id(1)));
        director.install();
        let ack = director.ack(FROM);
        assert_reset(&mut director, &ack);
    }
}

#[test]
fn expired_lease_suspends_sessions_without_new_tables() {
    for kind in all_kinds() {
        let mut director = with_session(kind);
        activate(&mut director, 1);
        keep_busy(&mut director);
        director.lab.advance_ms(3_000);
        assert_eq!(director.resume(FROM), Err(DropReason::NoLease));
        assert_eq!(director.open(client(5, 2_000)), Err(DropReason::NoLease));
        let key = director.session(FROM).key;
        let tables = &director.lab.tables;
        let listener = tables.listener(&key.dst, key.dst_port, key.protocol).unwrap();
        let inquiry = Inquiry {
            tables,
            sessions: &director.lab.table,
            listener,
            key,
            now_ns: director.now_ms() * 1_000_000,
        };
        assert_eq!(inquiry.forecast(), Forecast::Refused(DropReason::NoLease));
        assert_eq!(sweep(&mut director), []);
        activate(&mut director, 1);
        keep_busy(&mut director);
    }
}

#[test]
fn both_ends_of_idle_connection_are_reset() {
    let mut director = with_session((FullNat, Tcp));
    let Packet { src: backend, dst: lip, .. } = director.reply(FROM, ACK);
    director.lab.advance_ms(60_000);
    activate(&mut director, 2);
    assert_eq!(sweep(&mut director), [FROM, backend]);
    let ack = director.ack(FROM);
    // Act as if the first resets were lost: the director must keep probing both ends and resetting them.
    for _ in 0..2 {
        assert_reset(&mut director, &ack);
        assert_reset(&mut director, &Packet::tcp(backend, lip, ACK, BACKEND_ISN + 1, ISN + 1));
        assert_eq!(sweep(&mut director), [FROM, backend]);
    }
    let _ = director.send(&director.packet(FROM, RST, ISN + 1, 0));
    assert_eq!(sweep(&mut director), [backend]);
    let _ = director.send(&Packet::tcp(backend, lip, RST, BACKEND_ISN + 1, 0));
    assert_eq!(sweep(&mut director), []);
}

#[test]
fn sessions_end_exactly_at_drain_deadline() {
    for kind in all_kinds() {
        let mut director = with_session(kind);
        director.set_backend(1, |b| b.draining = true);
        director.lab.advance_ms(5_000);
        director.set_backend(1, |b| b.drain_deadline_ms = Some(1_000));
        director.lab.advance_ms(999);
        director.install();
        sweep(&mut director);
        keep_busy(&mut director);
        director.lab.advance_ms(1);
        sweep(&mut director);
        assert_moves(&mut director);
    }
}

#[test]
fn silent_ends_do_not_prolong_drain() {
    for kind in all_kinds() {
        let mut director = with_session(kind);
        director.set_backend(1, |b| (b.draining, b.drain_deadline_ms) = (true, Some(0)));
        let key = director.session(FROM).key;
        director.lab.advance_ms(6_000);
        sweep(&mut director);
        assert!(director.lab.table.find(&key).session().is_none_or(|s| s.flags.closing()));
    }
}

#[test]
fn leader_probes_the_idle_connections_of_a_departed_owner() {
    let owner = with_session((FullNat, Tcp));
    let shards = Vec::from_iter((0..64).map(ShardId));
    for (departed, led_shards, probes) in
        [(&[ME][..], &shards[..], 2), (&[], &shards, 0), (&[ME], &[], 0)]
    {
        let mut other = owner.peer();
        other.lab.table.created(&owner.session(FROM));
        activate(&mut other, 2);
        let policy = SweepPolicy { departed, led_shards, ..SweepPolicy::STEADY };
        assert_eq!(sweep_with(&mut other, &policy).len(), probes);
    }
}
