//! Compares the directors' status with what the clients have experienced.
//!
//! A step fails if the two contradict each other for five seconds.

use std::ops::Range;

use super::report::{DirectorHistory, DirectorStatus};
use crate::workload::record::Record;

/// The number of consecutive seconds for which a director's status may contradict what the clients observe.
const TOLERATED_S: usize = 5;

/// A connection that takes longer than this to open has lost two SYNs, and counts as failed.
const CONNECT_MS: u64 = 2_000;

/// The outage kinds that report failing client traffic. The other kinds report a failed component, such as a BGP
/// session.
const OF_CLIENTS: [&str; 4] =
    ["vip_undelivered", "lip_undelivered", "listener_unanswered", "drops"];

/// Describes the first case in `period` in which a director's status contradicts the clients' experience for too long.
/// The times in `histories` are relative to `began_ms`.
pub fn contradiction(
    records: &[Record],
    histories: &[DirectorHistory],
    began_ms: u64,
    period: Range<u64>,
) -> Option<String> {
    let has_failed = |r: &&Record| {
        r.ended.as_ref().is_some_and(|end| end.error.is_some())
            || r.connected_ms.unwrap_or(period.end) > r.opened_ms + CONNECT_MS
    };
    let failed: Vec<u64> =
        records.iter().filter(has_failed).map(|record| record.opened_ms).collect();
    let seconds: Vec<u64> = period.clone().step_by(1_000).collect();
    let describe = |status: &DirectorStatus, at_ms: u64| match failed
        .iter()
        .any(|ms| (at_ms..at_ms + 1_000).contains(ms))
    {
        true => (!status.has_problem).then(|| "no problem while new connections failed".to_owned()),
        // Accept a reported outage if connections failed at any time in the period. Directors detect outages over a
        // time window, so they still report an outage after the failures have ended.
        false if failed.iter().any(|ms| period.contains(ms)) => None,
        false => status
            .outages
            .iter()
            .find(|kind| OF_CLIENTS.contains(&kind.as_str()))
            .map(|kind| format!("the outage {kind} while all clients were served")),
    };
    histories.iter().find_map(|history| {
        let at = |at_ms: &u64| {
            describe(
                history.changes.iter().rfind(|c| began_ms + c.at_ms <= *at_ms)?.status.as_ref()?,
                *at_ms,
            )
        };
        let found: Vec<_> = seconds.iter().map(at).collect();
        let lasting =
            found.windows(TOLERATED_S + 1).find(|window| window.iter().all(Option::is_some))?;
        Some(format!(
            "for {TOLERATED_S} s, the status of {} reported {}",
            history.name,
            lasting[0].as_ref()?
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::StatusChange;
    use crate::workload::record::{Cohort, Transport};

    #[test]
    fn status_must_agree_with_the_clients() {
        for (failing_s, is_outage, agrees) in [
            (0, false, true),
            (4, false, true),
            (6, false, false),
            (6, true, true),
            (0, true, false),
        ] {
            let unanswered = |s| {
                Record::new(
                    s,
                    Cohort::Young,
                    Transport::Tcp,
                    ([192, 0, 2, 1], 80).into(),
                    s * 1_000,
                )
            };
            let outages = Vec::from_iter(is_outage.then(|| "drops".to_owned()));
            let status =
                Some(DirectorStatus { has_problem: is_outage, outages, ..Default::default() });
            let history = DirectorHistory {
                changes: vec![StatusChange { at_ms: 0, status }],
                ..Default::default()
            };
            let found = contradiction(
                &Vec::from_iter((0..failing_s).map(unanswered)),
                &[history],
                0,
                0..20_000,
            );
            assert_eq!(found.is_none(), agrees, "{failing_s} s, {is_outage}: {found:?}");
        }
    }
}
