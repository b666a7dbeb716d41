//! Runs many seeds on several threads (a soak run) and reports progress.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::budget::LossReport;
use crate::plan::{Plan, Without, lan, placement};
use crate::run::{self, Outcome};
use crate::world::coverage::{Coverage, CoveragePoint};

/// Number of failures that are reported in full.
const FULL_REPORTS: usize = 3;

/// One seed in this many runs twice to check that it is deterministic.
const REPEAT_ONE_IN: u64 = 50;

/// The parameters of a soak run.
#[derive(Clone, Debug)]
pub struct Soak {
    /// The first seed.
    pub from: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Number of threads.
    pub jobs: usize,
    /// The protection mechanism that the runs disable on purpose, if any.
    pub without: Option<Without>,
    /// Whether to omit the harsher faults, such as a degraded network between directors or a stalled disk.
    pub mild: bool,
    /// Whether to simulate long round trips and packet loss between the directors.
    pub distant: bool,
    /// Whether to run only seeds that use LAN mode. If set, each seed number is multiplied by [`lan::ONE_IN`].
    pub lan: bool,
    /// Whether to run only seeds that store each shard on a subset of the directors. If set, each seed number is mapped
    /// through [`placement::nth_seed`].
    pub placed: bool,
    /// Whether to run only the [members' lives](crate::members), without traffic.
    pub members: bool,
    /// Whether to stop at the first failure.
    pub stop: bool,
    /// Coverage points for which the report lists the seeds that reach them.
    pub reaching: Vec<CoveragePoint>,
}

/// The combined results of many seeds.
#[derive(Default)]
pub struct Tally {
    /// Number of seeds that ran.
    pub ran: u64,
    /// The runs that broke a rule.
    pub failed: Vec<Outcome>,
    /// Seeds whose second run differed from the first.
    pub nondeterministic: Vec<u64>,
    /// The coverage points that were reached.
    pub coverage: Coverage,
    /// For each requested coverage point, the seeds that reached the point and the number of times that each did.
    pub reaching: BTreeMap<CoveragePoint, BTreeMap<u64, u64>>,
    /// The permitted losses.
    pub permitted_losses: LossReport,
    /// Number of started connections.
    pub connections: u64,
    /// The total simulated time, in microseconds.
    pub world_us: u64,
    /// Total real time of all runs.
    pub elapsed: Duration,
}

impl Tally {
    /// Adds the result of one seed.
    fn add(&mut self, outcome: Outcome) {
        self.ran += 1;
        self.coverage.add(&outcome.coverage);
        self.permitted_losses.add(outcome.seed, &outcome.permitted_losses);
        self.connections += outcome.connections.0;
        self.world_us += outcome.world_us;
        self.elapsed += outcome.elapsed;
        if outcome.violation.is_some() {
            self.failed.push(outcome);
        }
    }
}

impl Soak {
    /// Runs the seeds and calls `progress` after each.
    pub fn run(&self, progress: impl Fn(&Tally, Duration) + Sync) -> Tally {
        let next = AtomicU64::new(self.from);
        let stopped = AtomicBool::new(false);
        let tally = Mutex::new(Tally::default());
        let started = Instant::now();
        let run_seed = if self.members { run::lives } else { run::plan_and_lives };
        let work = || {
            while !stopped.load(Ordering::Relaxed) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= self.from + self.seeds {
                    break;
                }
                let seed = if self.lan { seed * lan::ONE_IN } else { seed };
                let seed = if self.placed { placement::nth_seed(seed) } else { seed };
                let plan = if self.mild {
                    Plan::mild(seed)
                } else if self.distant {
                    Plan::distant(seed)
                } else {
                    Plan::from_seed(seed)
                };
                let plan = Plan { without: self.without, ..plan };
                let outcome = run_seed(plan.clone());
                let again = seed.is_multiple_of(REPEAT_ONE_IN).then(|| run_seed(plan).hash);
                let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
                if again.is_some_and(|hash| hash != outcome.hash) {
                    tally.nondeterministic.push(seed);
                }
                if self.stop && outcome.violation.is_some() {
                    stopped.store(true, Ordering::Relaxed);
                }
                for point in
                    self.reaching.iter().filter(|point| outcome.coverage.count(**point) > 0)
                {
                    let times = outcome.coverage.count(*point);
                    tally.reaching.entry(*point).or_default().insert(seed, times);
                }
                tally.add(outcome);
                progress(&tally, started.elapsed());
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(work);
            }
        });
        let mut tally = tally.into_inner().unwrap_or_else(PoisonError::into_inner);
        tally.failed.sort_by_key(|outcome| outcome.seed);
        tally
    }
}

impl Tally {
    /// Whether every rule held, repeated runs were identical, and the permitted losses stayed within their budgets.
    pub fn passed(&self) -> bool {
        self.failed.is_empty()
            && self.nondeterministic.is_empty()
            && self.permitted_losses.is_within_budget()
    }

    /// Formats the final report.
    pub fn report(&self) -> String {
        let (mut lines, commit) = (Vec::new(), run::commit());
        for outcome in self.failed.iter().take(FULL_REPORTS) {
            lines.push(outcome.report());
        }
        for outcome in &self.failed {
            if let Some(violation) = &outcome.violation {
                lines.push(format!(
                    "seed {}, commit {commit}: {violation}",
                    outcome.seed_arguments()
                ));
                lines.extend(
                    outcome.replay_command.as_ref().map(|again| format!("  replay: {again}")),
                );
            }
        }
        for seed in &self.nondeterministic {
            lines.push(format!(
                "seed {seed} is not deterministic: its second run had a different trace"
            ));
        }
        for (point, seeds) in &self.reaching {
            let seeds = seeds.iter().map(|(seed, times)| format!("{seed} ({times})"));
            lines.push(format!(
                "{point:?} was reached by seeds {}",
                seeds.collect::<Vec<_>>().join(", ")
            ));
        }
        lines.push(self.coverage.table());
        lines.push(self.permitted_losses.table());
        lines.push(format!(
            "{} seeds, {} failed, {} connections, {:.0} s simulated, {:.1} ms CPU per seed",
            self.ran,
            self.failed.len(),
            self.connections,
            self.world_us as f64 / 1e6,
            self.elapsed.as_secs_f64() * 1e3 / self.ran.max(1) as f64,
        ));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::losses::{Cause, Loss, LossCounts};
    use crate::world::rules::{Rule, Violation};

    fn outcome(seed: u64, rule: Option<Rule>) -> Outcome {
        let broken = |rule| Violation { at_us: 1, rule, description: String::new(), flow: None };
        Outcome {
            seed,
            mild: false,
            violation: rule.map(broken),
            coverage: Coverage::default(),
            permitted_losses: LossCounts::default(),
            hash: (0, 0),
            connections: (0, 0),
            world_us: 0,
            elapsed: Duration::ZERO,
            trace: String::new(),
            replay_command: Some(format!("run {seed}")),
        }
    }

    #[test]
    fn every_failed_seed_has_a_replay_command() {
        let mut tally = Tally::default();
        (1..=5).for_each(|seed| tally.add(outcome(seed, Some(Rule::NoReset))));
        let report = tally.report();
        for seed in 1..=5 {
            let line =
                report.lines().position(|line| line.starts_with(&format!("seed {seed}, commit")));
            let all =
                report.lines().filter(|line| *line == format!("  replay: run {seed}")).count();
            assert!(line.is_some() && all == 1, "{report}");
        }
    }

    #[test]
    fn soak_fails_on_violation_nondeterminism_or_exceeded_budget() {
        let tally = |rule, nondeterministic: &[u64]| {
            let mut tally =
                Tally { nondeterministic: nondeterministic.to_vec(), ..Tally::default() };
            tally.add(outcome(7, rule));
            (tally.ran, tally.failed.len(), tally.passed())
        };
        assert_eq!(tally(None, &[]), (1, 0, true));
        assert_eq!(tally(Some(Rule::NoReset), &[]), (1, 1, false));
        assert_eq!(tally(None, &[7]), (1, 0, false));
        let mut permitted_losses = Tally::default();
        let many = LossCounts::for_test(Cause::Unprotected, Loss::Reset, 1_000);
        permitted_losses.add(Outcome { permitted_losses: many, ..outcome(7, None) });
        assert!(!permitted_losses.passed() && permitted_losses.report().contains("OVER BUDGET"));
    }
}
