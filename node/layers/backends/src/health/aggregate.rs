//! Decides each backend's health by a majority vote of the directors' reports. The leader of the control group
//! publishes the results as successive versions. This module does no I/O.
//!
//! A backend *flaps* each time it changes from healthy to unhealthy. A backend that flaps repeatedly is *held*
//! unhealthy for a while, even if the reports say that it has recovered.
//!
//! While the control group has no leader, each director follows its own checks after 2.5 s, or at once if no election
//! is possible. A director that seems to have lost its network keeps the last result instead. With BGP, a director
//! assumes this loss if backends have checks, but none passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{BackendId, DirectorId};
use serde::{Deserialize, Serialize};

/// The minimum time between two versions, in milliseconds.
const VERSION_INTERVAL_MS: u64 = 100;

/// A report no longer counts if it has not been repeated for this many milliseconds.
const REPORT_LIFETIME_MS: u64 = 6_000;

/// The base time for which a flapping backend is held unhealthy, in milliseconds. The time doubles with each flap.
const FIRST_HOLD_MS: u64 = 500;

/// The maximum time for which a flapping backend is held unhealthy, in milliseconds.
const MAX_HOLD_MS: u64 = 30_000;

/// A backend's flap count is reset if its last flap was more than this many milliseconds ago.
const FLAP_MEMORY_MS: u64 = 60_000;

/// The cluster-wide health of all backends. Versions are ordered by the leader's Raft term, then by a counter that
/// restarts in each term.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HealthVersion {
    /// The version number. The upper 32 bits hold the leader's term, and the lower 32 bits hold the counter.
    pub version: u64,
    /// Whether each backend with a known state may receive sessions. A standby may not, although it is healthy.
    pub healthy: BTreeMap<BackendId, bool>,
    /// The failback delays and slow starts that are in progress. Earlier releases do not send this field.
    #[serde(default)]
    pub transitions: Transitions,
    /// The findings that the directors have reported.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub findings: BTreeMap<BackendId, Finding>,
    /// The writers that pass their checks, but are false in `healthy` because their group has another writer.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub withheld: BTreeSet<BackendId>,
}

impl HealthVersion {
    /// The health that operators see, in which a standby is healthy.
    pub fn is_healthy(&self, id: BackendId) -> Option<bool> {
        Some(*self.healthy.get(&id)? || self.has(id, Finding::Standby))
    }

    /// Whether a backend has this finding.
    pub fn has(&self, id: BackendId, finding: Finding) -> bool {
        self.findings.get(&id) == Some(&finding)
    }

    /// Whether a backend passes its check, even if it is withheld.
    pub fn passes(&self, id: BackendId) -> Option<bool> {
        Some(*self.healthy.get(&id)? || self.withheld.contains(&id))
    }

    /// Puts the results of the withheld writers' checks back into `healthy`.
    pub(super) fn release(&mut self) {
        self.healthy.extend(std::mem::take(&mut self.withheld).into_iter().map(|id| (id, true)));
    }
}

/// A result of a database check that is more than a pass or a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Finding {
    /// The server works, but accepts no writes. It does not pass.
    Standby,
    /// The server passes, and has been a standby since its last restart.
    Promoted,
    /// The server passes, and was a standby before its last restart.
    Restarted,
    /// The server answers, but the check cannot log in. There is no new result.
    LoginRefused,
}

/// One director's results for the backends that it has checked.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HealthReport {
    /// Whether each checked backend passes its check.
    pub healthy: BTreeMap<BackendId, bool>,
    /// The findings of database checks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub findings: BTreeMap<BackendId, Finding>,
}

/// The numbers of directors that report each result for a backend.
#[derive(Default)]
struct Votes {
    up: usize,
    /// The votes in `up` with [`Finding::Promoted`].
    promoted: usize,
    /// The votes in `up` with [`Finding::Restarted`].
    restarted: usize,
    down: usize,
    standby: usize,
    refused: usize,
}

impl Votes {
    /// Whether the backend passes. Without a fresh report, the previous state stays. A tie also keeps the previous state.
    /// If there is no previous state, a tie counts as a pass, because at least one director can reach the backend.
    fn passes(&self, old: Option<bool>) -> Option<bool> {
        // One witness of a promotion suffices, because the reports of a standby then predate it.
        let standby = if self.promoted > 0 { 0 } else { self.standby };
        match self.up.cmp(&(self.down + standby)) {
            _ if self.is_undecided() => old,
            std::cmp::Ordering::Greater => Some(true),
            std::cmp::Ordering::Less => Some(false),
            std::cmp::Ordering::Equal => Some(old.unwrap_or(true)),
        }
    }

    /// Whether no director knows the backend's state. A refused login shows that the server can be reached.
    fn is_undecided(&self) -> bool {
        self.up + self.standby == 0 && self.down <= self.refused
    }

    fn finding(&self, passes: Option<bool>, old: Option<Finding>) -> Option<Finding> {
        let was_standby = old == Some(Finding::Standby);
        if passes == Some(true) && self.promoted > 0 {
            Some(Finding::Promoted)
        } else if passes == Some(true) && self.restarted > 0 {
            Some(Finding::Restarted)
        } else if passes == Some(false)
            && (self.standby > 0 || was_standby && (self.promoted > 0 || self.is_undecided()))
        {
            Some(Finding::Standby)
        } else {
            (self.refused > 0 && self.is_undecided()).then_some(Finding::LoginRefused)
        }
    }
}

struct ReceivedReport {
    report: Arc<HealthReport>,
    at_ms: u64,
}

#[derive(Default)]
struct Damping {
    flaps: u32,
    down_at_ms: u64,
}

/// Collects reports and produces versions. Every director collects reports, so that a new leader already has them.
#[derive(Default)]
pub struct Aggregator {
    reports: BTreeMap<DirectorId, ReceivedReport>,
    damping: BTreeMap<BackendId, Damping>,
    last_version_ms: u64,
    /// Set if a new version may be needed, because a report has changed or a backend is being held unhealthy.
    due: bool,
}

impl Aggregator {
    /// Records a director's report. Returns whether it differs from that director's previous report.
    pub fn report(&mut self, from: DirectorId, report: Arc<HealthReport>, now_ms: u64) -> bool {
        let changed = self.reports.get(&from).is_none_or(|r| r.report != report);
        self.due |= changed;
        self.reports.insert(from, ReceivedReport { report, at_ms: now_ms });
        changed
    }

    /// Records that the set of members or of backends may have changed.
    pub fn invalidate(&mut self) {
        self.due = true;
    }

    /// Whether there are changes that [`Aggregator::next`] has not processed.
    pub fn due(&self, now_ms: u64) -> bool {
        self.due || self.reports.values().any(|r| now_ms >= r.at_ms + REPORT_LIFETIME_MS)
    }

    /// Returns the next version, if anything has changed and the minimum interval has passed.
    ///
    /// `live` lists the directors whose reports count, and `backends` lists the existing backends. `current` is the
    /// latest version that this director has.
    pub fn next(
        &mut self,
        term: u64,
        current: &HealthVersion,
        backends: &BTreeSet<BackendId>,
        live: &BTreeSet<DirectorId>,
        now_ms: u64,
    ) -> Option<HealthVersion> {
        if now_ms < self.last_version_ms + VERSION_INTERVAL_MS {
            return None;
        }
        self.due = false;
        self.reports.retain(|_, r| now_ms < r.at_ms + REPORT_LIFETIME_MS);
        self.damping.retain(|id, _| backends.contains(id));
        let mut healthy = BTreeMap::new();
        let mut findings = BTreeMap::new();
        for id in backends {
            let votes = self.votes(*id, live);
            let passes = self.evaluate(*id, current.passes(*id), &votes, now_ms);
            let finding = votes.finding(passes, current.findings.get(id).copied());
            healthy.extend(passes.map(|passes| (*id, passes)));
            findings.extend(finding.map(|finding| (*id, finding)));
        }
        let first_of_term = current.version >> 32 < term;
        let is_same = healthy.len() == current.healthy.len()
            && healthy.iter().all(|(id, passes)| current.passes(*id) == Some(*passes));
        if is_same && findings == current.findings && !first_of_term {
            return None;
        }
        self.last_version_ms = now_ms;
        let count = if first_of_term { 1 } else { (current.version & 0xffff_ffff) + 1 };
        Some(HealthVersion {
            version: term << 32 | count,
            healthy,
            transitions: current.transitions.clone(),
            findings,
            withheld: BTreeSet::new(),
        })
    }

    fn votes(&self, id: BackendId, live: &BTreeSet<DirectorId>) -> Votes {
        let mut votes = Votes::default();
        for (_, ReceivedReport { report, .. }) in
            self.reports.iter().filter(|(from, _)| live.contains(from))
        {
            let finding = report.findings.get(&id);
            match (report.healthy.get(&id), finding) {
                (Some(true), _) => votes.up += 1,
                (Some(false), Some(Finding::Standby)) => votes.standby += 1,
                (Some(false), _) => votes.down += 1,
                (None, Some(Finding::LoginRefused)) => votes.refused += 1,
                (None, _) => {}
            }
            votes.promoted += usize::from(finding == Some(&Finding::Promoted));
            votes.restarted += usize::from(finding == Some(&Finding::Restarted));
        }
        votes
    }

    fn evaluate(
        &mut self,
        id: BackendId,
        old: Option<bool>,
        votes: &Votes,
        now_ms: u64,
    ) -> Option<bool> {
        let passes = votes.passes(old)?;
        let damping = self.damping.entry(id).or_default();
        // A server that works as a standby is not flapping, and a hold would delay its promotion.
        if votes.standby > 0 {
            damping.flaps = 0;
        }
        match (old, passes) {
            (Some(true), false) => {
                if now_ms > damping.down_at_ms + FLAP_MEMORY_MS {
                    damping.flaps = 0;
                }
                damping.flaps += 1;
                damping.down_at_ms = now_ms;
                Some(false)
            }
            (Some(false), true) if damping.flaps > 1 => {
                let hold = FIRST_HOLD_MS << (damping.flaps - 1).min(10);
                let hold_expired = now_ms >= damping.down_at_ms + hold.min(MAX_HOLD_MS);
                self.due |= !hold_expired;
                Some(hold_expired)
            }
            _ => Some(passes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: BackendId = BackendId(1);

    struct Cluster {
        aggregator: Aggregator,
        version: HealthVersion,
        live: BTreeSet<DirectorId>,
        now_ms: u64,
    }

    impl Cluster {
        fn with_directors(directors: u32) -> Cluster {
            let live = (1..=directors).map(DirectorId).collect();
            Cluster {
                aggregator: Aggregator::default(),
                version: HealthVersion::default(),
                live,
                now_ms: 1_000,
            }
        }

        fn report(&mut self, director: u32, healthy: bool) -> &mut Self {
            let report = HealthReport { healthy: [(B, healthy)].into(), ..Default::default() };
            self.aggregator.report(DirectorId(director), Arc::new(report), self.now_ms);
            self
        }

        fn next(&mut self, term: u64) -> bool {
            self.now_ms += VERSION_INTERVAL_MS;
            let backends = [B].into();
            let next =
                self.aggregator.next(term, &self.version, &backends, &self.live, self.now_ms);
            let changed = next.is_some();
            if let Some(next) = next {
                assert!(next.version > self.version.version);
                self.version = next;
            }
            changed
        }

        fn due(&self) -> bool {
            self.aggregator.due(self.now_ms)
        }

        fn health(&self) -> Option<bool> {
            self.version.healthy.get(&B).copied()
        }
    }

    #[test]
    fn findings_follow_the_reports() {
        // Each letter is one director's report: writer, promoted writer, standby, refused login or failure.
        let mut cluster = Cluster::with_directors(3);
        for (reports, passes, finding) in [
            ("rrr", None, Some(Finding::LoginRefused)),
            ("sff", Some(false), Some(Finding::Standby)),
            ("rrr", Some(false), Some(Finding::Standby)),
            ("wss", Some(false), Some(Finding::Standby)),
            ("pff", Some(false), Some(Finding::Standby)),
            ("pss", Some(true), Some(Finding::Promoted)),
            ("rrf", Some(true), Some(Finding::LoginRefused)),
            ("rff", Some(false), None),
        ] {
            for (director, letter) in (1..).zip(reports.chars()) {
                let mut report = HealthReport::default();
                report.healthy.extend((letter != 'r').then_some((B, "wp".contains(letter))));
                report.findings.extend(match letter {
                    'p' => Some((B, Finding::Promoted)),
                    's' => Some((B, Finding::Standby)),
                    'r' => Some((B, Finding::LoginRefused)),
                    _ => None,
                });
                cluster.aggregator.report(DirectorId(director), Arc::new(report), cluster.now_ms);
            }
            cluster.next(1);
            assert_eq!(
                (cluster.health(), cluster.version.findings.get(&B).copied()),
                (passes, finding),
                "{reports}"
            );
        }
    }

    #[test]
    fn repeated_switchovers_are_not_damped() {
        let mut cluster = Cluster::with_directors(1);
        for finding in [Finding::Promoted, Finding::Standby].repeat(5) {
            let passes = finding == Finding::Promoted;
            let report =
                HealthReport { healthy: [(B, passes)].into(), findings: [(B, finding)].into() };
            cluster.aggregator.report(DirectorId(1), Arc::new(report), cluster.now_ms);
            cluster.next(1);
            assert_eq!(cluster.health(), Some(passes));
        }
    }

    #[test]
    fn expired_report_makes_aggregation_due() {
        let mut cluster = Cluster::with_directors(2);
        cluster.report(1, true).report(2, false).next(5);
        cluster.now_ms += REPORT_LIFETIME_MS / 2;
        assert!(!cluster.report(2, false).due());
        cluster.now_ms += REPORT_LIFETIME_MS / 2;
        assert!(cluster.due());
        cluster.next(5);
        assert_eq!((cluster.health(), cluster.due()), (Some(false), false));
    }

    #[test]
    fn majority_of_reports_decides_backend_health() {
        let mut cluster = Cluster::with_directors(3);
        cluster.report(1, true).next(5);
        assert_eq!(
            cluster.health(),
            Some(true),
            "a single report decides the health if there are no others"
        );
        cluster.report(2, false).next(5);
        assert_eq!(cluster.health(), Some(true), "a tie changes nothing");
        cluster.report(3, false).next(5);
        assert_eq!(cluster.health(), Some(false));
        cluster.live.remove(&DirectorId(3));
        cluster.report(1, true).report(2, true).next(5);
        assert_eq!(cluster.health(), Some(true));
    }

    #[test]
    fn only_health_changes_and_new_raft_terms_create_versions() {
        let mut cluster = Cluster::with_directors(1);
        assert!(cluster.report(1, true).next(5));
        assert!(!cluster.report(1, true).next(5));
        assert!(cluster.report(1, true).next(6), "a new leader publishes one version");
        assert_eq!(cluster.version.version, 6 << 32 | 1);
    }

    #[test]
    fn stale_reports_do_not_change_health() {
        let mut cluster = Cluster::with_directors(2);
        cluster.report(1, true).report(2, true).next(1);
        cluster.now_ms += 10 * REPORT_LIFETIME_MS;
        assert!(!cluster.next(1));
        assert_eq!(cluster.health(), Some(true));
    }

    #[test]
    fn flapping_backend_is_held_down_with_backoff() {
        let mut cluster = Cluster::with_directors(1);
        let mut versions = 0;
        for tick in 0..1200 {
            versions += usize::from(cluster.report(1, tick % 2 == 0).next(1));
        }
        assert!(versions < 30, "{versions} versions in two minutes of flapping");
        cluster.now_ms += MAX_HOLD_MS;
        cluster.report(1, true).next(1);
        assert_eq!(cluster.health(), Some(true), "a stable backend becomes healthy again");
    }

    #[test]
    fn aggregation_is_due_after_changed_report_and_during_hold_down() {
        let mut cluster = Cluster::with_directors(1);
        assert!(!cluster.due());
        cluster.report(1, true);
        assert!(cluster.due());
        cluster.next(1);
        assert!(!cluster.report(1, true).due(), "an unchanged report needs no aggregation");
        for healthy in [false, true, false, true] {
            cluster.report(1, healthy).next(1);
        }
        assert_eq!(cluster.health(), Some(false), "the flapping backend is held unhealthy");
        assert!(cluster.due());
        while cluster.health() == Some(false) {
            assert!(cluster.due(), "aggregation must stay due until the hold ends");
            cluster.next(1);
        }
        assert!(!cluster.due());
    }
}
