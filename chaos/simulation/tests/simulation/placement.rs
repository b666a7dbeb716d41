//! Tests clusters whose shards are placed on only some of the directors.

use holdfast_schema::config::SessionCopies::{All, Five, Three};
use holdfast_simulation::plan::placement::Failure;
use holdfast_simulation::plan::{Fault, Plan};
use holdfast_simulation::run::{self, Outcome};
use holdfast_simulation::world::World;
use holdfast_simulation::world::coverage::CoveragePoint::{self, *};
use holdfast_simulation::world::losses::{Cause, LossCounts};

#[track_caller]
fn reach(plan: Plan, points: &[CoveragePoint]) -> Outcome {
    let outcome = run::until_clients_leave(plan);
    assert!(outcome.violation.is_none(), "{}", outcome.report());
    for point in points {
        assert!(outcome.coverage.count(*point) > 0, "{point:?} is not reached");
    }
    outcome
}

#[track_caller]
fn reach_without_loss(plan: Plan, points: &[CoveragePoint]) {
    assert_eq!(reach(plan, points).permitted_losses, LossCounts::default());
}

#[test]
fn upgrade_and_changes_of_copies_lose_nothing() {
    let mut plan = Plan::scheduled(1, 6, 120, 2_000..45_000)
        .placing(4, Five, &[])
        .upgrading((3_000..15_000).step_by(2_000))
        .rehashing(20_000..45_000, 1_700);
    for (at_ms, copies) in [(26_000, Three), (31_000, All), (36_000, Three), (41_000, Five)] {
        plan = plan.during(at_ms..at_ms, Fault::SetCopies(copies));
    }
    let points = [NewFormat, CopiesLowered, CopiesRaised, FetchedOutsideShard];
    reach_without_loss(plan, &points);
}

/// The replicas of the first crashed director must move to other directors. Otherwise the second crash would leave a
/// shard without a majority.
#[test]
fn replacement_of_dead_director_restores_redundancy() {
    let plan = Plan::scheduled(1, 5, 60, 35_000..55_000)
        .placing(8, Three, &[])
        .during(10_000..55_000, Fault::Crash(2))
        .during(50_000..55_000, Fault::Crash(3));
    assert_eq!(reach(plan, &[DownReplicaReplaced]).coverage.count(ShardWithoutMajority), 0);
}

#[test]
fn single_failure_during_move_loses_nothing() {
    for (seed, failure) in (1..).zip([Failure::Kill, Failure::Crash, Failure::Partition]) {
        let plan = Plan::scheduled(seed, 5, 60, 8_000..18_000)
            .placing(4, Three, &[])
            .during(12_000..18_000, Fault::Drain(2))
            .during(12_000..16_000, Fault::FailInMove(failure));
        reach_without_loss(plan, &[ReplicaMoved, FailureInMove]);
    }
}

#[test]
fn shard_is_recreated_after_losing_all_copies() {
    let plan = Plan::scheduled(1, 7, 90, 8_000..20_000)
        .placing(2, Three, &[])
        .during(15_000..19_000, Fault::FailReplicas(3, Failure::Crash));
    let outcome = reach(plan, &[ShardWithoutMajority, CutOffFromShard, ShardRecreated]);
    assert!(outcome.permitted_losses.total(Cause::ShardLost) > 0);
}

#[test]
fn one_of_eight_directors_keeps_only_its_share() {
    for (copies, expected) in [(Five, 0.625..0.7), (Three, 0.375..0.5)] {
        let plan = Plan::scheduled(1, 8, 150, 15_000..20_000).placing(8, copies, &[]);
        let share = World::new(plan).measure().unwrap().shares.iter().sum::<f64>() / 8.0;
        assert!(expected.contains(&share), "{copies:?}: {share}");
    }
}
