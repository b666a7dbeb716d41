//! Tests the verdict with synthetic connection records and facts.

mod between;
mod connects;
mod permitted_losses;
mod times;

use std::collections::BTreeSet;

use crate::router::paths::Paths;
use crate::scenario::burst::YoungLoad;
use crate::scenario::facts::StepFacts;
use crate::scenario::report::{Stalls, Verdict};
use crate::scenario::steps::StepName;
use crate::scenario::verdict::{self, RunParams, evaluate};
use crate::workload::record::{Cohort, Record, SilenceLimits, Transport};

const PARAMS: RunParams = RunParams {
    seed: 7,
    replicate_after_ms: 3_000,
    began_ms: 0,
    taken_ms: 100_000,
    releases_before: 0,
    young_needed: 0,
    timers: crate::scenario::bounds::Timers::DEFAULT,
    is_placed: false,
};

fn facts(name: StepName, begin_ms: u64) -> StepFacts {
    StepFacts {
        before: paths(0..50, "d1"),
        after: paths(0..50, "d2"),
        ..StepFacts::for_test(name, begin_ms)
    }
}

fn paths(ids: std::ops::Range<u64>, director: &str) -> Paths {
    ids.map(|id| (id, director.to_owned())).collect()
}

/// Builds the record of a connection that exchanges data every 250 ms from `opened` until `until`.
fn active_connection(id: u64, cohort: Cohort, opened: u64, until: u64) -> Record {
    let mut record =
        Record::new(id, cohort, Transport::Tcp, "203.0.113.10:7001".parse().unwrap(), opened);
    record.connected(opened);
    let mut now = opened;
    while now <= until {
        record.progress(now, now + 250);
        record.answered_by("b1", now);
        now += 250;
    }
    record
}

/// Fifty connections that live from `opened` to the end of the run.
fn fifty_connections(opened: u64) -> Vec<Record> {
    (0..50).map(|id| active_connection(id, Cohort::Echo, opened, PARAMS.taken_ms)).collect()
}

#[test]
fn run_without_losses_and_with_enough_failovers_passes() {
    let report =
        evaluate(&fifty_connections(1_000), &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.verdict, Verdict::Pass, "{}", report.reason);
    let step = &report.steps[0];
    assert_eq!((step.eligible_taken_over, step.cohorts[0].eligible), (50, 50));
    assert_eq!(step.cohorts[0].survived, 50);
    assert_eq!(step.stall_ms, Stalls::default());
    assert!(step.happened);
}

#[test]
fn connection_is_eligible_one_second_after_replication_delay() {
    let eligible = |record: &Record, facts: &StepFacts, params: &RunParams| {
        verdict::eligible(record, facts, 30_000, params, &SilenceLimits::default())
    };
    let crash = facts(StepName::KillDaemon, 10_000);
    let old = active_connection(1, Cohort::Echo, 6_000, PARAMS.taken_ms);
    let young = active_connection(2, Cohort::Echo, 6_001, PARAMS.taken_ms);
    assert!(eligible(&old, &crash, &PARAMS));
    assert!(!eligible(&young, &crash, &PARAMS));
    let planned = facts(StepName::DrainNode, 10_000);
    assert!(eligible(&young, &planned, &PARAMS));
    let during = active_connection(3, Cohort::Young, 11_000, PARAMS.taken_ms);
    assert!(
        eligible(&during, &planned, &PARAMS),
        "a connection opened during the change is eligible"
    );
    let after = active_connection(4, Cohort::Young, 30_000, PARAMS.taken_ms);
    assert!(!eligible(&after, &planned, &PARAMS));
    let mut never = Record::new(5, Cohort::Echo, Transport::Tcp, old.remote, 1_000);
    never.failed(1_500, "connection refused", None);
    assert!(
        !eligible(&never, &planned, &PARAMS),
        "a connection that was never established is not eligible"
    );
    let mut late = Record::new(6, Cohort::Young, Transport::Tcp, old.remote, 10_100);
    late.connected(20_100);
    assert!(!eligible(&late, &planned, &PARAMS), "connect() returned too late");
}

#[test]
fn udp_flow_counts_as_young_only_while_a_placed_cluster_has_no_links() {
    let tcp = active_connection(1, Cohort::Echo, 1_000, PARAMS.taken_ms);
    let udp = Record { transport: Transport::Udp, ..tcp.clone() };
    let eligible = |record: &Record, name, is_placed| {
        let params = RunParams { is_placed, ..PARAMS };
        verdict::eligible(record, &facts(name, 10_000), 30_000, &params, &SilenceLimits::default())
    };
    assert!(!eligible(&udp, StepName::BlockedLinks, true));
    assert!(eligible(&tcp, StepName::BlockedLinks, true));
    assert!(eligible(&udp, StepName::BlockedLinks, false));
    assert!(eligible(&udp, StepName::HangDaemon, true));
}

#[test]
fn single_connection_error_fails_run_and_is_reported() {
    let mut records = fifty_connections(1_000);
    records[3].ended = None;
    records[3].failed(10_400, "connection reset by peer", None);
    let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.verdict, Verdict::Fail);
    assert_eq!(report.reason, "kill-daemon lost 1 of 50 connections that had to survive");
    let step = &report.steps[0];
    assert_eq!(step.cohorts[0].survived, 49);
    assert!(step.losses[0].contains("connection reset by peer, 400 ms after"), "{:?}", step.losses);
}

#[test]
fn silent_connection_is_lost_in_step_where_silence_began() {
    let mut records = fifty_connections(1_000);
    // Connection 9 gets its last reply just before the first step. Connection 8 gets its last reply long after that
    // step began.
    records[9] = active_connection(9, Cohort::Echo, 1_000, 9_500);
    records[8] = active_connection(8, Cohort::Echo, 1_000, 36_000);
    let steps = [facts(StepName::KillDaemon, 10_000), facts(StepName::HangDaemon, 40_000)];
    let report = evaluate(&records, &steps, &PARAMS);
    assert_eq!(report.reason, "kill-daemon lost 2 of 50 connections that had to survive");
    assert_eq!(
        report.steps[1].cohorts[0].eligible, 48,
        "lost connections are not eligible in the next step"
    );
}

#[test]
fn loss_during_repair_fails_run() {
    let mut records = fifty_connections(1_000);
    records[0].failed(21_900, "closed", None);
    let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.verdict, Verdict::Fail);
}

#[test]
fn backend_change_or_corruption_fails_run() {
    let mut records = fifty_connections(1_000);
    records[0].answered_by("b2", 10_300);
    let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.reason, "kill-daemon moved 1 connections to another backend");
    let mut records = fifty_connections(1_000);
    records[0].corrupt(10_300);
    let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.reason, "kill-daemon corrupted the data of 1 connections");
    let mut records = fifty_connections(1_000);
    let mut young = active_connection(60, Cohort::Young, 9_000, 11_000);
    young.corrupt(10_300);
    records.push(young);
    let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!(report.verdict, Verdict::Fail, "corruption is not permitted at any age");
}

#[test]
fn backend_change_and_corruption_count_once_per_connection() {
    for name in [StepName::DrainNode, StepName::KillDaemon, StepName::OneWay] {
        let mut records = fifty_connections(1_000);
        let mut young = active_connection(60, Cohort::Young, 9_000, 11_000);
        young.answered_by("b2", 10_300);
        young.corrupt(10_400);
        young.finished(11_250);
        // This connection has the `echo` traffic pattern, but is too young to be eligible in a crash.
        let mut echo = active_connection(61, Cohort::Echo, 9_000, PARAMS.taken_ms);
        echo.answered_by("b2", 10_300);
        records.extend([young, echo]);
        let (verdict, reason) = {
            let report = evaluate(&records, &[facts(name, 10_000)], &PARAMS);
            (report.verdict, report.reason)
        };
        assert_eq!(verdict, Verdict::Fail);
        let name = name.name();
        let moved = format!("{name} moved 2 connections to another backend");
        let damaged = format!("{name} corrupted the data of 1 connections");
        assert!(reason.contains(&moved) && reason.contains(&damaged), "{reason}");
    }
}

#[test]
fn inconclusive_run_gets_unknown_verdict() {
    let unknown = |change: fn(&mut StepFacts), part: &str| {
        let mut facts = facts(StepName::KillDaemon, 10_000);
        change(&mut facts);
        let report = evaluate(&fifty_connections(1_000), &[facts], &PARAMS);
        assert_eq!(report.verdict, Verdict::Unknown, "{part}");
        assert!(report.reason.contains(part), "{}", report.reason);
    };
    unknown(|f| f.problems.push("no BFD loss".into()), "did not take effect: no BFD loss");
    unknown(|f| f.before = paths(0..39, "d1"), "only 39 connections that had to survive");
    unknown(|f| f.before = paths(100..200, "d1"), "only 0 connections that had to survive");
    unknown(|f| f.failed = BTreeSet::from(["d3".into()]), "only 0 connections that had to survive");
    unknown(|f| f.guard_releases = 2, "guards withdrew routes 2 times");
    assert_eq!(evaluate(&fifty_connections(1_000), &[], &PARAMS).verdict, Verdict::Unknown);
    let without_connections = evaluate(&[], &[facts(StepName::DrainNode, 10_000)], &PARAMS);
    assert_eq!(without_connections.verdict, Verdict::Unknown);
    let mut few = facts(StepName::DrainNode, 10_000);
    few.after = few.before.clone();
    let planned = evaluate(&fifty_connections(1_000), &[few], &PARAMS);
    assert_eq!(planned.verdict, Verdict::Pass, "a planned step needs no failovers");
}

#[test]
fn loss_fails_run_even_if_step_is_inconclusive() {
    let mut records = fifty_connections(1_000);
    records[0].failed(10_400, "reset", None);
    let mut inconclusive = facts(StepName::KillDaemon, 10_000);
    inconclusive.problems.push("no process".into());
    assert_eq!(evaluate(&records, &[inconclusive], &PARAMS).verdict, Verdict::Fail);
}

#[test]
fn young_connections_are_counted_separately() {
    let mut records = fifty_connections(1_000);
    let mut good = active_connection(60, Cohort::Young, 9_000, 11_000);
    good.finished(11_250);
    let mut bad = active_connection(61, Cohort::Young, 9_960, 10_100);
    bad.failed(10_200, "closed", None);
    let mut before = active_connection(62, Cohort::Young, 5_000, 7_000);
    before.finished(7_250);
    records.extend([good, bad, before]);
    let crash = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
    assert_eq!((crash.steps[0].young.total, crash.steps[0].young.survived), (2, 1));
    assert_eq!(
        crash.reason,
        "kill-daemon lost 1 of 1 connections under 50 ms old at the fault (none may be lost)"
    );
    let planned = evaluate(&records, &[facts(StepName::DrainNode, 10_000)], &PARAMS);
    assert_eq!(planned.reason, "drain-node lost 1 of 52 connections that had to survive");
}

const RESET: Option<i32> = Some(libc::ECONNRESET);
const TIMED_OUT: Option<i32> = Some(libc::ETIMEDOUT);

/// Builds a run with a thousand young connections on the director that fails. The first `lost` of these connections
/// fail with `errno`.
fn young_burst(lost: usize, errno: Option<i32>) -> (Vec<Record>, StepFacts) {
    let mut records = fifty_connections(1_000);
    for id in 100..1_100 {
        let mut record = active_connection(id, Cohort::Young, 8_000, 13_000);
        if ((id - 100) as usize) < lost {
            record = active_connection(id, Cohort::Young, 8_000, 9_900);
            record.failed(10_200, "exchanging: an error", errno);
        } else {
            record.finished(13_250);
        }
        records.push(record);
    }
    let mut facts = facts(StepName::KillDaemon, 10_000);
    facts.before.extend(paths(100..1_100, "d1"));
    facts.after.extend(paths(100..1_100, "d2"));
    (records, facts)
}

#[test]
fn crash_needs_enough_young_connections_to_move() {
    let evaluate_with = |lost, params: &RunParams| {
        let (records, facts) = young_burst(lost, TIMED_OUT);
        let report = evaluate(&records, &[facts], params);
        (report.verdict, report.reason)
    };
    let few = RunParams { young_needed: 100, ..PARAMS };
    assert!(
        !evaluate_with(0, &few).1.contains("fewer than"),
        "a thousand young connections are enough"
    );
    let more = RunParams { young_needed: 1_001, ..PARAMS };
    let (verdict, reason) = evaluate_with(0, &more);
    assert_eq!(verdict, Verdict::Unknown);
    assert!(reason.contains("only 1000 young connections changed director, 1001"), "{reason}");
}

/// Covers two cases: fewer young connections changed director than the run requires, and the run was configured to
/// require only a small number.
#[test]
fn too_few_young_connections_are_always_reported() {
    let evaluate_with = |needed| {
        let (mut records, facts) = young_burst(0, None);
        records.truncate(50 + 999);
        let report = evaluate(&records, &[facts], &RunParams { young_needed: needed, ..PARAMS });
        (report.verdict, report.reason)
    };
    let unknown = "in kill-daemon only 999 young connections changed director, 1000 are needed";
    let demo = YoungLoad::for_demo(crate::scenario::burst::DEFAULT_YOUNG).needed;
    assert_eq!(evaluate_with(demo), (Verdict::Unknown, unknown.into()));
    let (verdict, reason) = evaluate_with(YoungLoad::for_demo(420).needed);
    assert_eq!(verdict, Verdict::Pass);
    let expected = "; only 999 young connections changed director in kill-daemon (fewer than 1000), so the \
                 run does not show that at most one in a thousand is lost";
    assert!(reason.ends_with(expected), "{reason}");
}

/// Evaluates a run with fifty old connections and one more that is opened on `director` at the time `opened`. The
/// function `lose` makes that last connection fail.
fn evaluate_with_one_loss(
    name: StepName,
    opened: u64,
    director: Option<&str>,
    lose: fn(&mut Record),
) -> (Verdict, String) {
    let mut records = fifty_connections(1_000);
    let mut one = active_connection(60, Cohort::Young, opened, opened + 300);
    lose(&mut one);
    records.push(one);
    let mut facts = facts(name, 10_000);
    if let Some(director) = director {
        facts.before.insert(60, director.to_owned());
        facts.after.insert(60, "d2".to_owned());
    }
    let report = evaluate(&records, &[facts], &PARAMS);
    (report.verdict, report.reason)
}

#[test]
fn loss_in_flood_is_permitted_only_on_affected_director() {
    let silent: fn(&mut Record) = |_| {};
    let newborn =
        |director| evaluate_with_one_loss(StepName::KillInSynFlood, 9_970, director, silent).0;
    assert_eq!(newborn(Some("d1")), Verdict::Pass);
    assert_eq!(newborn(None), Verdict::Pass, "the connection's director is unknown");
    assert_eq!(newborn(Some("d2")), Verdict::Fail, "the connection stayed on a live director");
    assert_eq!(
        newborn(Some("d3")),
        Verdict::Fail,
        "the connection moved away from a live director"
    );
    let later = |opened| evaluate_with_one_loss(StepName::KillInSynFlood, opened, None, silent);
    assert_eq!(later(11_100).0, Verdict::Pass, "the connection may have used the killed director");
    let (verdict, reason) = later(11_101);
    assert_eq!(verdict, Verdict::Fail);
    let expected =
        "kill-in-syn-flood lost 1 of 1 connections opened after the fault began (at most 1 in";
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn reset_of_live_connection_fails_run() {
    let (records, facts) = young_burst(1, RESET);
    let share =
        evaluate(&records, &[StepFacts { name: StepName::KillWithLeader, ..facts }], &PARAMS);
    assert_eq!(
        share.verdict,
        Verdict::Fail,
        "one loss in a thousand is permitted, but a reset is not"
    );
    let expected = "kill-with-leader lost 1 of 1000 connections opened shortly before the fault";
    assert!(share.reason.starts_with(expected), "{}", share.reason);
    let reset: fn(&mut Record) = |r| r.failed(10_400, "reset", RESET);
    let newborn = |name, director| evaluate_with_one_loss(name, 9_970, director, reset).0;
    for name in [StepName::KillInSynFlood, StepName::BlockedLinks] {
        assert_eq!(newborn(name, Some("d1")), Verdict::Fail, "{}", name.name());
        assert_eq!(newborn(name, None), Verdict::Fail, "{}", name.name());
    }
    assert_eq!(
        newborn(StepName::KillAll, Some("d1")),
        Verdict::Pass,
        "after kill-all, it is possible that no director has the connection's session"
    );
    // The reset does not count, because the connection was already lost after ten seconds of silence.
    let late: fn(&mut Record) = |r| r.failed(25_000, "reset", RESET);
    assert_eq!(
        evaluate_with_one_loss(StepName::KillInSynFlood, 9_970, Some("d1"), late).0,
        Verdict::Pass
    );
}

#[test]
fn kill_all_tolerates_longer_silence() {
    let mut records = fifty_connections(1_000);
    for record in &mut records {
        *record = active_connection(record.id, Cohort::Echo, 1_000, 9_900);
        record.progress(32_000, 90_000);
    }
    let crash = facts(StepName::KillAll, 10_000);
    assert_eq!(evaluate(&records, std::slice::from_ref(&crash), &PARAMS).verdict, Verdict::Fail);
    let patient = StepFacts { silence_limit_ms: 60_000, ..crash };
    let report = evaluate(&records, &[patient], &PARAMS);
    assert_eq!(report.verdict, Verdict::Pass, "{}", report.reason);
}

#[test]
fn lost_young_connection_counts_in_one_step_only() {
    let mut records = fifty_connections(1_000);
    // The connection goes permanently silent in the first step.
    records.push(active_connection(60, Cohort::Young, 9_000, 10_500));
    let steps = [facts(StepName::KillDaemon, 10_000), facts(StepName::HangDaemon, 40_000)];
    let report = evaluate(&records, &steps, &PARAMS);
    let young = |i: usize| (report.steps[i].young.total, report.steps[i].young.survived);
    assert_eq!((young(0), young(1)), ((1, 0), (0, 0)));
}

#[test]
fn downloads_that_end_before_the_repair_are_noted() {
    let note = |ended_ms: u64| {
        let mut records = fifty_connections(1_000);
        let mut download = active_connection(60, Cohort::Bulk, 1_000, ended_ms);
        download.finished(ended_ms);
        records.push(download);
        let report = evaluate(&records, &[facts(StepName::KillDaemon, 10_000)], &PARAMS);
        assert_eq!(report.verdict, Verdict::Pass, "the note does not affect the verdict");
        report.steps[0].notes.join("")
    };
    assert!(note(19_999).contains("before the repair was complete"));
    assert_eq!(note(20_000), "");
}
