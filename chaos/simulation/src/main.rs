//! `holdfast-simulate`: replays one seed, or runs many seeds.
#![forbid(unsafe_code)]

use std::io::{ErrorKind, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use holdfast_simulation::plan::{Plan, Without};
use holdfast_simulation::run;
use holdfast_simulation::soak::Soak;
use holdfast_simulation::world::marks::Mark;

/// Simulates a whole cluster deterministically. A seed determines all traffic, timing and faults.
#[derive(Parser)]
#[command(name = "holdfast-simulate", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Replays a seed exactly.
    Run {
        /// The seed to replay.
        seed: u64,
        /// Disable a protection, to check that the run then fails.
        #[arg(long)]
        without: Option<Off>,
        /// Omit partitions into groups, a degraded peer network, stalled disks, upgrades and attacks.
        #[arg(long, conflicts_with = "fair")]
        mild: bool,
        /// Run without faults, packet loss or duplication.
        #[arg(long)]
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
        without: Option<Off>,
        /// Omit partitions into groups, a degraded peer network, stalled disks, upgrades and attacks.
        #[arg(long)]
        mild: bool,
        /// Stop at the first failure.
        #[arg(long)]
        stop: bool,
        /// Fail if the seeds together miss a coverage point that is required for this number of seeds.
        #[arg(long)]
        marks: bool,
        /// List the seeds that reach this coverage point, and how often each does.
        #[arg(long, value_name = "POINT", value_parser = mark)]
        reaching: Vec<Mark>,
    },
}

/// A value of `--without`.
#[derive(Clone, Copy)]
struct Off(Without);

impl ValueEnum for Off {
    fn value_variants<'a>() -> &'a [Off] {
        const ALL: [Off; Without::ALL.len()] = {
            let mut all = [Off(Without::ALL[0]); Without::ALL.len()];
            let mut n = 0;
            while n < all.len() {
                all[n] = Off(Without::ALL[n]);
                n += 1;
            }
            all
        };
        &ALL
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.0.word().into())
    }
}

/// Parses the name of a coverage point.
fn mark(name: &str) -> Result<Mark, String> {
    Mark::named(name).ok_or_else(|| format!("expected one of {:?}", Mark::ALL))
}

/// Prints a line. A closed pipe (as with `head`) is ignored, so the exit code still reflects the result.
fn say(text: &str) {
    if let Err(why) = writeln!(std::io::stdout(), "{text}")
        && why.kind() != ErrorKind::BrokenPipe
    {
        panic!("cannot write to standard output: {why}");
    }
}

fn main() -> ExitCode {
    let good = match Args::parse().command {
        Command::Run { seed, without, mild, fair } => {
            let plan = match (mild, fair) {
                (_, true) => Plan::fair(seed),
                (true, false) => Plan::mild(seed),
                (false, false) => Plan::of(seed),
            };
            let plan = Plan { without: without.map(|off| off.0), ..plan };
            say(&format!("{plan:#?}"));
            let mut outcome = run::plan(plan.clone());
            // Run again with a detailed trace of the affected flow.
            let watch = outcome.violation.as_ref().and_then(|violation| violation.flow);
            if watch.is_some() {
                outcome = run::plan(Plan { watch, ..plan });
            }
            say(&outcome.report());
            say(&outcome.marks.reached());
            outcome.violation.is_none()
        }
        Command::Soak { seeds, from, jobs, without, mild, stop, marks, reaching } => {
            let jobs = jobs.unwrap_or_else(|| {
                std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
            });
            let without = without.map(|off| off.0);
            let soak = Soak { from, seeds, jobs, without, mild, stop, reaching };
            let told = std::sync::Mutex::new(Duration::ZERO);
            let every = match std::io::stderr().is_terminal() {
                true => Duration::from_millis(200),
                false => Duration::from_secs(10),
            };
            let tally = soak.run(|tally, elapsed| {
                let Ok(mut told) = told.lock() else { return };
                if elapsed < *told + every && tally.ran < seeds {
                    return;
                }
                *told = elapsed;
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
            say(&format!("\n{}", tally.report()));
            let missed = tally.marks.missed(tally.ran);
            say(&tally.marks.verdict(tally.ran));
            tally.good() && (!marks || missed.is_empty())
        }
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
