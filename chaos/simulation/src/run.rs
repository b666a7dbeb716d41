//! Runs one seed of the simulation and reports the result.

use std::any::Any;
use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::plan::{Plan, Without};
use crate::rng::Rng;
use crate::world::World;
use crate::world::coverage::Coverage;
use crate::world::losses::LossCounts;
use crate::world::rules::Violation;

/// The command that runs `holdfast-simulate` from within the repository.
const PROGRAM: &str = "cargo run --release --locked -p holdfast-simulation --";

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// Whether the plan omits the harsher faults, such as a degraded network between directors or a stalled disk.
    pub mild: bool,
    /// The first rule that was broken.
    pub violation: Option<Violation>,
    /// The coverage points that were reached.
    pub coverage: Coverage,
    /// The permitted losses.
    pub permitted_losses: LossCounts,
    /// The hash of all events, and the number of events.
    pub hash: (u64, u64),
    /// The number of connections that were started, and the number that were established.
    pub connections: (u64, u64),
    /// The simulated duration of the run, in microseconds.
    pub world_us: u64,
    /// Real time that the run took.
    pub elapsed: Duration,
    /// The last events of the affected flow, if a rule was broken.
    pub trace: String,
    /// The command that repeats the run from within the repository. `None` if the plan was not drawn from a seed.
    pub replay_command: Option<String>,
}

/// Runs a seed.
pub fn seed(seed: u64, without: Option<Without>) -> Outcome {
    plan(Plan { without, ..Plan::from_seed(seed) })
}

/// The command that repeats a plan from within the repository. `None` if the plan was not drawn from a seed.
fn replay_command(plan: &Plan) -> Option<String> {
    let same = |drawn| Plan { without: plan.without, watch: plan.watch, ..drawn } == *plan;
    let seed = plan.seed;
    if let Some(steady) = plan.steady {
        return same(steady.plan(seed))
            .then(|| format!("{PROGRAM} steady {steady} --seed {seed} --size {}", steady.size));
    }
    let drawn = [
        (Plan::from_seed(seed), ""),
        (Plan::distant(seed), " --distant"),
        (Plan::mild(seed), " --mild"),
        (Plan::fault_free(seed), " --fair"),
    ];
    let (_, flag) = drawn.into_iter().find(|(drawn, _)| same(drawn.clone()))?;
    let off = plan.without.map_or(String::new(), |off| format!(" --without {}", off.name()));
    Some(format!("{PROGRAM} run {seed}{off}{flag}"))
}

/// Runs a plan.
pub fn plan(plan: Plan) -> Outcome {
    run(plan, World::run)
}

/// Runs a seed's plan, and then the [members' lives](crate::members) of the same seed.
pub fn plan_and_lives(plan: Plan) -> Outcome {
    add_lives(plan.without, self::plan(plan))
}

/// Runs only the members' lives of a plan's seed.
pub fn lives(plan: Plan) -> Outcome {
    add_lives(plan.without, run(plan, |_| {}))
}

fn add_lives(without: Option<Without>, mut outcome: Outcome) -> Outcome {
    if outcome.violation.is_none() {
        let (started, lives) = (Instant::now(), crate::members::run(outcome.seed, without));
        outcome.coverage.add(&lives.coverage);
        outcome.elapsed += started.elapsed();
        outcome.hash.0 ^= Rng::new(0, &lives.trace).draw();
        if lives.violation.is_some() {
            (outcome.violation, outcome.trace) = (lives.violation, lives.trace);
        }
    }
    outcome
}

/// Runs a plan until its last client has left. This is faster than a full run. It checks every rule except the rule
/// that no session state remains at the end.
pub fn until_clients_leave(plan: Plan) -> Outcome {
    run(plan, World::run_while_clients_remain)
}

/// Creates the simulated world for a plan and calls `drive` to run it. If the run panics, the trace up to the panic is
/// kept.
pub(crate) fn run(plan: Plan, drive: impl FnOnce(&mut World)) -> Outcome {
    let (seed, mild) = (plan.seed, plan.mild);
    let started = Instant::now();
    let replay_command = replay_command(&plan);
    let mut world = World::new(plan);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drive(&mut world))) {
        world.panicked(panic_message(panic.as_ref()));
    }
    let violation = world.violations.first().cloned();
    let trace = match &violation {
        Some(violation) => world.format_trace(violation.flow),
        None => String::new(),
    };
    Outcome {
        seed,
        mild,
        violation,
        coverage: world.coverage.clone(),
        permitted_losses: world.permitted_losses().clone(),
        hash: world.hash(),
        connections: world.connections(),
        world_us: world.now_us(),
        elapsed: started.elapsed(),
        trace,
        replay_command,
    }
}

/// A best guess at the commit that this program was built from: `HOLDFAST_COMMIT` if set, and otherwise the commit
/// that is currently checked out.
pub fn commit() -> String {
    let text = std::env::var("HOLDFAST_COMMIT").ok();
    let found = || checked_out(Path::new(env!("CARGO_MANIFEST_DIR")));
    text.or_else(found).unwrap_or_else(|| "unknown".to_owned())
}

/// The commit that is checked out at `dir`, with a `-dirty` suffix if the working tree differs from that commit.
/// Untracked files count as a difference, because they may have been compiled too.
fn checked_out(dir: &Path) -> Option<String> {
    let git = |args: &[&str]| {
        let output = Command::new("git").arg("-C").arg(dir).args(args).output().ok()?;
        let text = output.status.success().then_some(output.stdout)?;
        Some(String::from_utf8(text).ok()?.trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let clean = git(&["status", "--porcelain"])?.is_empty();
    Some(if clean { commit } else { format!("{commit}-dirty") })
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic").to_owned()
}

impl Outcome {
    /// Formats the arguments that select this seed in `holdfast-simulate run`.
    pub fn seed_arguments(&self) -> String {
        format!("{}{}", self.seed, if self.mild { " --mild" } else { "" })
    }

    /// Formats the result with the details needed to debug a failure.
    pub fn report(&self) -> String {
        let (mut report, commit) = (String::new(), commit());
        let (started, established) = self.connections;
        // Writing to a string does not fail.
        let _ = writeln!(
            report,
            "seed {}, commit {commit}: {} connections, {} established, {:.1} s simulated in {} ms, {} events, hash {:016x}",
            self.seed_arguments(),
            started,
            established,
            self.world_us as f64 / 1e6,
            self.elapsed.as_millis(),
            self.hash.1,
            self.hash.0,
        );
        if let Some(violation) = &self.violation {
            let _ = writeln!(report, "VIOLATION at {violation}");
            let _ = write!(report, "{}", self.trace);
            if let Some(replay_command) = &self.replay_command {
                let _ = writeln!(report, "replay: {replay_command}");
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::rules::Rule;

    #[test]
    fn untracked_file_marks_commit_dirty() {
        let dir = std::env::temp_dir().join(format!("holdfast-commit-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let git = |args: &[&str]| {
            let named = ["-c", "user.name=n", "-c", "user.email=e", "-c", "commit.gpgsign=false"];
            let done = Command::new("git").arg("-C").arg(&dir).args(named).args(args).output();
            assert!(done.unwrap().status.success(), "{args:?}");
        };
        git(&["init", "-q"]);
        git(&["commit", "-q", "--allow-empty", "-m", "nothing"]);
        let clean = checked_out(&dir).unwrap();
        assert!(clean.len() == 12 && clean.chars().all(|c| c.is_ascii_hexdigit()), "{clean}");
        std::fs::write(dir.join("new.rs"), "").unwrap();
        assert_eq!(
            checked_out(&dir).unwrap(),
            format!("{clean}-dirty"),
            "an untracked file makes the working tree dirty"
        );
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(checked_out(&dir), None);
    }

    #[test]
    fn failure_report_includes_replay_command() {
        let command = "cargo run --release --locked -p holdfast-simulation -- run 75";
        let drawn = [
            (Plan::from_seed(75), ""),
            (Plan::mild(75), " --mild"),
            (Plan::fault_free(75), " --fair"),
        ];
        for (plan, flag) in drawn {
            assert_eq!(replay_command(&plan), Some(format!("{command}{flag}")));
            let plan = Plan { without: Some(Without::ExpiryCancellation), watch: Some(7), ..plan };
            assert_eq!(replay_command(&plan), Some(format!("{command} --without veto{flag}")));
            assert_eq!(
                replay_command(&Plan { backends: 9, ..plan }),
                None,
                "a modified plan has no replay command"
            );
        }
        let plan = Plan { without: Some(Without::ExpiryCancellation), ..Plan::mild(1) };
        let outcome = run(plan, |world| {
            world.run();
            panic!("only a failed run reports its command");
        });
        let report = outcome.report();
        assert!(report.trim_end().ends_with(" -- run 1 --without veto --mild"), "{report}");
    }

    #[test]
    fn panic_report_includes_last_flow_events() {
        let outcome = run(Plan::fault_free(1), |world| {
            world.run();
            panic!("something that must never happen");
        });
        let report = outcome.report();
        let violation = outcome.violation.unwrap();
        assert_eq!(
            (violation.rule, violation.description.as_str()),
            (Rule::NoPanic, "something that must never happen")
        );
        assert!(violation.at_us > 0 && outcome.connections.0 > 0 && outcome.hash.1 > 0);
        let flow = violation.flow.expect("the panic is attributed to a flow");
        assert!(outcome.trace.contains(&format!(":{} ", flow & 0xffff)), "{report}");
        assert!(report.contains(&format!("seed 1, commit {}", commit())), "{report}");
    }
}
