//! Tests the limits on connection loss. Some faults may lose a stated share of the connections that are at risk. A run
//! must pass with exactly that many losses and fail with one more.

use clap::ValueEnum;

use super::{PARAMS, RESET, active_connection, facts, fifty_connections, paths, young_burst};
use crate::scenario::facts::StepFacts;
use crate::scenario::report::{Report, Verdict};
use crate::scenario::steps::StepName;
use crate::scenario::verdict::{RunParams, evaluate};
use crate::workload::record::Cohort;

/// Evaluates a run with fifty old connections and `all` new ones, which are opened at the time `opened` on the director
/// that the fault affects. The first `lost` of the new connections stop receiving data permanently.
fn opened_at(step: &StepFacts, opened: u64, all: u64, lost: u64) -> Report {
    let mut records = fifty_connections(1_000);
    for id in 100..100 + all {
        let mut record = active_connection(id, Cohort::Young, opened, opened.max(10_000) + 300);
        if id - 100 >= lost {
            record.finished(opened.max(10_000) + 600);
        }
        records.push(record);
    }
    let mut facts = step.clone();
    facts.before.extend(paths(100..100 + all, "d1"));
    facts.after.extend(paths(100..100 + all, "d2"));
    evaluate(&records, &[facts], &PARAMS)
}

/// Asserts that the run passes with `limit` lost connections and fails with one more.
#[track_caller]
fn assert_limit(step: &StepFacts, opened: u64, all: u64, limit: u64) {
    let (passed, failed) =
        (opened_at(step, opened, all, limit), opened_at(step, opened, all, limit + 1));
    let message = format!("{} of {all}: {} / {}", step.name.name(), passed.reason, failed.reason);
    assert_eq!((passed.verdict, failed.verdict), (Verdict::Pass, Verdict::Fail), "{message}");
    assert!(
        passed.reason.contains(&format!("; {limit} more were lost, which is permitted")),
        "{message}"
    );
    assert!(failed.reason.contains(", 1 more than permitted (at most"), "{message}");
}

const YOUNG: u64 = 9_000;
const NEWBORN: u64 = 9_970;
const LATER: u64 = 10_050;

#[test]
fn single_fault_permits_no_loss_at_any_age() {
    use StepName::{BlockedLinks, KillAll, KillInSynFlood, KillWithLeader};
    let others = [BlockedLinks, KillAll, KillInSynFlood, KillWithLeader];
    for name in StepName::value_variants().iter().filter(|name| !others.contains(name)) {
        for opened in [YOUNG, NEWBORN, LATER] {
            let verdict = |lost| opened_at(&facts(*name, 10_000), opened, 1_000, lost).verdict;
            assert_eq!([0, 1].map(verdict), [Verdict::Pass, Verdict::Fail], "{name:?} {opened}");
        }
    }
}

#[test]
fn crash_in_syn_flood_may_lose_only_handshakes() {
    let crash = facts(StepName::KillInSynFlood, 10_000);
    assert_limit(&crash, NEWBORN, 3, 2);
    assert_limit(&crash, LATER, 300, 6);
    assert_eq!(opened_at(&crash, YOUNG, 1_000, 1).verdict, Verdict::Fail);
}

#[test]
fn double_crash_may_lose_two_in_a_thousand() {
    assert_limit(&facts(StepName::KillWithLeader, 10_000), YOUNG, 1_000, 2);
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
    assert_limit(&facts(StepName::KillAll, 10_000), LATER, 400, 4);
}

#[test]
fn blocked_links_may_lose_share_of_new_connections() {
    let blocked = |lost| opened_at(&facts(StepName::BlockedLinks, 10_000), LATER, 200, lost);
    assert_eq!([20, 21].map(|lost| blocked(lost).verdict), [Verdict::Pass, Verdict::Fail]);
}
