//! Tests that each rule permits the loss of exactly its stated share of the connections at risk.
//!
//! The age groups are long (old enough to be replicated), young, newborn (under 50 ms) and later (opened after the
//! fault began).

use super::{PARAMS, RESET, active_connection, facts, fifty_connections, paths, young_burst};
use crate::scenario::facts::StepFacts;
use crate::scenario::report::{Report, Verdict};
use crate::scenario::steps::StepName;
use crate::scenario::verdict::{RunParams, evaluate};
use crate::workload::record::Cohort;

/// Evaluates old connections plus `all` connections opened at `opened` on the affected director. The first `lost` of
/// those go permanently silent.
fn opened_at(name: StepName, opened: u64, all: u64, lost: u64) -> Report {
    let mut records = fifty_connections(1_000);
    for id in 100..100 + all {
        let mut record = active_connection(id, Cohort::Young, opened, opened + 300);
        if id - 100 >= lost {
            record.finished(opened + 600);
        }
        records.push(record);
    }
    let mut facts = facts(name, 10_000);
    facts.before.extend(paths(100..100 + all, "d1"));
    facts.after.extend(paths(100..100 + all, "d2"));
    evaluate(&records, &[facts], &PARAMS)
}

/// Asserts that exactly `limit` connections may be lost.
#[track_caller]
fn assert_limit(name: StepName, opened: u64, all: u64, limit: u64) {
    let (passed, failed) =
        (opened_at(name, opened, all, limit), opened_at(name, opened, all, limit + 1));
    let message = format!("{} of {all}: {} / {}", name.name(), passed.reason, failed.reason);
    assert_eq!((passed.verdict, failed.verdict), (Verdict::Pass, Verdict::Fail), "{message}");
    assert!(
        passed.reason.contains(&format!("; {limit} more were lost, which is permitted")),
        "{message}"
    );
    assert!(failed.reason.contains(", 1 more than permitted (at most 1 in"), "{message}");
}

const NEWBORN: u64 = 9_970;
const LATER: u64 = 10_050;

#[test]
fn crash_permits_share_of_newborn_and_later_losses() {
    for name in [StepName::KillDaemon, StepName::HangDaemon, StepName::LoseMachine] {
        assert_limit(name, NEWBORN, 30, 6);
        assert_limit(name, LATER, 300, 6);
    }
}

#[test]
fn half_of_small_cohort_may_be_lost() {
    assert_limit(StepName::KillDaemon, NEWBORN, 3, 2);
    assert_limit(StepName::KillDaemon, LATER, 3, 2);
    assert_limit(StepName::HangDaemon, LATER, 100, 3);
}

/// Few losses are permitted, because each daemon's session memory is passed to its successor.
#[test]
fn kill_all_permits_one_percent_young_losses() {
    let evaluate_with = |lost| {
        let (records, facts) = young_burst(lost, RESET);
        let all = StepFacts { name: StepName::KillAll, ..facts };
        evaluate(&records, &[all], &RunParams { young_needed: 1_001, ..PARAMS })
    };
    let passed = evaluate_with(10);
    let message =
        "; 10 more were lost, which is permitted: 10 in kill-all (all daemons were killed";
    assert_eq!(passed.verdict, Verdict::Pass, "{}", passed.reason);
    assert!(passed.reason.contains(message), "{}", passed.reason);
    let step = &passed.steps[0];
    assert_eq!((step.ages[1].lost, step.ages[1].reset), (10, 10));
    assert!(step.lost.iter().all(|l| l.permitted));
    let failed = evaluate_with(11);
    assert!(failed.reason.starts_with("kill-all lost 11 of 1000 young"), "{}", failed.reason);
    assert!(failed.steps[0].lost.iter().all(|l| !l.permitted), "the excess cannot be attributed");
    assert_limit(StepName::KillAll, LATER, 400, 4);
}

#[test]
fn partition_permits_share_of_losses() {
    assert_limit(StepName::CutOff, LATER, 99, 33);
    let blocked = |lost| opened_at(StepName::BlockedLinks, LATER, 200, lost);
    assert_eq!([20, 21].map(|lost| blocked(lost).verdict), [Verdict::Pass, Verdict::Fail]);
}
