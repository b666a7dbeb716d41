//! Tests how the verdict treats connection attempts that fail or are slow.

use clap::ValueEnum;

use super::{PARAMS, facts, fifty_connections};
use crate::scenario::facts::StepFacts;
use crate::scenario::report::{LossCause, Report, Verdict};
use crate::scenario::steps::StepName;
use crate::scenario::verdict::{RunParams, evaluate};
use crate::workload::record::{Cohort, Record, Transport};

/// Evaluates a run with fifty old connections and one failed connection attempt. The attempt starts at `opened` and is
/// routed to `director`. It fails at once with `errno`. If `errno` is `None`, the attempt is never answered.
fn unopened(name: StepName, opened: u64, director: Option<&str>, errno: Option<i32>) -> Report {
    let mut facts = facts(name, 10_000);
    facts.before.extend(director.map(|d| (60, d.to_owned())));
    evaluate(&with_unopened(opened, errno), &[facts], &PARAMS)
}

fn with_unopened(opened: u64, errno: Option<i32>) -> Vec<Record> {
    let mut records = fifty_connections(1_000);
    let mut one = Record::new(60, Cohort::Young, Transport::Tcp, records[0].remote, opened);
    if errno.is_some() {
        one.failed(opened + 10, "connecting: an error", errno);
    }
    records.push(one);
    records
}

const NO_ROUTE: Option<i32> = Some(libc::ENETUNREACH);
const REFUSED: Option<i32> = Some(libc::ECONNREFUSED);

#[test]
fn failed_connect_fails_run_while_any_director_serves() {
    for name in StepName::value_variants().iter().filter(|n| **n != StepName::KillAll) {
        for errno in [None, NO_ROUTE, REFUSED] {
            // The attempt starts long after the router stopped using the affected director.
            let report = unopened(*name, 15_000, None, errno);
            let reason = format!("in {} 1 connections could not be opened", name.name());
            assert_eq!((report.verdict, report.reason), (Verdict::Fail, reason));
            let lost = &report.steps[0].lost[0];
            assert_eq!(
                (lost.cause, lost.permitted),
                (LossCause::NotOpened, false),
                "the failed attempt is listed as a loss"
            );
            let line = report.steps[0].losses[0].as_str();
            assert!(line.starts_with("young ? > 203.0.113.10:7001: not opened: "), "{line}");
        }
    }
    for name in [StepName::DrainNode, StepName::OneWay, StepName::CutOff, StepName::BlockedLinks] {
        let reason = unopened(name, 10_050, None, NO_ROUTE).reason;
        assert!(reason.contains("1 connections could not be opened"), "{}: {reason}", name.name());
    }
}

#[test]
fn failed_connect_is_permitted_during_outage() {
    let crash = unopened(StepName::KillDaemon, 11_090, None, NO_ROUTE);
    assert_eq!(crash.verdict, Verdict::Pass, "{}", crash.reason);
    let expected = "; 1 could not be opened in kill-daemon (the routes still led to the failure)";
    assert!(crash.reason.contains(expected), "{}", crash.reason);
    let later = &crash.steps[0].ages[3];
    assert_eq!((later.unconnected, later.refused), (1, 0));
    assert!(crash.steps[0].lost[0].permitted && crash.steps[0].losses.is_empty());
    let verdict = |name, opened, director, errno| unopened(name, opened, director, errno).verdict;
    let kill = StepName::KillDaemon;
    assert_eq!(verdict(kill, 11_091, None, NO_ROUTE), Verdict::Fail);
    assert_eq!(
        verdict(kill, 10_050, Some("d2"), NO_ROUTE),
        Verdict::Fail,
        "the attempt was routed to a live director"
    );
    assert_eq!(
        verdict(kill, 10_050, Some("d1"), None),
        Verdict::Fail,
        "a retransmitted SYN should have succeeded"
    );
    assert_eq!(
        verdict(kill, 10_050, Some("d1"), REFUSED),
        Verdict::Fail,
        "a dead host sends no RST"
    );
    let all = StepName::KillAll;
    assert_eq!(verdict(all, 20_000, None, NO_ROUTE), Verdict::Pass, "no director is serving");
    assert_eq!(
        verdict(all, 20_001, None, NO_ROUTE),
        Verdict::Fail,
        "all directors are serving again"
    );
    assert_eq!(verdict(all, 15_000, None, REFUSED), Verdict::Fail, "a refusal is never permitted");
    assert_eq!(
        verdict(all, 15_000, None, None),
        Verdict::Fail,
        "there was time to retransmit the SYN after the repair"
    );
    let soon = RunParams { taken_ms: 27_000, ..PARAMS };
    let outcome = |params: &RunParams| {
        evaluate(&with_unopened(15_000, None), &[facts(all, 10_000)], params).verdict
    };
    assert_eq!(
        outcome(&soon),
        Verdict::Pass,
        "the attempt began 5 s before the repair, and its next SYN may come 5 s after the repair"
    );
    assert_eq!(outcome(&RunParams { taken_ms: 27_001, ..soon }), Verdict::Fail);
}

#[test]
fn connects_may_fail_until_repair_if_no_director_survives() {
    let verdict = |no_survivor, opened| {
        let facts = StepFacts { no_survivor, ..facts(StepName::KillDaemon, 10_000) };
        evaluate(&with_unopened(opened, NO_ROUTE), &[facts], &PARAMS).verdict
    };
    assert_eq!(verdict(true, 20_000), Verdict::Pass);
    assert_eq!(verdict(true, 20_001), Verdict::Fail);
    assert_eq!(verdict(false, 19_000), Verdict::Fail);
}

#[test]
fn slowest_connect_of_step_is_reported() {
    let mut records = fifty_connections(1_000);
    for (id, opened, took) in
        [(60, 5_000, 4_000), (61, 9_990, 1_030), (62, 10_050, 3_010), (63, 22_001, 5_000)]
    {
        let mut one = Record::new(id, Cohort::Young, Transport::Tcp, records[0].remote, opened);
        one.connected(opened + took);
        one.finished(opened + took + 10);
        records.push(one);
    }
    let step = &evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS).steps[0];
    assert_eq!(step.slowest_opening_ms, Some(3_010));
}

/// The connection's first two SYNs were sent before the fault and were lost. Its third SYN is sent three seconds after
/// the first, when all daemons have already been killed.
#[test]
fn connect_started_just_before_kill_all_gets_longer_timeout() {
    let verdict = |opened, earlier: &[StepFacts]| {
        let mut records = fifty_connections(1_000);
        let mut one = Record::new(60, Cohort::Young, Transport::Tcp, records[0].remote, opened);
        one.connected(opened + 31_000);
        one.finished(opened + 31_100);
        records.push(one);
        let all = StepFacts { silence_limit_ms: 40_000, ..facts(StepName::KillAll, 40_000) };
        let report = evaluate(&records, &[earlier, &[all]].concat(), &PARAMS);
        (report.verdict, report.reason)
    };
    let crash = [facts(StepName::KillDaemon, 10_000)];
    for earlier in [&crash[..], &[]] {
        let (outcome, reason) = verdict(37_000, earlier);
        assert_eq!(outcome, Verdict::Pass, "{reason}");
        assert_eq!(
            verdict(36_999, earlier).0,
            Verdict::Fail,
            "the third SYN was due before the fault"
        );
    }
}
