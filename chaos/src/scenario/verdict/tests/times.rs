//! Tests the bounds on stalls and route moves, and the effect of the machine's pauses.

use std::ops::Range;

use super::*;
use crate::workload::record::Stall;

/// Evaluates a crash at 10 s, which stalls all connections.
fn crash(stall_ms: u64, routes_ms: u64, pause: Range<u64>) -> (Verdict, String) {
    let mut records = fifty_connections(1_000);
    let stall = Stall { due_ms: 10_000, arrived_ms: 10_000 + stall_ms };
    for record in records.iter_mut() {
        record.stalls.push(stall);
    }
    let (routes_moved_ms, pauses) = (Some(routes_ms), std::iter::once(pause).collect());
    let facts = StepFacts { routes_moved_ms, pauses, ..facts(StepName::KillDaemon, 10_000) };
    let report = evaluate(&records, &[facts], &PARAMS);
    assert_eq!(report.steps[0].stall_ms.p99, stall_ms);
    (report.verdict, report.reason)
}

#[test]
fn time_beyond_its_bound_fails_the_run() {
    assert_eq!(crash(700, 200, 0..0).0, Verdict::Pass);
    assert_eq!(crash(701, 200, 0..0).0, Verdict::Fail);
    let reason =
        "in kill-daemon the routes moved after 201 ms, not counting pauses (the bound is 200 ms)";
    assert_eq!(crash(700, 201, 0..0), (Verdict::Fail, reason.into()));
}

#[test]
fn only_overlapping_pause_is_subtracted() {
    assert_eq!(crash(1_300, 500, 10_050..10_350).0, Verdict::Pass);
    assert_eq!(crash(1_301, 500, 10_050..10_350).0, Verdict::Fail);
    assert_eq!(crash(1_300, 501, 10_050..10_350).0, Verdict::Fail);
    assert_eq!(crash(1_000, 50, 12_000..15_000).0, Verdict::Fail);
}
