//! Tests the choice of the backend for a connection that reuses the client port of a closed session.

use std::net::SocketAddrV4;

use holdfast_schema::bucket::ShardSet;

use super::director::*;

/// The initial sequence number of the second connection.
const NEXT_ISN: u32 = 1 << 30;

/// Two directors with a replicated session on backend 2. The connection then ends on the first director, and the
/// second director does not learn of the end.
fn after_unreported_close(mode: ForwardingMode, from: SocketAddrV4) -> (Director, Director) {
    let mut one = Director::new((mode, Tcp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
    let partitioned = one.peer();
    assert_eq!(one.connect(from), Ok(2));
    let record = one.session(from);
    for director in [&one, &partitioned] {
        director.lab.table.tick(director.now_ms());
        director.lab.table.created(&record);
    }
    one.close(from);
    (one, partitioned)
}

fn reconnect(director: &mut Director, from: SocketAddrV4) -> u8 {
    let syn = director.packet(from, SYN, NEXT_ISN, 0);
    destination(&director.send(&syn)).unwrap()
}

#[test]
fn stale_dsr_record_leads_to_new_connections_backend() {
    let from = client(1, 2_000);
    for mode in [DsrL2, DsrTunnel] {
        let (mut one, mut partitioned) = after_unreported_close(mode, from);
        assert_eq!(reconnect(&mut one, from), 2, "{mode:?}");
        assert_eq!(one.session(from).incarnation.isn, NEXT_ISN);
        let segment = partitioned.packet(from, ACK, NEXT_ISN + 1, 3_000_000_000);
        assert_eq!(destination(&partitioned.send(&segment)), Ok(2), "{mode:?}");
    }
}

#[test]
fn reused_dsr_port_keeps_backend_without_answer() {
    // The fallback hash selects other backends for some of these ports.
    for from in (2_000..2_012).map(|port| client(1, port)) {
        let (mut one, _) = after_unreported_close(DsrL2, from);
        let syn = one.packet(from, SYN, NEXT_ISN, 0);
        assert_eq!(one.receive(&syn).0, Verdict::Parked);
        let id = one.query().id;
        assert_eq!(destination(&one.answer(MissAnswer::Unknown { id })[0]), Ok(2));
    }
}

#[test]
fn reused_dsr_port_leaves_ineligible_backend() {
    let from = client(1, 2_000);
    let (mut one, _) = after_unreported_close(DsrL2, from);
    one.set_backend(2, |b| b.weight = 0);
    assert_ne!(reconnect(&mut one, from), 2);
}

#[test]
fn reused_port_of_unreplicated_session_is_scheduled() {
    let from = client(1, 2_000);
    let mut one = Director::new((DsrL2, Tcp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
    assert_eq!(one.connect(from), Ok(2));
    one.close(from);
    assert_eq!(reconnect(&mut one, from), 3);
}

#[test]
fn reused_dsr_port_keeps_backend_outside_shard() {
    let from = client(1, 2_000);
    for (age_ms, keeps) in [(60_000, true), (10, false)] {
        let mut record = after_unreported_close(DsrL2, from).0.session(from);
        record.created_age_ms = age_ms;
        let mut other =
            Director::new((DsrL2, Tcp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
        assert_eq!(other.connect(client(2, 2_000)), Ok(2));
        other.lab.table.shards().set_stored(ShardSet::NONE);
        let syn = other.packet(from, SYN, NEXT_ISN, 0);
        assert_eq!(other.receive(&syn).0, Verdict::Parked);
        let id = other.query().id;
        assert_eq!(
            destination(&other.answer(MissAnswer::Found { id, record })[0]),
            Ok(if keeps { 2 } else { 3 })
        );
    }
}

#[test]
fn dnat_syn_follows_its_copy_that_a_stale_record_has_forwarded() {
    let from = client(1, 2_000);
    let (mut one, mut stale) = after_unreported_close(Dnat, from);
    assert_eq!([&mut stale, &mut one].map(|director| reconnect(director, from)), [2, 2]);
}
