//! Runs fault schedules under the schedulers that do not hash, with persistence, and while an operator changes weights.

use holdfast_schema::config::Scheduler;
use holdfast_schema::session::ForwardingMode;
use holdfast_simulation::plan::{Fault, Forwarding, Persistence, Plan, Scheduling};
use holdfast_simulation::run;
use holdfast_simulation::world::coverage::{Coverage, CoveragePoint};

/// Runs seeds 1 to 3. No run may break a rule, and the runs together must reach the coverage points.
#[track_caller]
fn assert_passes(points: &[CoveragePoint], plan: impl Fn(u64) -> Plan) {
    let mut coverage = Coverage::default();
    for seed in 1..=3 {
        let outcome = run::until_clients_leave(plan(seed));
        assert!(outcome.violation.is_none(), "{}", outcome.report());
        coverage.add(&outcome.coverage);
    }
    for point in points.iter() {
        assert!(coverage.count(*point) > 0, "no run reaches {point:?}");
    }
}

/// Plans split SYNs in one of the modes in which the client cannot distinguish two backends.
fn split_syns(seed: u64, scheduling: Scheduling) -> Plan {
    let modes = [ForwardingMode::Dnat, ForwardingMode::DsrL2, ForwardingMode::DsrTunnel];
    let forwarding = Forwarding { mode: modes[seed as usize % 3], ..Forwarding::default() };
    Plan { scheduling, ..Plan::split_syns(seed).with_forwarding(forwarding) }
}

fn persistent(timeout_ms: u32) -> Scheduling {
    let persistence = Persistence { timeout_ms, host_bits: 0, shared: true };
    Scheduling::all(Scheduler::RoundRobin).with_persistence(persistence)
}

#[test]
fn split_syn_survives_death_of_a_director() {
    assert_passes(&[CoveragePoint::RetransmittedSynFound], |seed| {
        let plan = split_syns(seed, Scheduling::all(Scheduler::RoundRobin));
        plan.during(14_900..17_000, Fault::Kill(1))
    });
}

#[test]
fn split_syn_of_persistent_client_reaches_one_backend() {
    assert_passes(&[CoveragePoint::ClaimGranted], |seed| split_syns(seed, persistent(5_000)));
}

#[test]
fn split_syn_survives_change_of_scheduler() {
    assert_passes(&[CoveragePoint::RetransmittedSynFound], |seed| {
        let plan = split_syns(seed, Scheduling::all(Scheduler::RoundRobin));
        plan.during(14_100..14_100, Fault::Reschedule(Scheduler::Maglev, Scheduler::RoundRobin))
    });
}

/// The sessions are not replicated yet when the weight changes and the router moves their flows.
#[test]
fn udp_flow_keeps_backend_after_change_of_weight() {
    assert_passes(&[CoveragePoint::MissFound], |seed| {
        let plan = Plan::scheduled(seed, 3, 90, 24_000..25_000)
            .during(24_800..24_800, Fault::Reweight(0, 4))
            .rehashing(24_900..25_000, 100);
        Plan { udp_queries: false, replicate_after_ms: 20_000, ..plan }
    });
}

#[test]
fn clients_keep_backends_while_directors_die_in_turn() {
    assert_passes(&[CoveragePoint::BackendKeptAfterStart], |seed| {
        let plan = Plan::scheduled(seed, 3, 120, 2_000..26_000)
            .during(6_000..7_000, Fault::Kill(1))
            .during(13_000..14_000, Fault::Crash(2))
            .during(20_000..21_000, Fault::Kill(3));
        Plan { scheduling: persistent(60_000), ..plan }
    });
}

#[test]
fn drained_backend_releases_its_clients() {
    assert_passes(&[CoveragePoint::ClientReleased, CoveragePoint::BackendKept], |seed| {
        let plan = Plan::scheduled(seed, 3, 120, 2_000..14_000);
        Plan { scheduling: persistent(60_000), ..plan.during(5_000..5_000, Fault::DrainBackend(0)) }
    });
}

#[test]
fn clients_leave_a_backend_whose_machine_is_off() {
    for mode in [ForwardingMode::FullNat, ForwardingMode::Dnat, ForwardingMode::DsrL2] {
        assert_passes(&[CoveragePoint::DeadBackendAvoided, CoveragePoint::KeyReused], |seed| {
            let plan = Plan::scheduled(seed, 3, 120, 2_000..20_000)
                .with_forwarding(Forwarding { mode, ..Forwarding::default() })
                .during(6_000..16_000, Fault::BackendOff(0))
                .during(11_000..12_000, Fault::Kill(1));
            let scheduling = if seed == 1 { persistent(60_000) } else { plan.scheduling };
            Plan { scheduling, ..plan }
        });
    }
}
