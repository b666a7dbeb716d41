//! Finds listeners whose connections fail after their SYN cookie was accepted. [`drops`](super::drops) can miss these
//! failures, because the clients may be reset. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use holdfast_admin::OutageKind;
use holdfast_director::counter_slots::{Failure, Totals};

use super::drops::{self, MIN_ROUNDS_WITH_DROPS, WINDOW_ROUNDS};
use super::report::{Finding, Report};

/// A snapshot of one listener's counters on this director.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    accepted: u64,
    opened: u64,
    failed: BTreeMap<&'static str, u64>,
}

impl Sample {
    pub(super) fn new(accepted: u64, totals: &Totals) -> Sample {
        // Ignore timeouts, because the first forged SYNs of a flood still open sessions, and those sessions time out.
        let timeouts = [Failure::Unanswered, Failure::Unfinished];
        let reasons = Failure::ALL.iter().filter(|reason| !timeouts.contains(reason));
        let failed = reasons.map(|reason| (reason.label(), totals.failed(*reason))).collect();
        Sample { accepted, opened: totals.opened(), failed }
    }

    fn failed_since(&self, earlier: &Sample, reason: Failure) -> u64 {
        let count = |sample: &Sample| sample.failed.get(reason.label()).copied().unwrap_or(0);
        count(self).saturating_sub(count(earlier))
    }

    fn mostly_failed_since(&self, earlier: &Sample) -> bool {
        // Subtract the refused sessions, because each retry after a backend's refusal opens another session for the
        // same connection.
        let opened = self.opened.saturating_sub(earlier.opened);
        let served = opened.saturating_sub(self.failed_since(earlier, Failure::Refused));
        2 * served < self.accepted.saturating_sub(earlier.accepted)
    }
}

/// The most recent samples of one listener's counters.
#[derive(Debug, Default)]
pub(super) struct CookieFailures(VecDeque<Sample>);

impl CookieFailures {
    /// Records a sample of the counters. If most connections have failed in several sampling intervals, returns the
    /// most frequent reason.
    pub(super) fn record(&mut self, sample: Sample) -> Option<Failure> {
        self.0.push_back(sample);
        if self.0.len() > WINDOW_ROUNDS + 1 {
            self.0.pop_front();
        }
        let (first, last) = (self.0.front()?, self.0.back()?);
        let rounds = self.0.iter().zip(self.0.iter().skip(1));
        let rounds = rounds.filter(|(earlier, later)| later.mostly_failed_since(earlier));
        if rounds.count() < MIN_ROUNDS_WITH_DROPS || !last.mostly_failed_since(first) {
            return None;
        }
        let count = |reason: &Failure| last.failed_since(first, *reason);
        Failure::ALL.iter().copied().filter(|reason| count(reason) > 0).max_by_key(count)
    }
}

/// Adds a listener's failure to the report. The failure is an outage if `drops::remedy` has a remedy for `reason`, and
/// a warning otherwise.
pub(super) fn add_to(report: &mut Report, listener: &str, reason: Failure) {
    let message = format!(
        "most connections through listener {listener} are refused after their SYN cookie (`{}`). {}",
        reason.label(),
        reason.help().trim_end_matches('.')
    );
    match drops::remedy(reason.label()) {
        Some(remedy) => report.findings.push(Finding::new(OutageKind::Drops, message, remedy)),
        None => report.warnings.push(format!("{message}; `holdfast explain CLIENT` shows details")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each round holds the numbers of accepted cookies, of opened sessions and of failures.
    fn is_reported(reason: Failure, rounds: &[[u64; 3]]) -> bool {
        let (mut failures, mut sample) = (CookieFailures::default(), Sample::default());
        let mut found = failures.record(sample.clone());
        for [accepted, opened, failed] in rounds {
            sample.accepted += accepted;
            sample.opened += opened;
            *sample.failed.entry(reason.label()).or_default() += failed;
            found = failures.record(sample.clone());
        }
        found == Some(reason)
    }

    #[test]
    fn lasting_failures_are_reported_until_they_end() {
        assert!(is_reported(Failure::Limit, &[[9, 1, 8]; 4]));
        assert!(is_reported(Failure::Refused, &[[9, 9, 9]; 4]));
        assert!(!is_reported(Failure::Limit, &[&[[9, 1, 8]; 4][..], &[[0; 3]; 7]].concat()));
    }

    #[test]
    fn brief_rare_or_retried_failures_are_not_reported() {
        assert!(!is_reported(Failure::NoRoute, &[[9, 0, 9]; 3]));
        assert!(!is_reported(Failure::Limit, &[[9, 5, 4]; 20]));
        assert!(!is_reported(Failure::Limit, &[[0, 0, 9]; 20]));
        assert!(!is_reported(Failure::Refused, &[[9, 18, 9]; 20]));
    }

    #[test]
    fn fault_is_an_outage_and_limit_is_a_warning() {
        let mut report = Report::default();
        add_to(&mut report, "web", Failure::NoFreePort);
        add_to(&mut report, "web", Failure::Limit);
        assert!(report.findings.len() == 1 && report.findings[0].remedy.contains("add LIPs"));
        assert!(report.warnings.len() == 1 && report.warnings[0].contains("`limit`"));
    }
}
