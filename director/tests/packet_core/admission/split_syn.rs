//! Tests that a SYN which is retransmitted to another director reaches the same backend, in the modes without full NAT.
//! To *place* a SYN is to choose its backend.
//!
//! Invariant: Without full NAT, a SYN that is retransmitted to another director reaches the same backend.

use super::director::*;

/// Two directors whose rotations begin with different backends.
fn pair(mode: ForwardingMode) -> (Director, Director) {
    let one = Director::new((mode, Tcp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
    let other = one.peer();
    (one, other)
}

fn hashed(director: &Director, port: u16) -> Result<u8, DropReason> {
    let (tables, address) = (&director.lab.tables, std::net::IpAddr::from(*client(1, 0).ip()));
    Ok(tables.schedule(&tables.listeners()[0], &address.into(), port).unwrap().id.0 as u8)
}

#[test]
fn retransmitted_syn_follows_first_syn() {
    let causes: [fn(&mut Director); 4] = [
        |d| d.set_options(|o| o.scheduler = Scheduler::RoundRobin),
        |d| d.set_options(|o| o.scheduler = Scheduler::LeastConnections),
        |d| d.set_backend(1, |b| b.max_connections = Some(1)),
        |d| {
            d.transitions.ramp.insert(backend_id(1), 5);
            d.install();
        },
    ];
    for (mode, cause) in [Dnat, DsrL2, DsrTunnel].into_iter().flat_map(|m| causes.map(|c| (m, c))) {
        let mut one = Director::new((mode, Tcp), &[1, 1, 1], |_| {});
        let mut other = one.peer();
        [&mut one, &mut other].into_iter().for_each(cause);
        for from in (0..6).map(|host| client(host, 2_000)) {
            let backend = one.open(from);
            assert_eq!(destination(&other.send_asking(&one, &one.syn(from))), backend, "{mode:?}");
            assert_eq!(other.complete(from), backend);
        }
        assert_eq!(other.count(Count::SessionsOpenedTcp), 0);
    }
}

#[test]
fn full_nat_places_syn_without_query() {
    let (mut director, _) = pair(FullNat);
    assert_eq!(director.receive(&director.syn(client(1, 2_000))).0, Verdict::Transmit);
}

#[test]
fn waiting_copies_of_syn_open_one_session() {
    let ((mut director, _), from) = (pair(Dnat), client(1, 2_000));
    (0..2).for_each(|_| assert_eq!(director.receive(&director.syn(from)).0, Verdict::Parked));
    let query = director.query();
    assert_eq!(query.kind, MissKind::Syn(ISN));
    let released = director.answer(MissAnswer::Denied { id: query.id });
    assert_eq!(released.iter().map(destination).collect::<Vec<_>>(), [Ok(2), Ok(2)]);
    assert_eq!(director.count(Count::SessionsOpenedTcp), 1);
}

#[test]
fn session_of_earlier_connection_is_not_followed() {
    let ((mut one, mut other), from) = (pair(Dnat), client(1, 2_000));
    assert_eq!(one.connect(from), Ok(2));
    assert_eq!(destination(&other.send_asking(&one, &one.packet(from, SYN, 1 << 30, 0))), Ok(3));
    assert_eq!(other.session(from).incarnation.isn, 1 << 30);
}

#[test]
fn syn_for_closed_session_follows_newer_session() {
    for mode in [Dnat, DsrL2, DsrTunnel] {
        let ((mut one, mut other), from) = (pair(mode), client(1, 2_000));
        other.connect(from).unwrap();
        other.close(from);
        let (closed, syn) = (other.session(from).incarnation, one.packet(from, SYN, 1 << 30, 0));
        one.lab.advance_ms(10);
        let backend = destination(&one.send(&syn));
        assert_eq!(other.receive(&syn).0, Verdict::Parked);
        let query = other.query();
        assert_eq!((query.kind, query.known), (MissKind::Syn(1 << 30), Some(closed)));
        let released = other.answer(MissAnswer::Found { id: query.id, record: one.session(from) });
        assert_eq!(destination(&released[0]), backend, "{mode:?}");
    }
}

/// The SYN does not match the open session, so it is revalidated before it is placed, and mismatches again afterwards.
#[test]
fn mismatching_syn_leaves_dead_backend_after_both_queries() {
    for mode in [Dnat, DsrL2] {
        let ((mut director, _), from) = (pair(mode), client(1, 2_000));
        let (dead, syn) = (director.connect(from).unwrap(), director.packet(from, SYN, 1 << 30, 0));
        director.set_unhealthy(&[dead]);
        director.lab.advance_ms(1_000);
        assert_eq!(verified_endpoints(&director.send(&syn).1).1, from, "the client is probed");
        director.lab.advance_ms(1_000);
        let before = director.count(Count::Questions);
        assert_ne!(destination(&director.send(&syn)).unwrap(), dead, "{mode:?}");
        assert_eq!(director.count(Count::Questions), before + 2);
        assert_eq!(director.session(from).incarnation.isn, 1 << 30);
    }
}

#[test]
fn session_with_a_dead_backend_yields_to_that_of_the_repeated_syn() {
    for mode in MODES {
        let ((mut one, mut other), from) = (pair(mode), client(1, 2_000));
        let dead = one.open(from).unwrap();
        other.set_unhealthy(&[dead]);
        other.lab.advance_ms(1_000);
        let live = other.open(from);
        other.lab.table.duplicates().handle(&one.session(from));
        other.lab.table.created(&one.session(from));
        assert_eq!(other.complete(from), live, "{mode:?}");
        one.set_unhealthy(&[dead]);
        one.lab.advance_ms(1_000);
        assert_eq!(destination(&one.send_asking(&other, &one.ack(from))), live, "{mode:?}");
    }
}

#[test]
fn unanswered_query_places_syn_by_hash() {
    let (mut director, _) = pair(Dnat);
    for port in 2_000..2_012 {
        assert_eq!(director.receive(&director.syn(client(1, port))).0, Verdict::Parked);
        let id = director.query().id;
        let released = if port % 2 == 0 {
            director.answer(MissAnswer::Unknown { id })
        } else {
            director.lab.advance_ms(20);
            director.lab.time_out()
        };
        assert_eq!(destination(&released[0]), hashed(&director, port));
    }
    assert_eq!(director.count(Count::PlacedUnqueried), 12);
}

#[test]
fn syn_follows_session_that_cannot_be_installed() {
    let ((mut one, mut other), from) = (pair(Dnat), client(1, 2_000));
    let backend = one.open(from);
    // The record names a listener that has been removed, so the session table refuses the record.
    other.cluster.next.listener = 9;
    other.install();
    let record = SessionRecord { listener: ListenerId(8), ..one.session(from) };
    other.receive(&one.syn(from));
    let id = other.query().id;
    assert_eq!(destination(&other.answer(MissAnswer::Found { id, record })[0]), backend);
    assert_eq!(other.count(Count::SessionsOpenedTcp), 1);
}

#[test]
fn syn_flood_leaves_query_budget_for_failovers() {
    // The flood comes first from the client's own /24, and then from many prefixes.
    for step in [0, 256] {
        let ((mut one, mut other), from) = (pair(DsrL2), client(1, 1_999));
        let backend = one.connect(from);
        (0..500)
            .for_each(|n| assert!(other.open(client(1 + u32::from(n) * step, 2_000 + n)).is_ok()));
        assert!(other.count(Count::PlacedUnqueried) >= 290);
        assert_eq!(other.open(client(1, 3_000)), hashed(&other, 3_000));
        assert_eq!(destination(&other.send_asking(&one, &one.ack(from))), backend);
    }
}
