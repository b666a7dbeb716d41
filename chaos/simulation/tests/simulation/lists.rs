//! Shrinks clusters under traffic, through lists of peers that change at different times and disagree.

use holdfast_simulation::plan::{Fault, Plan};
use holdfast_simulation::rng::Rng;
use holdfast_simulation::run;

/// Some of three to five directors are to leave. One director's list is wrong for a while, and one director fails.
fn plan(seed: u64) -> Plan {
    let mut rng = Rng::new(seed, "lists");
    let count = rng.between(3, 5) as u32;
    let all = Vec::from_iter(1..=count);
    let mut wanted = all.clone();
    for _ in 0..rng.between(1, u64::from(count) - 2) {
        wanted.remove(rng.below(wanted.len() as u64) as usize);
    }
    let mut plan = Plan::scheduled(seed, count, 60, 12_000..34_000);
    let mistaken = rng.between(1, count.into()) as u32;
    for id in 1..=count {
        let at_ms = rng.between(14_000, 22_000);
        let first = if id == mistaken { vec![id] } else { all.clone() };
        plan = plan.during(12_000..12_000, Fault::List(id, first));
        plan = plan.during(at_ms..at_ms, Fault::List(id, wanted.clone()));
    }
    let failing = rng.between(1, count.into()) as u32;
    let failures = [Fault::Kill(failing), Fault::Crash(failing), Fault::Partition(vec![failing])];
    let at_ms = rng.between(13_000, 28_000);
    plan.during(at_ms..at_ms + rng.between(500, 6_000), failures[rng.below(3) as usize].clone())
}

fn check(seeds: impl Iterator<Item = u64>) {
    let mut failed = Vec::new();
    for seed in seeds {
        let outcome = run::until_clients_leave(plan(seed));
        if outcome.violation.is_some() {
            println!("{:?}: {}", plan(seed).faults, outcome.report());
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

/// In seed 200, a director that is to stay is down while the others leave.
#[test]
fn members_follow_their_lists_and_keep_protected_connections() {
    check((0..12).chain([200]));
}

#[test]
#[ignore = "takes minutes"]
fn members_follow_their_lists_in_many_seeds() {
    std::thread::scope(|scope| {
        scope.spawn(|| check(0..1_000));
        check(1_000..2_000);
    });
}
