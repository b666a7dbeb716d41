//! A rule that permits losses covers exactly its stated share of the connections at risk.

use super::super::facts::Facts;
use super::super::judge::{Terms, judge};
use super::super::report::{Report, Verdict};
use super::super::steps::StepName;
use super::{RESET, TERMS, crowd, facts, fifty, paths, talking};
use crate::workload::record::Cohort;

/// Evaluates old connections plus `all` connections opened at `opened` on the affected director. The first `lost` of
/// those go permanently silent.
fn opened_at(name: StepName, opened: u64, all: u64, lost: u64) -> Report {
    let mut records = fifty(1_000);
    for id in 100..100 + all {
        let mut record = talking(id, Cohort::Young, opened, opened + 300);
        if id - 100 >= lost {
            record.finished(opened + 600);
        }
        records.push(record);
    }
    let mut facts = facts(name, 10_000);
    facts.before.extend(paths(100..100 + all, "d1"));
    facts.after.extend(paths(100..100 + all, "d2"));
    judge(&records, &[facts], &TERMS)
}

/// Asserts that exactly `most` connections may be lost.
#[track_caller]
fn covers(name: StepName, opened: u64, all: u64, most: u64) {
    let (passed, failed) =
        (opened_at(name, opened, all, most), opened_at(name, opened, all, most + 1));
    let words = format!("{} of {all}: {} / {}", name.name(), passed.reason, failed.reason);
    assert_eq!((passed.verdict, failed.verdict), (Verdict::Pass, Verdict::Fail), "{words}");
    assert!(
        passed.reason.contains(&format!("; {most} more were lost, which is permitted")),
        "{words}"
    );
    assert!(failed.reason.contains(", 1 more than permitted (at most 1 in"), "{words}");
}

const NEWBORN: u64 = 9_970;
const LATER: u64 = 10_050;

#[test]
fn crash_permits_share_of_newborn_and_later_losses() {
    for name in [StepName::KillDaemon, StepName::HangDaemon, StepName::LoseMachine] {
        covers(name, NEWBORN, 30, 6);
        covers(name, LATER, 300, 6);
    }
}

#[test]
fn half_of_small_cohort_may_be_lost() {
    covers(StepName::KillDaemon, NEWBORN, 3, 2);
    covers(StepName::KillDaemon, LATER, 3, 2);
    covers(StepName::HangDaemon, LATER, 100, 3);
}

/// A daemon's session memory survives the daemon.
#[test]
fn kill_all_permits_one_percent_young_losses() {
    let judged = |lost| {
        let (records, facts) = crowd(lost, RESET);
        let all = Facts { name: StepName::KillAll, ..facts };
        judge(&records, &[all], &Terms { young_needed: 1_001, ..TERMS })
    };
    let passed = judged(10);
    let words = "; 10 more were lost, which is permitted: 10 in kill-all (all daemons were killed";
    assert_eq!(passed.verdict, Verdict::Pass, "{}", passed.reason);
    assert!(passed.reason.contains(words), "{}", passed.reason);
    let step = &passed.steps[0];
    assert_eq!((step.ages[1].lost, step.ages[1].reset), (10, 10));
    assert!(step.lost.iter().all(|l| l.excused));
    let failed = judged(11);
    assert!(failed.reason.starts_with("kill-all lost 11 of 1000 young"), "{}", failed.reason);
    assert!(failed.steps[0].lost.iter().all(|l| !l.excused), "the excess cannot be attributed");
    covers(StepName::KillAll, LATER, 400, 4);
}

#[test]
fn partition_permits_share_of_losses() {
    covers(StepName::CutOff, LATER, 99, 33);
    let blocked = |lost| opened_at(StepName::BlockedLinks, LATER, 200, lost);
    assert_eq!([20, 21].map(|lost| blocked(lost).verdict), [Verdict::Pass, Verdict::Fail]);
}
