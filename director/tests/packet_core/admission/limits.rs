//! Tests the limits on open and new sessions of listeners, clients and backends.

use holdfast_director::counter_slots::Failure;

use super::director::*;

pub type Limit = (fn(&mut Director), DropReason);

/// The limits on open sessions, each of which admits two sessions of one client.
pub const OPEN_LIMITS: [Limit; 3] = [
    (|d| d.set_options(|o| o.max_connections = Some(2)), DropReason::ConnectionLimit),
    (
        |d| d.set_options(|o| o.max_connections_per_client = Some(2)),
        DropReason::ClientConnectionLimit,
    ),
    (|d| d.set_backend(1, |b| b.max_connections = Some(2)), DropReason::BackendLimit),
];

/// The limits on new sessions, each of which admits two sessions a second.
const RATE_LIMITS: [Limit; 2] = [
    (|d| d.set_options(|o| o.max_new_connections = Some(2)), DropReason::RateLimit),
    (
        |d| d.set_options(|o| o.max_new_connections_per_client = Some(2)),
        DropReason::ClientRateLimit,
    ),
];

pub fn limited(kind: (ForwardingMode, Protocol), (set, _): Limit) -> Director {
    let mut director = Director::new(kind, &[1], |_| {});
    set(&mut director);
    director
}

pub fn fill(director: &mut Director) {
    (2_000..2_002).for_each(|port| assert_eq!(director.connect(client(1, port)), Ok(1)));
}

fn all_limits() -> impl Iterator<Item = Limit> {
    OPEN_LIMITS.into_iter().chain(RATE_LIMITS)
}

#[test]
fn each_limit_drops_excess_with_its_reason() {
    for (kind, limit) in all_kinds().flat_map(|kind| all_limits().map(move |limit| (kind, limit))) {
        let mut director = limited(kind, limit);
        director.set_options(|o| o.no_backend = NoBackend::Reject);
        fill(&mut director);
        assert_eq!(director.open(client(1, 2_002)), Err(limit.1), "{kind:?}");
        assert_eq!(director.lab.sums().failed(Failure::Limit), 1);
        assert_eq!(director.resume(client(1, 2_000)), Ok(1));
        let per_client = limit.1.label().starts_with("client_");
        assert_eq!(director.open(client(2, 2_000)).is_ok(), per_client, "{kind:?} {:?}", limit.1);
    }
}

#[test]
fn closed_connection_makes_room() {
    for (mode, limit) in MODES.into_iter().flat_map(|mode| OPEN_LIMITS.map(|limit| (mode, limit))) {
        let mut director = limited((mode, Tcp), limit);
        fill(&mut director);
        director.close(client(1, 2_000));
        assert_eq!(director.connect(client(1, 2_002)), Ok(1), "{mode:?}");
        let reused_port = director.packet(client(1, 2_000), SYN, 1 << 30, 0);
        assert_eq!(destination(&director.send(&reused_port)), Err(limit.1), "{mode:?}");
    }
}

#[test]
fn client_fin_makes_room_only_with_direct_server_return() {
    for (mode, limit) in MODES.into_iter().flat_map(|mode| OPEN_LIMITS.map(|limit| (mode, limit))) {
        let mut director = limited((mode, Tcp), limit);
        fill(&mut director);
        director.finish(client(1, 2_000));
        let expected = if mode.is_direct() { Ok(1) } else { Err(limit.1) };
        assert_eq!(director.open(client(1, 2_002)), expected, "{mode:?}");
    }
}

/// Otherwise the witnesses would replicate it as an open session if this director failed.
#[test]
fn closed_session_is_registered_again() {
    for mode in MODES {
        let mut director = limited((mode, Tcp), OPEN_LIMITS[0]);
        fill(&mut director);
        let registers_end = |director: &mut Director| {
            let slot = director.registered.take();
            let record = slot.and_then(|slot| {
                director.lab.table.registrations().young_record(slot, director.now_ms())
            });
            record.is_some_and(|record| record.flags.ending())
        };
        director.close(client(1, 2_000));
        assert!(registers_end(&mut director), "{mode:?}");
        director.finish(client(1, 2_001));
        assert_eq!(registers_end(&mut director), mode.is_direct(), "{mode:?}");
    }
}

#[test]
fn rate_budget_refills_and_ignores_retransmissions() {
    for limit in RATE_LIMITS {
        let mut director = limited((FullNat, Tcp), limit);
        (0..5).for_each(|_| assert_eq!(director.open(client(1, 2_000)), Ok(1)));
        let admitted = (2_001..2_031).filter(|port| {
            director.lab.advance_ms(100);
            director.open(client(1, *port)).is_ok()
        });
        assert_eq!(admitted.count(), 1 + 6, "the rest of the burst, and two for each second");
    }
}

#[test]
fn new_syns_for_open_session_obey_rate_limit() {
    let mut director = limited((FullNat, Tcp), RATE_LIMITS[0]);
    let from = client(1, 2_000);
    // With a PROXY header, each new SYN replaces the session.
    director.set_options(|o| o.client_address = ClientAddress::ProxyV2);
    for n in 0..20 {
        director.send(&director.packet(from, SYN, n << 26, 0));
    }
    assert_eq!(director.count(Count::SessionsOpenedTcp), 2);
    director.lab.advance_ms(500);
    assert_eq!(director.open(client(2, 2_000)), Ok(1));
}

#[test]
fn client_prefix_groups_addresses() {
    let mut director = limited((FullNat, Tcp), OPEN_LIMITS[1]);
    director.set_options(|o| o.client_prefix = Some(24));
    fill(&mut director);
    assert_eq!(director.open(client(255, 2_000)), Err(DropReason::ClientConnectionLimit));
    assert_eq!(director.open(client(256, 2_000)), Ok(1));
}

#[test]
fn limits_count_other_directors() {
    for limit in all_limits() {
        let mut one = limited((FullNat, Tcp), limit);
        let mut other = one.peer();
        fill(&mut one);
        one.report_to(&mut other);
        assert_eq!(other.open(client(1, 2_002)), Err(limit.1));
    }
}

/// Invariant: A limit never refuses a session that moves to another director.
#[test]
fn failover_is_never_refused() {
    for (kind, limit) in all_kinds().flat_map(|kind| all_limits().map(move |limit| (kind, limit))) {
        let mut one = limited(kind, limit);
        let mut other = one.peer();
        fill(&mut one);
        one.report_to(&mut other);
        let moved = other.send_asking(&one, &one.ack(client(1, 2_000)));
        assert_eq!(destination(&moved), Ok(1), "{kind:?} {:?}", limit.1);
    }
}

/// Invariant: A SYN flood uses up no limit on open sessions, evicts no persistence binding, and leaves query budget for
/// failovers. Also checked by `flood_of_forged_sources_evicts_no_client` and
/// `syn_flood_leaves_query_budget_for_failovers`.
#[test]
fn syn_flood_uses_up_no_connection_limit() {
    for (mode, limit) in MODES.into_iter().flat_map(|mode| OPEN_LIMITS.map(|limit| (mode, limit))) {
        let mut director = limited((mode, Tcp), limit);
        (3_000..3_050).for_each(|port| assert_eq!(director.open(client(1, port)), Ok(1)));
        fill(&mut director);
    }
}

#[test]
fn excess_handshake_waits_for_room() {
    for (mode, limit) in MODES.into_iter().flat_map(|mode| OPEN_LIMITS.map(|limit| (mode, limit))) {
        let mut director = limited((mode, Tcp), limit);
        let late = client(1, 2_002);
        director.open(late).unwrap();
        fill(&mut director);
        (0..2).for_each(|_| assert_eq!(director.complete(late), Err(limit.1), "{mode:?}"));
        assert!(!director.session(late).flags.established());
        director.close(client(1, 2_000));
        assert_eq!(director.complete(late), Ok(1), "{mode:?}");
        assert!(director.session(late).flags.established());
    }
}

/// A director that fills two backends in order, each with one connection.
fn with_two_places(mode: ForwardingMode) -> Director {
    let mut director = Director::new((mode, Tcp), &[1, 1], |o| o.scheduler = Scheduler::First);
    (1..=2).for_each(|n| director.set_backend(n, |b| b.max_connections = Some(1)));
    director
}

#[test]
fn report_during_handshake_delays_it_only_if_all_backends_are_full() {
    for mode in MODES {
        for (taken, expected) in [(1, Ok(1)), (2, Err(DropReason::BackendLimit))] {
            let mut one = with_two_places(mode);
            let from = client(9, 2_000);
            let mut other = one.peer();
            (1..=taken).for_each(|n| assert_eq!(other.connect(client(n.into(), 2_000)), Ok(n)));
            assert_eq!(one.open(from), Ok(1));
            other.report_to(&mut one);
            assert_eq!(one.complete(from), expected, "{mode:?}");
        }
    }
}

#[test]
fn one_directors_handshakes_never_exceed_a_backends_limit() {
    for mode in MODES {
        for (early, late) in [(1, 3), (3, 1)] {
            let mut director = with_two_places(mode);
            assert_eq!([1, 2, 3].map(|n| director.open(client(n, 2_000))), [Ok(1), Ok(2), Ok(1)]);
            let completed = [early, late].map(|n| director.complete(client(n, 2_000)));
            assert_eq!(completed, [Ok(1), Err(DropReason::BackendLimit)], "{mode:?}");
        }
    }
}

/// With `dnat`, the backend's packets may all pass through another director.
#[test]
fn admitted_connection_continues_without_backends_packets() {
    for limit in OPEN_LIMITS {
        let mut director = limited((Dnat, Tcp), limit);
        let from = client(1, 1_999);
        assert_eq!((director.open(from), director.resume(from)), (Ok(1), Ok(1)));
        fill(&mut director);
        assert_eq!(director.resume(from), Ok(1));
    }
}

#[test]
fn flow_leaves_dead_backend_despite_limits() {
    let mut director = Director::new((FullNat, Udp), &[1, 1], |o| o.max_connections = Some(1));
    let from = client(1, 2_000);
    // No background thread runs here to remove the flow from the fast lane.
    director.set_options(|o| o.fast_lane = false);
    let dead = director.connect(from).unwrap();
    director.set_unhealthy(&[dead]);
    director.lab.advance_ms(2_000);
    assert_eq!(director.resume(from), Ok(3 - dead));
}

#[test]
fn every_scheduler_skips_full_backends() {
    use Scheduler::*;
    for scheduler in [Maglev, SourceHash, RoundRobin, LeastConnections] {
        let mut director = Director::new((FullNat, Tcp), &[100, 1, 1], |o| o.scheduler = scheduler);
        (1..=3)
            .for_each(|n| director.set_backend(n, |b| b.max_connections = Some(2 * u32::from(n))));
        assert_eq!(director.shares(12), [2, 4, 6], "{scheduler:?}");
        assert_eq!(director.open(client(1, 2_000)), Err(DropReason::BackendLimit));
    }
}
