//! Defines the machine-readable report of a run.

mod environment;
mod lost;
mod modes;
mod queries;
mod stalls;
mod timeline;
mod web;

pub use environment::Environment;
pub use lost::{LossCause, LostConnection};
pub use modes::{ModeCounts, ModeReport};
pub use queries::QueryReport;
use serde::{Deserialize, Serialize};
pub use stalls::{Distribution, Phase, StallPhases, StepStalls};
pub use timeline::{
    AliveSeries, CpuUsage, DirectorHistory, DirectorStatus, Fault, StallSeries, StatusChange,
    Timeline,
};
pub use web::WebReport;

use super::bounds::Bounded;
use super::burst::BEFORE_MS;
use super::steps::StepName;

/// The outcome of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every step took effect, and only permitted losses occurred. No connection moved to another backend or received
    /// corrupt data.
    Pass,
    /// A connection was lost, moved to another backend or corrupted, or a time exceeded its bound.
    Fail,
    /// The run is inconclusive.
    #[default]
    Unknown,
}

impl Verdict {
    /// The exit code of the scenario.
    pub fn exit_code(self) -> u8 {
        match self {
            Verdict::Pass => 0,
            Verdict::Fail => 1,
            Verdict::Unknown => 2,
        }
    }

    /// Combines two verdicts. `Fail` overrides `Unknown`, which overrides `Pass`.
    pub fn worse(self, other: Verdict) -> Verdict {
        match (self, other) {
            (Verdict::Fail, _) | (_, Verdict::Fail) => Verdict::Fail,
            (Verdict::Unknown, _) | (_, Verdict::Unknown) => Verdict::Unknown,
            _ => Verdict::Pass,
        }
    }
}

/// The report.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The verdict.
    pub verdict: Verdict,
    /// The reason for the verdict.
    pub reason: String,
    /// The seed.
    pub seed: u64,
    /// The time from creating the first namespace to the last evaluation, in milliseconds.
    pub took_ms: u64,
    /// The name of the run's lab in the fault matrix. It is empty in a report of the `demo` command.
    #[serde(default)]
    pub lab: String,
    /// The host and the settings of the run.
    #[serde(default)]
    pub environment: Environment,
    /// The steps, in order.
    pub steps: Vec<StepReport>,
    /// The timeline of the run.
    #[serde(default)]
    pub timeline: Timeline,
    /// The stalls of connections, both in the phase without faults and around each step.
    #[serde(default)]
    pub stalls: StallPhases,
    /// The packets of each listener's established sessions that the fast lane and the workers forwarded.
    #[serde(default)]
    pub fast_lane: super::fast_lane::Shares,
}

impl Report {
    /// Whether pauses of the machine can explain why the run did not pass. A pause must overlap each step or period
    /// that `reason` names.
    pub fn failed_in_pauses(&self) -> bool {
        let Timeline { faults, pauses, .. } = &self.timeline;
        let begin = |index: usize| faults.get(index).map_or(u64::MAX, |fault| fault.begin_ms);
        let is_named =
            |index: &usize| self.reason.split([' ', ':']).any(|word| word == faults[*index].kind);
        let steps = (0..faults.len()).filter(is_named);
        let mut parts =
            Vec::from_iter(steps.map(|i| begin(i).saturating_sub(BEFORE_MS)..begin(i + 1)));
        if self.reason.contains("before the first step") {
            parts.push(self.timeline.from_ms..begin(0));
        }
        // The timeline omits an aborted step. If `reason` names none of the recorded steps, look for pauses after the
        // last of them.
        if parts.is_empty() {
            parts.push(faults.last().map_or(0, |last| last.end_ms)..u64::MAX);
        }
        self.verdict != Verdict::Pass && parts.into_iter().all(|part| pauses.disrupt(part))
    }

    /// Creates the report of a run that was aborted before any step was evaluated. The report has no steps.
    pub fn aborted(error: &anyhow::Error, seed: u64, took_ms: u64) -> Report {
        Report {
            verdict: Verdict::Unknown,
            reason: format!("the run was aborted: {error:#}"),
            seed,
            took_ms,
            ..Report::default()
        }
    }
}

/// The report of a fault matrix. It contains one report for each lab and seed, and the totals over these reports.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct MatrixReport {
    /// The verdict.
    pub verdict: Verdict,
    /// The reason for the verdict.
    pub reason: String,
    /// The command that repeats the matrix in a checkout of the runs' commit. Each run also has its own command.
    pub command: String,
    /// The total duration, in milliseconds.
    pub took_ms: u64,
    /// The results of each fault, summed over all seeds.
    pub faults: Vec<FaultReport>,
    /// One report for each combination of lab and seed.
    pub runs: Vec<Report>,
}

/// The results of a fault, summed over all seeds.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FaultReport {
    /// The fault.
    pub name: StepName,
    /// A description of the fault.
    #[serde(rename = "what")]
    pub description: String,
    /// The number of times that the fault was injected.
    pub runs: u64,
    /// The number of times that the fault took effect, as measured at the router.
    pub happened: u64,
    /// The counts by connection age, summed over all seeds.
    pub ages: Vec<AgeReport>,
    /// The number of eligible connections, summed over all cohorts.
    pub eligible: u64,
    /// The number of eligible connections that were lost.
    pub lost: u64,
    /// The counts by forwarding mode. Empty if all connections used full NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modes: Vec<ModeReport>,
}

/// The results of a step.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StepReport {
    /// The step.
    pub name: StepName,
    /// The directors that the step targeted.
    pub director: String,
    /// Whether the step took effect, as measured at the router.
    pub happened: bool,
    /// Reasons why the step did not take effect, and other notes.
    pub notes: Vec<String>,
    /// The time from the start of the step until it took effect.
    pub took_s: Seconds,
    /// The time from when the step took effect until the cluster was repaired and stable again.
    pub repair_s: Seconds,
    /// The time from the fault until the router had dropped the director's routes, in milliseconds. For planned steps
    /// and `clock-jump`, the field holds the time from the first to the last route change.
    pub routes_moved_ms: Option<u64>,
    /// The number of route changes during the step.
    #[serde(default)]
    pub routes_changed: u64,
    /// The time at which the router's BFD declared the director down, in milliseconds after the fault. It is set only
    /// in a step that loses a whole machine.
    pub bfd_ms: Option<u64>,
    /// The number of eligible connections that the router sent to another director, even temporarily. For crash steps,
    /// it is the number of eligible connections on the failed director.
    pub eligible_taken_over: u64,
    /// The number of guard releases that the injected fault does not explain.
    pub guard_releases: u64,
    /// The number of guard releases that the fault caused.
    pub guard_releases_injected: u64,
    /// The counts of young connections, which live for only a few seconds.
    pub young: YoungCounts,
    /// The counts of eligible connections, by cohort.
    pub cohorts: Vec<CohortReport>,
    /// Eligible connections by forwarding mode. Empty if all used full NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modes: Vec<ModeReport>,
    /// The counts of DNS-like UDP queries. `None` if the run sent no queries, as in the demo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queries: Option<QueryReport>,
    /// The counts of the traffic through proxies, by kind. Empty if the lab had no proxies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub web: Vec<WebReport>,
    /// The stalls of all eligible connections together.
    pub stall_ms: Stalls,
    /// The 99th percentile of the stalls, together with its bound. `None` if the step has no bound.
    pub stall_bound: Option<Bounded>,
    /// The time that the routes took to move, together with its bound. `None` if the step has no bound.
    pub routes_bound: Option<Bounded>,
    /// The time for which the machine paused during the step, in milliseconds.
    #[serde(default)]
    pub paused_ms: u64,
    /// The longest time that a successful connect took during the step, in milliseconds.
    #[serde(default)]
    pub slowest_opening_ms: Option<u64>,
    /// Human-readable descriptions of a few of the losses.
    pub losses: Vec<String>,
    /// The counts of all connections, by their age at the time of the fault.
    #[serde(default)]
    pub ages: Vec<AgeReport>,
    /// Details of every lost connection and failed connect. Losses that are not permitted come first.
    #[serde(default)]
    pub lost: Vec<LostConnection>,
}

#[cfg(test)]
impl StepReport {
    /// A crash without losses or other details. Tests override the fields that they need.
    pub fn test_crash() -> StepReport {
        StepReport {
            name: StepName::KillDaemon,
            director: "d1".into(),
            happened: true,
            notes: Vec::new(),
            took_s: Seconds::default(),
            repair_s: Seconds::default(),
            routes_moved_ms: None,
            routes_changed: 0,
            bfd_ms: None,
            eligible_taken_over: 40,
            guard_releases: 0,
            guard_releases_injected: 0,
            young: YoungCounts::default(),
            cohorts: Vec::new(),
            modes: Vec::new(),
            queries: None,
            web: Vec::new(),
            stall_ms: Stalls::default(),
            stall_bound: None,
            routes_bound: None,
            paused_ms: 0,
            slowest_opening_ms: None,
            losses: Vec::new(),
            ages: Vec::new(),
            lost: Vec::new(),
        }
    }
}

#[cfg(test)]
impl CohortReport {
    /// A cohort without backend changes or corruption.
    pub fn echo(eligible: u64, survived: u64, stall_ms: Stalls) -> CohortReport {
        let (moved_backend, corrupt) = (0, 0);
        CohortReport { name: "echo".into(), eligible, survived, moved_backend, corrupt, stall_ms }
    }
}

/// The age group of a connection at the time of the fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Age {
    /// Older than `replicate-after` plus one second.
    Long,
    /// Established for at least 50 ms, but not old enough for `Long`.
    Young,
    /// Connecting, or established for less than 50 ms.
    Newborn,
    /// Opened during the fault or its repair. A connection opened between the repair and the next step also belongs to
    /// this group if it was lost, received corrupt data or moved to another backend.
    Later,
}

impl Age {
    /// All age groups, the oldest first.
    pub const ALL: [Age; 4] = [Age::Long, Age::Young, Age::Newborn, Age::Later];

    /// The age group's name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Age::Long => "long",
            Age::Young => "young",
            Age::Newborn => "newborn",
            Age::Later => "later",
        }
    }

    /// Describes the age group's connections in plain words.
    pub fn description(self) -> &'static str {
        match self {
            Age::Long => "opened long before the fault",
            Age::Young => "opened shortly before the fault",
            Age::Newborn => "under 50 ms old at the fault",
            Age::Later => "opened after the fault began",
        }
    }
}

/// The connection counts of one age group.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AgeReport {
    /// The age group.
    pub age: Age,
    /// The rule for permitted losses, as text.
    pub rule: String,
    /// The number of established connections.
    pub eligible: u64,
    /// Connections that changed director because their director failed or the router sent them elsewhere, even
    /// temporarily.
    pub moved: u64,
    /// Connections that were, or may have been, on an affected director.
    #[serde(default)]
    pub maybe_hit: u64,
    /// Connections that were not lost.
    pub survived: u64,
    /// Connections that were lost.
    pub lost: u64,
    /// Lost connections that changed director.
    pub moved_lost: u64,
    /// Connections that were lost by a reset.
    pub reset: u64,
    /// Connections that already counted as lost because their data was overdue, and were reset later.
    #[serde(default)]
    pub silent_reset: u64,
    /// Losses of a kind that the rule never permits, regardless of their number.
    #[serde(default, rename = "not_spared")]
    pub not_covered: u64,
    /// The number of losses beyond what the rule permits. `None` until the cohort has been evaluated.
    #[serde(default)]
    pub excess: Option<u64>,
    /// Connections that received a reply from a backend other than their original one.
    pub wrong_backend: u64,
    /// Connections that received corrupt data.
    pub corrupt: u64,
    /// Attempts whose connect() failed, never returned or took too long. The counts of established connections
    /// exclude them.
    pub unconnected: u64,
    /// The attempts in `unconnected` whose failure the fault does not permit.
    #[serde(default)]
    pub refused: u64,
    /// If no connection was lost, the upper bound of the loss rate with 95 % confidence (rule of three).
    pub bound: Option<f64>,
    /// Like `bound`, for the connections that changed director.
    pub moved_bound: Option<f64>,
}

impl AgeReport {
    /// Creates a report with all counts zero.
    pub fn new(age: Age, rule: String) -> AgeReport {
        AgeReport {
            age,
            rule,
            eligible: 0,
            moved: 0,
            maybe_hit: 0,
            survived: 0,
            lost: 0,
            moved_lost: 0,
            reset: 0,
            silent_reset: 0,
            not_covered: 0,
            excess: None,
            wrong_backend: 0,
            corrupt: 0,
            unconnected: 0,
            refused: 0,
            bound: None,
            moved_bound: None,
        }
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &AgeReport) {
        self.eligible += other.eligible;
        self.moved += other.moved;
        self.maybe_hit += other.maybe_hit;
        self.survived += other.survived;
        self.lost += other.lost;
        self.moved_lost += other.moved_lost;
        self.reset += other.reset;
        self.not_covered += other.not_covered;
        self.silent_reset += other.silent_reset;
        self.excess = self.excess.zip(other.excess).map(|(a, b)| a + b);
        self.wrong_backend += other.wrong_backend;
        self.corrupt += other.corrupt;
        self.unconnected += other.unconnected;
        self.refused += other.refused;
        self.update_bounds();
    }

    /// Computes the upper bounds of the loss rate from the counts.
    pub fn update_bounds(&mut self) {
        self.bound = rule_of_three(self.eligible, self.lost);
        self.moved_bound = rule_of_three(self.moved, self.moved_lost);
    }
}

/// Returns the upper bound of the loss rate if none of `n` connections was lost. By the rule of three, the rate is then
/// below 3/n with 95 % confidence.
fn rule_of_three(n: u64, lost: u64) -> Option<f64> {
    (n > 0 && lost == 0).then(|| (3.0 / n as f64).min(1.0))
}

/// A duration that is serialized as seconds with one decimal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seconds {
    /// The duration in milliseconds.
    pub ms: u64,
}

impl Serialize for Seconds {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_f64((self.ms as f64 / 100.0).round() / 10.0)
    }
}

impl<'de> Deserialize<'de> for Seconds {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Seconds, D::Error> {
        f64::deserialize(from).map(|s| Seconds { ms: (s * 1000.0).round() as u64 })
    }
}

/// The counts of the young connections in a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct YoungCounts {
    /// Connections that were open during the step.
    pub total: u64,
    /// Connections that ended normally.
    pub survived: u64,
    /// Connections that received a reply from a backend other than their original one.
    pub moved_backend: u64,
    /// Connections that received corrupt data.
    pub corrupt: u64,
}

/// The counts of the eligible connections in one cohort.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CohortReport {
    /// The name of the cohort.
    pub name: String,
    /// The number of connections.
    pub eligible: u64,
    /// The number of connections that were not lost.
    pub survived: u64,
    /// The number of connections that received a reply from a backend other than their original one.
    pub moved_backend: u64,
    /// The number of connections that received corrupt data.
    pub corrupt: u64,
    /// The distribution of the longest stall of each connection.
    pub stall_ms: Stalls,
}

/// A distribution of stalls, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stalls {
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The longest stall.
    pub max: u64,
}

impl Stalls {
    /// Percentiles by the nearest-rank method.
    pub fn from_values(mut all: Vec<u64>) -> Stalls {
        all.sort_unstable();
        let rank = |percent: usize| {
            let rank = (all.len() * percent).div_ceil(100);
            all.get(rank.saturating_sub(1)).copied().unwrap_or(0)
        };
        Stalls { p50: rank(50), p99: rank(99), max: rank(100) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank_method() {
        assert_eq!(Stalls::from_values(Vec::new()), Stalls::default());
        assert_eq!(Stalls::from_values(vec![7]), Stalls { p50: 7, p99: 7, max: 7 });
        let hundred = (1..=100).rev().collect();
        assert_eq!(Stalls::from_values(hundred), Stalls { p50: 50, p99: 99, max: 100 });
        assert_eq!(Stalls::from_values(vec![0, 0, 0, 900]), Stalls { p50: 0, p99: 900, max: 900 });
    }

    #[test]
    fn zero_losses_give_rule_of_three_bound() {
        let mut runs = AgeReport::new(Age::Young, String::new());
        let one = AgeReport { eligible: 1_500, moved: 1_000, survived: 1_500, ..runs.clone() };
        runs.add(&one);
        assert_eq!((runs.bound, runs.moved_bound), (Some(0.002), Some(0.003)));
        runs.add(&AgeReport { lost: 1, ..one });
        assert_eq!((runs.eligible, runs.bound, runs.moved_bound), (3_000, None, Some(0.0015)));
    }

    #[test]
    fn pause_explains_only_failures_of_its_step() {
        let fault = |kind: &str, begin_ms| Fault {
            kind: kind.into(),
            begin_ms,
            end_ms: begin_ms + 9_000,
            ..Fault::default()
        };
        let mut report = Report::default();
        report.timeline.faults = vec![fault("upgrade", 20_000), fault("upgrade-proxies", 40_000)];
        report.timeline.pauses = std::iter::once(45_000..45_300).collect();
        for (reason, is_explained) in [
            ("in upgrade-proxies 1 requests failed", true),
            ("upgrade lost 1; in upgrade-proxies 1 requests failed", false),
            ("before the first step 1 requests failed; upgrade-proxies lost 1", false),
            ("the run was aborted: in downgrade: timeout", false),
        ] {
            report.reason = reason.into();
            assert_eq!(report.failed_in_pauses(), is_explained, "{reason}");
        }
    }

    #[test]
    fn seconds_have_one_decimal() {
        let text = serde_json::to_string(&Seconds { ms: 4_149 }).unwrap();
        assert_eq!(text, "4.1");
        assert_eq!(serde_json::from_str::<Seconds>(&text).unwrap(), Seconds { ms: 4_100 });
    }
}
