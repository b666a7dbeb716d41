//! Tests the limits on connection loss. Some faults may lose a stated share of the connections that are at risk. A run
//! must pass with exactly that many losses and fail with one more.

use super::{PARAMS, RESET, active_connection, facts, fifty_connections, paths, young_burst};
use crate::scenario::facts::StepFacts;
use crate::scenario::report::{Report, Verdict};
use crate::scenario::steps::StepName;
use crate::scenario::verdict::{RunParams, evaluate};
use crate::workload::record::Cohort;

/// Evaluates a run with fifty old connections and `all` new ones, which are opened at the time `opened` on the director
/// that the fault affects. The first `lost` of the new connections stop receiving data permanently.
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

/// Asserts that the run passes with `limit` lost connections and fails with one more.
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
fn crash_may_lose_share_of_connections_opened_around_fault() {
    for name in [StepName::KillDaemon, StepName::HangDaemon, StepName::LoseMachine] {
        assert_limit(name, NEWBORN, 30, 6);
        assert_limit(name, LATER, 300, 6);
    }
}

#[test]
fn larger_share_may_be_lost_when_few_connections_are_at_risk() {
    assert_limit(StepName::KillDaemon, NEWBORN, 3, 2);
    assert_limit(StepName::KillDaemon, LATER, 3, 2);
    assert_limit(StepName::HangDaemon, LATER, 100, 3);
}

/// Only a few losses are permitted, because each restarted daemon inherits the session memory of the killed daemon.
#[test]
fn kill_all_may_lose_one_percent_of_young_connections() {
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
    assert!(
        failed
            .reason
            .starts_with("kill-all lost 11 of 1000 connections opened shortly before the fault"),
        "{}",
        failed.reason
    );
    assert!(
        failed.steps[0].lost.iter().all(|l| !l.permitted),
        "once the limit is exceeded, no loss is marked as permitted"
    );
    assert_limit(StepName::KillAll, LATER, 400, 4);
}

#[test]
fn partition_may_lose_share_of_new_connections() {
    assert_limit(StepName::CutOff, LATER, 99, 33);
    let blocked = |lost| opened_at(StepName::BlockedLinks, LATER, 200, lost);
    assert_eq!([20, 21].map(|lost| blocked(lost).verdict), [Verdict::Pass, Verdict::Fail]);
}
