//! Tests the simulation itself: runs are deterministic, runs without faults lose nothing, and deliberate defects are
//! detected and attributed to the right rule.

use holdfast_simulation::plan::{Fault, Plan, PlannedFault, Stream, Without};
use holdfast_simulation::run;
use holdfast_simulation::world::coverage::CoveragePoint;

const S: u64 = 1_000_000;

#[test]
fn same_seed_gives_same_trace() {
    let hashes = || [1, 2, 3, 4].map(|seed| run::seed(seed, None).hash);
    let first = hashes();
    assert_eq!(first, hashes());
    assert_ne!(first[0], first[1]);
}

#[test]
fn run_without_faults_loses_nothing() {
    for seed in 1..=8 {
        let outcome = run::plan(Plan::fault_free(seed));
        assert!(outcome.violation.is_none(), "{}", outcome.report());
        assert!(outcome.connections.1 > 30, "{}", outcome.report());
    }
}

#[test]
fn upgrade_loses_nothing_and_switches_to_newest_data_format() {
    for plan in (1..=6).map(Plan::upgraded) {
        let outcome = run::plan(plan);
        assert!(outcome.violation.is_none(), "{}", outcome.report());
        assert_eq!(outcome.coverage.count(CoveragePoint::NewFormat), 1);
    }
}

/// A daemon exits when its disk is full, and rejoins with the same Raft replica ID once the disk has free space. After
/// a failed write, the daemon also exits, but rejoins with a new ID. In both cases, the sessions that other directors
/// have must survive.
#[test]
fn director_rejoins_after_full_or_failed_disk() {
    let (at_us, until_us) = (20 * S, 25 * S);
    for (fault, point, other) in [
        (Fault::FullDisk(1), CoveragePoint::DiskFull, CoveragePoint::WriteFailed),
        (Fault::FailedWrite(1), CoveragePoint::WriteFailed, CoveragePoint::DiskFull),
    ] {
        // Use at least three directors, because the remaining director of a pair would have no majority.
        let fault_free_plans = (1..).map(Plan::fault_free).filter(|plan| plan.directors > 2);
        for plan in fault_free_plans.take(3) {
            let faults = vec![PlannedFault { at_us, until_us, fault: fault.clone() }];
            let outcome = run::plan(Plan { faults, ..plan });
            assert!(outcome.violation.is_none(), "{}", outcome.report());
            assert_eq!(
                (outcome.coverage.count(point), outcome.coverage.count(other)),
                (1, 0),
                "{fault}"
            );
        }
    }
}

#[test]
fn drain_ends_only_when_young_sessions_are_replicated() {
    for seed in 1..=2 {
        let [normal, unreplicated] = [None, Some(Without::Replication)].map(|without| {
            let plan = Plan::scheduled(seed, 3, 300, 13_000..26_000)
                .during(17_000..25_000, Fault::Drain(1));
            run::until_clients_leave(Plan { replicate_after_ms: 20_000, without, ..plan })
        });
        assert!(normal.violation.is_none(), "{}", normal.report());
        assert_eq!(
            [normal, unreplicated].map(|outcome| outcome.coverage.count(CoveragePoint::Drained)),
            [1, 0]
        );
    }
}

/// Injects only these faults into clusters of at least three directors. Asserts that no rule is broken and that the
/// coverage point is reached.
#[track_caller]
fn assert_no_loss(
    duration_us: u64,
    point: Option<CoveragePoint>,
    faults: impl Fn(&Plan) -> Vec<Fault>,
) {
    let fault_free_plans = (1..).map(Plan::fault_free).filter(|plan| plan.directors > 2);
    let mut reached = 0;
    for plan in fault_free_plans.take(4) {
        let planned = |fault| PlannedFault { at_us: 12 * S, until_us: 12 * S + duration_us, fault };
        let faults = faults(&plan).into_iter().map(planned).collect();
        let outcome = run::plan(Plan { faults, ..plan });
        assert!(outcome.violation.is_none(), "{}", outcome.report());
        reached += point.map_or(1, |point| outcome.coverage.count(point));
    }
    assert!(reached > 0, "{point:?}");
}

#[test]
fn cut_link_between_two_directors_gets_neither_declared_down() {
    assert_no_loss(10 * S, Some(CoveragePoint::CutPairStayedUp), |_| vec![Fault::CutLink(1, 2)]);
}

#[test]
fn partition_into_two_groups_loses_no_connection() {
    assert_no_loss(10 * S, Some(CoveragePoint::WitnessChange), |plan| {
        vec![Fault::Partition((1..=plan.directors / 2).collect())]
    });
}

#[test]
fn connections_survive_degraded_network_between_directors() {
    assert_no_loss(15 * S, Some(CoveragePoint::MessageReordered), |_| {
        vec![Fault::DegradedPeerNetwork { of: None, lost: 300_000, late: 300_000, late_us: 60_000 }]
    });
    for stream in [Stream::Control, Stream::Log] {
        assert_no_loss(4 * S, Some(CoveragePoint::StreamDelayed), |_| {
            vec![Fault::StallStream(1, 2, stream)]
        });
    }
}

/// A Raft leader waits five seconds for its disk before it transfers leadership, so the stall in this test lasts longer
/// than that.
#[test]
fn connections_survive_long_disk_stall() {
    assert_no_loss(12 * S, Some(CoveragePoint::LeadershipTransferred), |_| {
        vec![Fault::StallDisk(1)]
    });
    assert_no_loss(12 * S, None, |plan| (1..=plan.directors).map(Fault::StallDisk).collect());
}

/// The faults begin when the cluster is idle: it has started, and has spread its Raft leaders over the directors. The
/// first clients arrive during the faults.
#[test]
fn quiescent_cluster_survives_faults() {
    use Fault::{Crash, CutLink, Freeze, Kill, OneWay, Partition, StallDisk, StallStream};
    let stream = StallStream(1, 2, Stream::Control);
    let others = [Crash(2), Freeze(1), Partition(vec![1]), OneWay(1, 2), CutLink(1, 3), stream];
    for (seed, fault) in (1..).zip([Kill(1), StallDisk(1)].into_iter().chain(others)) {
        let is_silent = !matches!(fault, StallDisk(_) | StallStream(..));
        let plan = Plan::scheduled(seed, 3, 30, 34_000..40_000).during(30_000..37_000, fault);
        let outcome = run::plan(plan);
        assert!(outcome.violation.is_none(), "{}", outcome.report());
        assert!(outcome.coverage.count(CoveragePoint::SessionGroupsQuiescent) > 0);
        assert!(outcome.coverage.count(CoveragePoint::QuiescenceEnded) > 0 || !is_silent);
    }
}
