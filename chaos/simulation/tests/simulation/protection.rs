//! Tests that connections of any age survive one failure, because new sessions wait for their second copy.
//!
//! Invariant: Once a client has connected, its session has a second copy, unless it was reported as unprotected. The
//! connection is lost only with all copies. `Rule::SecondCopy` and the permitted losses check this. Also checked by
//! `without_commits_clients_connect_before_the_second_copy`.
//!
//! Invariant: A session is unprotected only for lack of a usable peer, by the operator's choice, or in a flood.
//! `Rule::Justified` and `Rule::SecondCopy` check this.

use holdfast_schema::config::{Scheduler, SessionCopies, SynCookies};
use holdfast_schema::protection::SecondCopy;
use holdfast_schema::session::ForwardingMode;
use holdfast_simulation::plan::Fault::{self, Crash, Drain, Flood, Freeze, Kill, Partition};
use holdfast_simulation::plan::lan::Wiring;
use holdfast_simulation::plan::{Forwarding, Plan, Scheduling, Stream};
use holdfast_simulation::run;
use holdfast_simulation::world::coverage::{Coverage, CoveragePoint};
use holdfast_simulation::world::losses::LossCounts;

/// Runs one seed in each of three modes. No connection may be lost, and the runs together must reach the points.
#[track_caller]
fn loses_nothing(points: &[CoveragePoint], plan: impl Fn(u64) -> Plan) {
    let mut coverage = Coverage::default();
    let modes = [ForwardingMode::FullNat, ForwardingMode::Dnat, ForwardingMode::DsrL2];
    for (seed, mode) in (1..).zip(modes) {
        let plan = Plan { keeps_memory: false, ..plan(seed) }
            .with_forwarding(Forwarding { mode, ..Forwarding::default() });
        let outcome = run::until_clients_leave(plan.clone());
        if let Some(violation) = outcome.violation {
            let watched = Plan { watch: violation.flow, ..plan };
            panic!("{mode:?}: {}", run::until_clients_leave(watched).report());
        }
        assert_eq!(outcome.permitted_losses, LossCounts::default(), "{mode:?}: {:?}", plan.faults);
        coverage.add(&outcome.coverage);
    }
    for point in points.iter() {
        assert!(coverage.count(*point) > 0, "no run reaches {point:?}");
    }
}

/// Loses all updates, and stalls the registrations of director 1 just before it fails, so that its witnesses have only
/// the commits.
fn unregistered(seed: u64, failure: Fault) -> Plan {
    Plan { loses_updates: true, ..Plan::scheduled(seed, 3, 180, 13_000..17_000) }
        .during(14_000..17_000, Fault::StallStream(1, 2, Stream::Control))
        .during(14_000..17_000, Fault::StallStream(1, 3, Stream::Control))
        .during(14_400..17_000, failure)
}

#[test]
fn commit_alone_continues_a_connection() {
    loses_nothing(&[CoveragePoint::OnlyHalfOpenCopiesLeft], |seed| unregistered(seed, Kill(1)));
    loses_nothing(&[CoveragePoint::CopyInOtherDomain], |seed| unregistered(seed, Freeze(1)));
}

/// The clients stay silent for longer than a half-open session lives, so only a witness's probe can save them.
#[test]
fn idle_connections_survive_a_death_in_their_handshake() {
    loses_nothing(&[CoveragePoint::OnlyHalfOpenCopiesLeft], |seed| Plan {
        idle_clients: true,
        idle_timeout_ms: 60_000,
        reuses_ports: false,
        ..unregistered(seed, Crash(1))
    });
}

#[test]
fn isolated_director_strands_no_connection() {
    for lan in [None, Some(Wiring { two_interfaces: false, shared_peer_link: false })] {
        // On a LAN, the isolated director need not be the one that holds the VIP.
        let points: &[_] = if lan.is_none() { &[CoveragePoint::CommitTimedOut] } else { &[] };
        loses_nothing(points, |seed| {
            let plan = Plan::scheduled(seed, 3, 240, 13_000..23_000);
            let plan = plan.during(14_000..23_000, Partition(vec![seed as u32]));
            Plan { lan, idle_timeout_ms: 4_000, ..plan }
        });
    }
}

#[test]
fn survivor_of_a_pair_serves_unprotected() {
    loses_nothing(&[CoveragePoint::CommitRepeated, CoveragePoint::ConnectedUnprotected], |seed| {
        Plan::scheduled(seed, 2, 120, 13_000..17_000).during(14_000..17_000, Kill(1))
    });
}

#[test]
fn young_connections_survive_their_rack() {
    loses_nothing(&[CoveragePoint::CopyInOtherDomain], |seed| {
        Plan::scheduled(seed, 5, 120, 13_000..18_000)
            .placing(2, SessionCopies::Five, &[0, 0, 1, 1, 2])
            .during(15_000..18_000, Crash(1))
            .during(15_000..18_000, Crash(2))
    });
}

#[test]
fn sole_domain_still_covers_a_director() {
    loses_nothing(&[CoveragePoint::CopyInSameDomain], |seed| {
        unregistered(seed, Kill(1)).placing(2, SessionCopies::Three, &[0, 0, 0])
    });
}

/// A flooded director does not replicate its half-open sessions before its traffic moves.
#[test]
fn drain_in_a_flood_loses_no_handshake() {
    loses_nothing(&[CoveragePoint::ServedInFlood, CoveragePoint::Drained], |seed| {
        let plan = Plan::scheduled(seed, 3, 180, 13_000..18_000)
            .during(13_000..18_000, Flood(500))
            .during(14_000..22_000, Drain(1));
        Plan { syn_cookies: SynCookies::Never, ..plan }
    });
}

#[test]
fn witnesses_settle_split_syns() {
    loses_nothing(&[CoveragePoint::CommitPreceded], |seed| Plan {
        second_copy: SecondCopy::OtherDomain,
        scheduling: Scheduling::all(Scheduler::RoundRobin),
        ..Plan::split_syns(seed)
    });
}
