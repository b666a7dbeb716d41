//! Implements `holdfast-simulate`, which replays one seed of the simulation or runs many seeds.
#![forbid(unsafe_code)]

use std::io::{ErrorKind, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use holdfast_schema::config::SessionCopies;
use holdfast_simulation::demo::Demo;
use holdfast_simulation::plan::steady::Steady;
use holdfast_simulation::plan::{Plan, Without};
use holdfast_simulation::run;
use holdfast_simulation::scale::Cost;
use holdfast_simulation::soak::Soak;
use holdfast_simulation::world::coverage::CoveragePoint;

/// Simulates a whole cluster deterministically. A seed determines all traffic, timing and faults.
#[derive(Parser)]
#[command(name = "holdfast-simulate", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Shows a director's crash in a simulated cluster. Needs no privileges.
    Demo,
    /// Replays a seed exactly.
    Run {
        /// The seed to replay.
        seed: u64,
        /// Disable a protection, to check that the run then fails.
        #[arg(long)]
        without: Option<DisabledMechanism>,
        /// Omit partitions into groups, a degraded peer network, stalled disks, upgrades and attacks.
        #[arg(long, conflicts_with = "fair")]
        mild: bool,
        /// Use round trips of up to 100 ms, and up to 10 % loss, between the directors.
        #[arg(long, conflicts_with = "mild")]
        distant: bool,
        /// Run without faults, packet loss or duplication.
        #[arg(long, conflicts_with = "distant")]
        fair: bool,
    },
    /// Runs many seeds.
    Soak {
        /// Number of seeds to run.
        #[arg(long, default_value_t = 300)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Number of threads. The default is one per processor.
        #[arg(long)]
        jobs: Option<usize>,
        /// Disable a protection, to check that runs then fail.
        #[arg(long)]
        without: Option<DisabledMechanism>,
        /// Omit partitions into groups, a degraded peer network, stalled disks, upgrades and attacks.
        #[arg(long)]
        mild: bool,
        /// Use round trips of up to 100 ms, and up to 10 % loss, between the directors.
        #[arg(long, conflicts_with = "mild")]
        distant: bool,
        /// Run only the seeds that use LAN mode: 8, 16 and so on.
        #[arg(long, conflicts_with_all = ["mild", "marks"])]
        lan: bool,
        /// Run only the seeds that store each shard on a subset of the directors: 10, 26, 42 and so on.
        #[arg(long, conflicts_with_all = ["mild", "marks", "lan"])]
        placed: bool,
        /// Run only the members' lives, without traffic.
        #[arg(long, conflicts_with_all = ["mild", "marks", "lan", "placed", "distant"])]
        members: bool,
        /// Stop at the first failure.
        #[arg(long)]
        stop: bool,
        /// Fail if the seeds together miss a required coverage point; fewer than 300 seeds may miss a tenth of them.
        #[arg(long)]
        marks: bool,
        /// List the seeds that reach this coverage point, and how often each does.
        #[arg(long, value_name = "POINT", value_parser = parse_coverage_point)]
        reaching: Vec<CoveragePoint>,
    },
    /// Measures a director's work for each session in clusters of 3, 8 and 32 directors.
    Scale,
    /// Runs ordinary traffic for minutes, in healthy clusters and with failures that are never repaired.
    Steady {
        /// Run only the cases whose names contain this text, such as `dns/voter/dead` or `/bgp/`.
        #[arg(default_value = "/")]
        filter: String,
        /// The seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// The rate, the session table and the local ports, in 63rds of their full size.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=63))]
        size: u32,
    },
}

/// A value of `--without`.
#[derive(Clone, Copy)]
struct DisabledMechanism(Without);

impl ValueEnum for DisabledMechanism {
    fn value_variants<'a>() -> &'a [DisabledMechanism] {
        const ALL: [DisabledMechanism; Without::ALL.len()] = {
            let mut all = [DisabledMechanism(Without::ALL[0]); Without::ALL.len()];
            let mut n = 0;
            while n < all.len() {
                all[n] = DisabledMechanism(Without::ALL[n]);
                n += 1;
            }
            all
        };
        &ALL
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.0.name().into())
    }
}

/// Parses the name of a coverage point.
fn parse_coverage_point(name: &str) -> Result<CoveragePoint, String> {
    CoveragePoint::from_name(name)
        .ok_or_else(|| format!("expected one of {:?}", CoveragePoint::ALL))
}

/// Prints a line. A closed pipe (as with `head`) is ignored, so the exit code still reflects the result.
fn print_line(text: &str) {
    if let Err(reason) = writeln!(std::io::stdout(), "{text}")
        && reason.kind() != ErrorKind::BrokenPipe
    {
        panic!("cannot write to standard output: {reason}");
    }
}

/// Prints the cost per session for several cluster sizes, with ratios to the smallest cluster.
fn print_costs() -> Result<(), String> {
    use SessionCopies::{Five, Three};
    print_line(&format!("directors  copies  {}", Cost::HEADING));
    let mut base = None;
    for (directors, copies) in [(3, Three), (8, Five), (8, Three), (32, Three)] {
        let cost = Cost::measure(directors, copies)?;
        let (copies, row) = (copies.to_string(), cost.row(base.get_or_insert(cost)));
        print_line(&format!("{directors:9} {copies:>7}  {row}"));
    }
    Ok(())
}

/// Runs a plan, prints the details, and returns whether it passed.
fn replay(plan: Plan) -> bool {
    let mut outcome = run::plan_and_lives(plan.clone());
    // Run again with a detailed trace of the affected flow.
    let watch = outcome.violation.as_ref().and_then(|violation| violation.flow);
    if watch.is_some() {
        outcome = run::plan(Plan { watch, ..plan });
    }
    print_line(&outcome.report());
    print_line(&outcome.coverage.reached());
    outcome.violation.is_none()
}

/// Runs the matching cases of steady traffic, and returns whether all passed. A single case is printed in detail.
fn run_steady(filter: &str, seed: u64, size: u32) -> bool {
    let cases = Vec::from_iter(Steady::all(size).filter(|case| case.to_string().contains(filter)));
    if let [case] = cases[..] {
        return replay(case.plan(seed));
    }
    let mut failed = 0;
    for case in &cases {
        let outcome = run::plan(case.plan(seed));
        failed += usize::from(outcome.violation.is_some());
        let verdict = outcome
            .violation
            .map_or("passed".to_owned(), |violation| format!("VIOLATION at {violation}"));
        print_line(&format!("{case:30} {:5.1} s  {verdict}", outcome.elapsed.as_secs_f64()));
    }
    print_line(&format!("{} cases contain `{filter}`, {failed} failed", cases.len()));
    failed == 0 && !cases.is_empty()
}

fn main() -> ExitCode {
    let passed = match Args::parse().command {
        Command::Demo => {
            let demo = Demo::run(None);
            print_line(&demo.to_string());
            demo.passed()
        }
        Command::Run { seed, without, mild, distant, fair } => {
            let plan = match (mild, fair) {
                (_, true) => Plan::fault_free(seed),
                (true, false) => Plan::mild(seed),
                _ if distant => Plan::distant(seed),
                (false, false) => Plan::from_seed(seed),
            };
            let plan = Plan { without: without.map(|disabled| disabled.0), ..plan };
            print_line(&format!("{plan:#?}"));
            replay(plan)
        }
        Command::Steady { filter, seed, size } => run_steady(&filter, seed, size),
        Command::Scale => print_costs().inspect_err(|reason| print_line(reason)).is_ok(),
        Command::Soak {
            seeds,
            from,
            jobs,
            without,
            mild,
            distant,
            lan,
            placed,
            members,
            stop,
            marks,
            reaching,
        } => {
            let jobs = jobs.unwrap_or_else(|| {
                std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
            });
            let without = without.map(|disabled| disabled.0);
            let soak = Soak {
                from,
                seeds,
                jobs,
                without,
                mild,
                distant,
                lan,
                placed,
                members,
                stop,
                reaching,
            };
            let last_printed = std::sync::Mutex::new(Duration::ZERO);
            let interval = if std::io::stderr().is_terminal() {
                Duration::from_millis(200)
            } else {
                Duration::from_secs(10)
            };
            let tally = soak.run(|tally, elapsed| {
                let Ok(mut last_printed) = last_printed.lock() else { return };
                if elapsed < *last_printed + interval && tally.ran < seeds {
                    return;
                }
                *last_printed = elapsed;
                let line = format!(
                    "{} of {seeds} seeds, {} failed, {:.0} s",
                    tally.ran,
                    tally.failed.len(),
                    elapsed.as_secs_f64()
                );
                let end = if std::io::stderr().is_terminal() { '\r' } else { '\n' };
                // Keep running even if standard error is closed.
                let _ = write!(std::io::stderr(), "{line}{end}");
            });
            print_line(&format!("\n{}", tally.report()));
            print_line(&tally.coverage.verdict(tally.ran));
            tally.passed() && (!marks || tally.coverage.is_sufficient(tally.ran))
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
