//! Tests that a client loses no packet if it stays within a limit on open sessions, even while its director's session
//! counts are out of date.

use super::director::*;
use super::limits::{Limit, OPEN_LIMITS, fill, limited};

/// Returns two directors. The first has two open sessions, and has reported that count to the second.
fn full_pair(mode: ForwardingMode, limit: Limit) -> (Director, Director) {
    let mut one = limited((mode, Tcp), limit);
    let mut other = one.peer();
    fill(&mut one);
    one.report_to(&mut other);
    (one, other)
}

fn destinations(outputs: &[Output]) -> Vec<Result<u8, DropReason>> {
    outputs.iter().map(destination).collect()
}

#[test]
fn syn_waits_for_report_of_closed_connection() {
    for (mode, limit) in MODES.into_iter().flat_map(|mode| OPEN_LIMITS.map(|limit| (mode, limit))) {
        let (mut one, mut other) = full_pair(mode, limit);
        one.close(client(1, 2_000));
        let held = other.receive(&other.syn(client(1, 2_002)));
        assert_eq!((held.0, other.wait_ms(48)), (Verdict::Parked, Vec::new()));
        one.report_to(&mut other);
        let start_ms = other.now_ms();
        assert_eq!(destination(&other.settle(held)), Ok(1), "{mode:?} {:?}", limit.1);
        assert!(other.now_ms() <= start_ms + 50);
        assert_eq!(other.count(Count::PlacedUnqueried), 0, "the scheduler chose the backend");
    }
}

#[test]
fn ack_waits_for_report_of_closed_connection() {
    for limit in OPEN_LIMITS {
        let (mut one, from) = (limited((FullNat, Tcp), limit), client(1, 2_002));
        let mut other = one.peer();
        other.open(from).unwrap();
        other.send(&other.reply(from, SYN | ACK));
        fill(&mut one);
        one.report_to(&mut other);
        one.close(client(1, 2_000));
        for packet in [other.ack(from), other.ack(from).payload(b"request")] {
            assert_eq!(other.receive(&packet).0, Verdict::Parked);
        }
        one.report_to(&mut other);
        assert_eq!(destinations(&other.wait_ms(5)), [Ok(1), Ok(1)], "{:?}", limit.1);
        assert!(other.session(from).flags.established());
    }
}

/// When a replicated session closes, that is reported only after the next pass of the sweep, up to half a second later.
/// A SYN that is held at a connection limit must therefore wait longer than one pass.
#[test]
fn syn_outwaits_a_sweep_but_not_its_retransmission() {
    let (_, mut other) = full_pair(FullNat, OPEN_LIMITS[0]);
    other.receive(&other.syn(client(1, 2_002)));
    let waited_ms = (1..2_000).find(|_| !other.wait_ms(1).is_empty());
    assert!(waited_ms.is_some_and(|ms| (600..900).contains(&ms)), "{waited_ms:?}");
    assert_eq!(other.lab.core.parked(), 0);
}

#[test]
fn closed_connection_releases_only_the_oldest_syn() {
    for limit in OPEN_LIMITS {
        let (mut one, mut other) = full_pair(FullNat, limit);
        (3_000..3_005).for_each(|port| drop(other.receive(&other.syn(client(1, port)))));
        one.close(client(1, 2_000));
        one.report_to(&mut other);
        assert_eq!(destinations(&other.wait_ms(5)), [Ok(1)], "{:?}", limit.1);
        assert_eq!(other.complete(client(1, 3_000)), Ok(1));
        assert_eq!(destinations(&other.wait_ms(900)), [Err(limit.1); 4]);
    }
}

#[test]
fn held_syns_leave_room_for_other_clients_and_failovers() {
    let (one, mut other) = full_pair(FullNat, OPEN_LIMITS[0]);
    let mut held = |host| {
        let is_held =
            |port: &u16| other.receive(&other.syn(client(host, *port))).0 == Verdict::Parked;
        (3_000..3_300).filter(is_held).count()
    };
    assert_eq!([2, 3, 4, 5, 6].map(&mut held), [16, 16, 16, 16, 0]);
    (0..300).for_each(|n| drop(other.receive(&other.ack(client(2, 3_000 + n % 16)))));
    assert_eq!(other.lab.core.parked(), 64, "a quarter of the waiting room");
    assert_eq!(destination(&other.send_asking(&one, &one.ack(client(1, 2_000)))), Ok(1));
}

#[test]
fn late_copy_of_syn_does_not_delay_failover() {
    let ((one, mut other), from) = (full_pair(FullNat, OPEN_LIMITS[0]), client(1, 2_000));
    for packet in [one.syn(from), one.ack(from)] {
        assert_eq!(other.receive(&packet).0, Verdict::Parked);
    }
    assert_eq!(destinations(&other.wait_ms(1)), [Err(DropReason::ConnectionLimit)]);
    let (id, record) = (other.query().id, one.session(from));
    assert_eq!(destinations(&other.answer(MissAnswer::Found { id, record })), [Ok(1)]);
}

#[test]
fn bound_client_is_not_held_by_full_backend() {
    let mut director = limited((FullNat, Tcp), OPEN_LIMITS[2]);
    director.set_options(|o| o.persistence_ms = Some(60_000));
    fill(&mut director);
    assert_eq!(destination(&director.receive(&director.syn(client(1, 2_002)))), Ok(1));
}
