//! Decides when a full-NAT backend is checked from a LIP, and when a failure counts. This module does no I/O.
//!
//! Such a failure may be due to the director's own path, or to a check that the servers permit only for the directors. It
//! therefore counts only if another backend of the group has passed in the meantime.
//!
//! A backend that the director reaches through its own kernel fails without that condition. Only a check of the
//! clients' address and port is repeated, so an admin port or a check's account need not accept the LIPs.
//!
//! The check runs every 10 s, and at `interval` while a result is about to change. It pauses while the director is
//! drained, isolated or not announced. A UDP request is repeated only if it has at most 1,200 bytes, and a reply of
//! 1,200 bytes or more need not meet the conditions.

use crate::health::failure::Failure;

/// The interval between checks, in milliseconds, while they decide nothing new.
const INTERVAL_MS: u64 = 10_000;

/// For a backend that is not healthy yet, a pass of another backend suffices if it is at most this old.
const RECENT_MS: u64 = 15_000;

/// The time for which a failure stays in effect while the check cannot be repeated.
const UNVERIFIED_MS: u64 = 30_000;

const UNCONFIRMED: &str = "no backend of this group answers checks from this director's LIP, so clients may fail: \
                           let the servers and their firewalls accept and reach `lip-pool`";

/// The results of those backends of a group that have comparable checks.
#[derive(Clone, Copy, Default)]
pub struct GroupEvidence {
    /// The start of the latest check that has passed.
    passed_ms: Option<u64>,
    /// The latest time at which a backend began to fail.
    suspected_ms: Option<u64>,
}

/// The circumstances in which a check begins.
#[derive(Clone, Copy)]
pub struct Start {
    /// The group's results so far.
    pub group: GroupEvidence,
    /// Whether the backend is healthy.
    pub is_healthy: bool,
    /// The time.
    pub at_ms: u64,
}

/// The results of one backend.
#[derive(Default)]
pub struct BackendEvidence {
    /// The end of the latest check that had a result.
    checked_ms: Option<u64>,
    /// The end of the first check in the current series of failures.
    failing_since_ms: Option<u64>,
    /// Whether the latest check has failed, and that failure has counted.
    is_confirmed: bool,
}

impl BackendEvidence {
    /// Whether the backend needs a check now.
    pub fn is_due(&self, start: Start) -> bool {
        let Start { group, is_healthy, at_ms } = start;
        let is_needed = match self.failing_since_ms {
            Some(_) => self.would_count(start),
            None => !is_healthy || group.suspected_ms >= group.passed_ms,
        };
        is_needed || self.checked_ms.is_none_or(|checked_ms| at_ms >= checked_ms + INTERVAL_MS)
    }

    fn would_count(&self, Start { group, is_healthy, at_ms }: Start) -> bool {
        group.passed_ms.is_some_and(|passed_ms| {
            self.failing_since_ms.is_some_and(|since_ms| passed_ms > since_ms)
                || !is_healthy && at_ms < passed_ms + RECENT_MS
        })
    }

    /// Records the result of a check, if it had one, and returns the result that counts.
    pub fn record(
        &mut self,
        group: &mut GroupEvidence,
        start: Start,
        result: Option<Result<(), Failure>>,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let Some(result) = result else {
            let is_recent = self.checked_ms.is_some_and(|at_ms| now_ms < at_ms + UNVERIFIED_MS);
            return if self.is_confirmed && is_recent {
                Err(Failure::Unverifiable)
            } else {
                Ok(())
            };
        };
        self.checked_ms = Some(now_ms);
        self.is_confirmed = result.is_err() && self.would_count(start);
        if result.is_ok() {
            self.failing_since_ms = None;
            group.passed_ms = group.passed_ms.max(Some(start.at_ms));
        } else if self.failing_since_ms.is_none() {
            self.failing_since_ms = Some(now_ms);
            group.suspected_ms = Some(now_ms);
        }
        if self.is_confirmed { result } else { Ok(()) }
    }

    /// The warning for a backend that has failed repeatedly, although those failures do not count.
    pub fn warning(&self) -> Option<&'static str> {
        let is_repeated =
            self.failing_since_ms.is_some() && self.failing_since_ms < self.checked_ms;
        (is_repeated && !self.is_confirmed).then_some(UNCONFIRMED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Pair {
        group: GroupEvidence,
        backends: [BackendEvidence; 2],
        is_new: bool,
        now_ms: u64,
        checks: usize,
    }

    impl Pair {
        /// Lets each backend be checked once if it is due, and returns whether each passes. `answers` is `None` if the
        /// check cannot be sent.
        fn round(&mut self, answers: [Option<bool>; 2]) -> [bool; 2] {
            [0, 1].map(|index| {
                self.now_ms += 1_000;
                let start =
                    Start { group: self.group, is_healthy: !self.is_new, at_ms: self.now_ms };
                let backend = &mut self.backends[index];
                if !backend.is_due(start) {
                    return true;
                }
                self.checks += 1;
                let result = answers[index].map(|ok| ok.then_some(()).ok_or(Failure::backend("")));
                backend.record(&mut self.group, start, result, self.now_ms + 1).is_ok()
            })
        }

        fn rounds(&mut self, count: usize, answers: [Option<bool>; 2]) -> Vec<[bool; 2]> {
            (0..count).map(|_| self.round(answers)).collect()
        }
    }

    const YES: Option<bool> = Some(true);
    const NO: Option<bool> = Some(false);

    #[test]
    fn failure_counts_once_another_backend_passes() {
        let mut pair = Pair::default();
        assert_eq!(pair.rounds(3, [NO, YES]), [[true, true], [false, true], [false, true]]);
        assert_eq!(pair.backends[0].warning(), None);
        assert_eq!(pair.round([NO, NO]), [false, true]);
        assert_eq!(pair.round([YES, YES]), [true, true]);
    }

    #[test]
    fn broken_path_fails_no_backend() {
        let mut pair = Pair::default();
        pair.rounds(2, [YES, YES]);
        assert_eq!(pair.rounds(20, [NO, NO]), [[true, true]; 20]);
        assert_eq!(pair.backends[0].warning(), Some(UNCONFIRMED));
        assert_eq!(pair.rounds(10, [YES, YES]), [[true, true]; 10]);
        assert_eq!(pair.backends[0].warning(), None);
    }

    #[test]
    fn unchanging_results_are_checked_rarely() {
        for answer in [YES, NO] {
            let mut pair = Pair::default();
            pair.rounds(60, [answer; 2]);
            assert_eq!(pair.checks, 20);
        }
    }

    #[test]
    fn new_backend_fails_at_once() {
        let mut pair = Pair { is_new: true, ..Default::default() };
        assert_eq!(pair.round([YES, NO]), [true, false]);
    }

    #[test]
    fn failure_outlasts_a_short_pause_of_checks() {
        let mut pair = Pair::default();
        pair.rounds(2, [NO, YES]);
        let paused = pair.rounds(20, [None; 2]);
        assert_eq!((paused[10], paused[19]), ([false, true], [true, true]));
    }
}
