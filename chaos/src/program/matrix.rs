//! Runs the fault matrix. Each fault is injected in a suitable lab, and the results of all labs are combined into one
//! report.
//!
//! The matrix doubles the demo's young connections, and covers every forwarding mode and tunnel, `toa` and `proxy-v2`
//! under the same rules. Full NAT also uses IPv6. With the same seed, a fault that runs alone hits the same directors,
//! unless the choice depends on Raft leaders.
//!
//! With several routers, the matrix has only the faults that depend on the network, and adds the loss of a router, an
//! uplink or a rack. Only a lost rack is treated like a lost machine; the other two may lose no connection. Other
//! faults run with `--one-lab`.
//!
//! On a plain LAN, the matrix adds a lab of two directors, and has no `reshuffle`. There, `bad-links` only loses
//! datagrams, and delays none.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_admin::SessionList;

use super::testbeds::{Job, jobs, one_lab, random};
use crate::args::Chaos;
use crate::clock::now_ms;
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::options::LabOptions;
use crate::lab::{LabSpec, Plan, cluster, down};
use crate::scenario::burst::YoungLoad;
use crate::scenario::environment;
use crate::scenario::faults::{LossRule, description, rule};
use crate::scenario::loss_totals::LossTotals;
use crate::scenario::progress::Progress;
use crate::scenario::report::{
    Age, AgeReport, Environment, FaultReport, MatrixReport, ModeCounts, Report, Verdict,
};
use crate::scenario::reproduce::{ReproCommand, describe_checkout};
use crate::scenario::run::Settings;
use crate::scenario::steps::StepName;
use crate::scenario::table::{
    AGE_HEAD, AGE_INTRO, age_rows, aligned, by_mode, unconnected, verdict_label,
};
use crate::scenario::{replicate_after_ms, run_scenario};
use crate::wait::until_every;
use crate::{doctor, files, html};

/// The maximum number of lost connections per lab for which `holdfast explain` is run, and the timeout of each call.
const EXPLAINED_LOSSES: usize = 5;
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The time within which sessions must end. It exceeds the idle timeout of UDP, but not that of TCP.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the matrix, reports the results and cleans up.
pub async fn chaos(chaos: Chaos) -> Result<ExitCode> {
    let began_ms = now_ms();
    ensure!(chaos.seeds > 0, "--seeds must be at least 1");
    let seeds = match chaos.seed {
        Some(seed) => seed..=seed,
        None => 1..=chaos.seeds,
    };
    let topology = chaos.lab_options().topology();
    let jobs = match chaos.random {
        Some(count) => {
            seeds.map(|seed| Ok(random(topology, chaos.directors, count.into(), seed))).collect()
        }
        None if chaos.one_lab => {
            seeds.map(|seed| one_lab(topology, chaos.directors, &chaos.faults, seed)).collect()
        }
        None => jobs(topology, chaos.directors, &chaos.faults, seeds),
    }?;
    let repro = ReproCommand::from_args("chaos", std::env::args());
    let command = command(&chaos, &repro);
    for file in chaos.report.iter().chain(&page(&chaos)) {
        files::remove(file)?;
    }
    let netns_before = down::netns_is_mounted();
    let runs = Rc::new(RefCell::new(Vec::new()));
    let current_run = Rc::new(RefCell::new(None));
    let work = {
        let (chaos, runs, current_run) = (chaos.clone(), runs.clone(), current_run.clone());
        let command = command.clone();
        async move {
            doctor::require().await?;
            doctor::clean_up(netns_before).await;
            let count = jobs.len();
            for (number, job) in (1..).zip(jobs) {
                println!(
                    "\n== lab {number} of {count}: seed {}, {} ({} directors): {}",
                    job.seed,
                    job.testbed.name,
                    job.directors,
                    list(&job.faults)
                );
                let report = run_job(&chaos, job, &repro, &current_run).await?;
                runs.borrow_mut().push(report);
                write(&chaos, &combine(&command, &runs.borrow(), now_ms() - began_ms))?;
            }
            Ok(())
        }
    };
    let outcome = run_interruptible(work).await?;
    doctor::clean_up(netns_before).await;
    let left = current_run.borrow_mut().take();
    if let Some(run) = left {
        down::remove(&run).await?;
    }
    match outcome {
        Outcome::Interrupted(code) => Ok(ExitCode::from(code)),
        Outcome::Done(Err(error)) if runs.borrow().is_empty() => Err(error),
        Outcome::Done(ended) => {
            let mut report = combine(&command, &runs.borrow(), now_ms() - began_ms);
            if let Err(error) = ended {
                eprintln!("error: {error:#}");
                report.reason = format!("the matrix was aborted: {error:#}; {}", report.reason);
                report.verdict = report.verdict.worse(Verdict::Unknown);
            }
            println!("{}", render(&report));
            write(&chaos, &report)?;
            if let Some(file) = &chaos.report {
                println!("Wrote the JSON report to {}.", file.display());
            }
            if let Some(page) = page(&chaos) {
                println!("Wrote the HTML report to {}.", page.display());
            }
            Ok(ExitCode::from(report.verdict.exit_code()))
        }
    }
}

/// Runs one job, from creating its lab to removing it.
async fn run_job(
    chaos: &Chaos,
    job: Job,
    repro: &ReproCommand,
    current_run: &RefCell<Option<String>>,
) -> Result<Report> {
    let began_ms = now_ms();
    let options =
        LabOptions { directors: job.directors, bridge: job.testbed.bridge, ..chaos.lab_options() };
    let (clocks, own_disk) =
        (job.testbed.own_disk_director.is_some(), job.testbed.own_disk_director);
    let mut plan = LabSpec { clocks, own_disk, ..options.spec(true)? }.plan()?;
    if job.testbed.has_tenants {
        (plan.has_tenants, plan.sysctls) = (true, crate::lab::Sysctls::Rhel);
    }
    let settings = Settings {
        seed: job.seed,
        inject: true,
        kill_proxies: false,
        baseline_last: false,
        prometheus: chaos.prometheus,
        replicate_after_ms: replicate_after_ms(&options.replicate_after)?,
        young: YoungLoad::for_matrix(chaos.young),
    };
    *current_run.borrow_mut() = Some(plan.run.clone());
    let faults = if chaos.random.is_some() { String::new() } else { joined(&job.faults) };
    let command = repro.command(&[("SEED", job.seed.to_string()), ("FAULTS", faults)]);
    let environment = environment::capture(&plan, chaos.commit.as_deref(), command);
    let progress = Progress::start(true);
    let ended = run_scenario(plan.clone(), settings, job.faults, progress, began_ms).await;
    let mut report = ended.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        Report::aborted(&error, job.seed, now_ms() - began_ms)
    });
    report.lab = job.testbed.name.into();
    report.environment = Environment { load_after: environment::load(), ..environment };
    explain_losses(&plan, &report).await;
    if chaos.random.is_some()
        && let Err(error) = wait_until_sessions_end(&plan).await
    {
        report.verdict = Verdict::Fail;
        report.reason = format!("{error:#}; {}", report.reason);
    }
    if report.verdict != Verdict::Pass || chaos.keep_logs.is_some() {
        let to = chaos
            .keep_logs
            .as_ref()
            .map(|to| to.join(format!("{}-{}", job.testbed.name, job.seed)));
        files::save_logs(&plan.dir(), to.as_deref(), &plan.run);
    }
    down::remove(&plan.run).await.context("removing the lab")?;
    *current_run.borrow_mut() = None;
    println!(
        "{} (seed {}): {}: {}",
        job.testbed.name,
        job.seed,
        verdict_label(report.verdict),
        report.reason
    );
    Ok(report)
}

/// Waits until the sessions of the clients, which have exited, have ended.
async fn wait_until_sessions_end(plan: &Plan) -> Result<()> {
    let director = plan.directors().next().context("the lab has no director")?;
    until_every("no session is left", SESSIONS_TIMEOUT, Duration::from_secs(2), async || {
        let list = cluster::holdfast(plan, director, &["session", "list"]).await?;
        let SessionList { sessions, missing, .. } = serde_json::from_str(&list)?;
        ensure!(missing.is_empty(), "no answer from {missing:?}");
        ensure!(sessions.is_empty(), "{} remain, such as {:?}", sessions.len(), sessions[0]);
        Ok(())
    })
    .await
}

/// Runs `holdfast explain` for a few connections whose loss was not permitted, starting with the last step. Saves the
/// output next to the first director's logs.
async fn explain_losses(plan: &Plan, report: &Report) {
    let Some(director) = plan.directors().next() else { return };
    let losses = report.steps.iter().rev().flat_map(|step| &step.lost);
    let clients = losses.filter(|lost| !lost.permitted).filter_map(|l| Some((l.client?, l.vip)));
    for (client, vip) in clients.take(EXPLAINED_LOSSES) {
        let args = ["explain", &client.to_string(), &vip.to_string()];
        let output = cluster::holdfast_within(plan, director, &args, EXPLAIN_TIMEOUT).await;
        let file = plan.dir().join(director.name()).join(format!("lost-{}.json", client.port()));
        // Ignore write errors, because the report is complete without these files.
        let _ = std::fs::write(file, output.unwrap_or_else(|error| format!("{error:#}\n")));
    }
}

fn write(chaos: &Chaos, report: &MatrixReport) -> Result<()> {
    if let Some(file) = &chaos.report {
        files::write_as_sudo_user(file, &(serde_json::to_string_pretty(report)? + "\n"))?;
    }
    page(chaos)
        .map_or(Ok(()), |page| files::write_as_sudo_user(&page, &html::render_matrix(report)))
}

/// The path of the HTML report, if one is written.
fn page(chaos: &Chaos) -> Option<PathBuf> {
    chaos.html.clone().or_else(|| chaos.report.as_deref().map(html::default_path))
}

fn list(faults: &[StepName]) -> String {
    faults.iter().map(|f| f.name()).collect::<Vec<_>>().join(", ")
}

/// Like `list`, but formatted for a command line.
fn joined(faults: &[StepName]) -> String {
    list(faults).replace(", ", ",")
}

/// The command that repeats the matrix.
fn command(chaos: &Chaos, repro: &ReproCommand) -> String {
    let seeds = match chaos.seed {
        Some(seed) => ("SEED", seed.to_string()),
        None => ("SEEDS", chaos.seeds.to_string()),
    };
    repro.command(&[seeds, ("FAULTS", joined(&chaos.faults))])
}

/// Combines the reports of all runs.
fn combine(command: &str, runs: &[Report], took_ms: u64) -> MatrixReport {
    let mut faults: Vec<FaultReport> = Vec::new();
    for step in runs.iter().flat_map(|r| &r.steps) {
        let at = faults.iter().position(|f| f.name == step.name).unwrap_or_else(|| {
            let ages = Age::ALL.map(|age| AgeReport {
                excess: Some(0),
                ..AgeReport::new(age, rule(step.name, age).text())
            });
            faults.push(FaultReport {
                name: step.name,
                description: description(step.name).into(),
                runs: 0,
                happened: 0,
                ages: ages.into(),
                eligible: 0,
                lost: 0,
                modes: Vec::new(),
            });
            faults.len() - 1
        });
        let fault = &mut faults[at];
        fault.runs += 1;
        fault.happened += u64::from(step.happened);
        for (sum, age) in fault.ages.iter_mut().zip(&step.ages) {
            sum.add(age);
        }
        fault.eligible += step.cohorts.iter().map(|c| c.eligible).sum::<u64>();
        fault.lost += step.cohorts.iter().map(|c| c.eligible - c.survived).sum::<u64>();
        let mut modes = ModeCounts::default();
        modes.add(&fault.modes);
        modes.add(&step.modes);
        fault.modes = modes.into_reports();
    }
    let verdict = runs.iter().map(|r| r.verdict).fold(Verdict::Pass, Verdict::worse);
    let mut bad: Vec<&Report> = runs.iter().filter(|r| r.verdict != Verdict::Pass).collect();
    // List the failed runs before the inconclusive ones.
    bad.sort_by_key(|r| r.verdict != Verdict::Fail);
    let reasons: Vec<String> = bad
        .iter()
        .map(|r| format!("seed {}, {}: {}: {}", r.seed, r.lab, verdict_label(r.verdict), r.reason))
        .collect();
    let reason = if reasons.is_empty() {
        let happened: u64 = faults.iter().map(|f| f.happened).sum();
        let mut totals = LossTotals::default();
        for f in faults.iter() {
            totals.add(f.name, &f.ages);
        }
        format!(
            "{happened} faults, and no connection that had to survive was lost{}{}",
            totals.reason_suffix(),
            crate::scenario::web::summary(runs.iter().flat_map(|run| &run.steps))
        )
    } else {
        reasons.join("; ")
    };
    let (command, runs) = (command.to_owned(), runs.to_vec());
    MatrixReport { verdict, reason, command, took_ms, faults, runs }
}

/// Formats the report of the matrix as text.
fn render(report: &MatrixReport) -> String {
    let mut rows = vec![AGE_HEAD.map(str::to_owned).to_vec()];
    for fault in &report.faults {
        let runs = format!("{} of {}", fault.happened, fault.runs);
        rows.extend(age_rows(fault.name.name(), &runs, &fault.ages));
    }
    let mut text = String::from(AGE_INTRO);
    text += &aligned(&rows);
    text += &by_mode(report.faults.iter().map(|f| (f.name.name(), f.modes.as_slice())));
    text += &crate::scenario::fast_lane::render(report.runs.iter().map(|run| &run.fast_lane));
    text += &crate::scenario::table::queries(report.runs.iter().flat_map(|run| &run.steps));
    text += &crate::scenario::table::web(report.runs.iter().flat_map(|run| &run.steps));
    let permitted = report.faults.iter().flat_map(|fault| {
        let is_permitted = |a: &&AgeReport| matches!(rule(fault.name, a.age), LossRule::AtRisk(_));
        let ages = fault.ages.iter().filter(|a| a.lost > 0).filter(is_permitted);
        ages.map(|a| format!("{}, {}: {}", fault.name.name(), a.age.name(), a.rule))
    });
    for line in permitted {
        writeln!(text, "\n{line}").ok();
    }
    for fault in &report.faults {
        if let Some(line) = unconnected(&fault.ages) {
            writeln!(text, "\n{}: {line}", fault.name.name()).ok();
        }
    }
    let took = report.took_ms / 1000;
    writeln!(text, "\n{}: {} ({took} s)", verdict_label(report.verdict), report.reason).ok();
    let commit = report.runs.first().map_or("", |r| r.environment.commit.as_str());
    writeln!(text, "To reproduce, run {}: {}", describe_checkout(commit), report.command).ok();
    // Also print the command for each lab that did not pass, because one lab takes minutes and all labs take hours.
    for bad in report.runs.iter().filter(|r| r.verdict != Verdict::Pass && report.runs.len() > 1) {
        let Report { seed, lab, environment, .. } = bad;
        writeln!(text, "To run only lab {lab} with seed {seed}: {}", environment.command).ok();
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Action, Arguments};
    use crate::scenario::report::StepReport;

    fn arguments(text: &[&str]) -> Chaos {
        let line = ["holdfast-chaos", "chaos"].iter().chain(text);
        match Arguments::try_parse_from(line).unwrap().action {
            Action::Chaos(chaos) => chaos,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn make_passes_directors_and_copies() {
        let line = make_arguments("make chaos DIRECTORS=6 COPIES=3");
        let chaos = arguments(&Vec::from_iter(line.iter().map(String::as_str)));
        assert_eq!(
            (chaos.directors, chaos.lab_options().session_copies),
            (Some(6), Some("3".into()))
        );
    }

    /// The arguments that `make` would pass to the program, taken from a dry run.
    fn make_arguments(command: &str) -> Vec<String> {
        let text = command.strip_prefix("make ").unwrap();
        let mut make = std::process::Command::new("sh");
        make.arg("-c").arg(format!("make --dry-run {text}"));
        make.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        // Clear the variables inherited from a `make` that may be running this test.
        for variable in [
            "MAKEFLAGS",
            "MFLAGS",
            "MAKELEVEL",
            "SEED",
            "SEEDS",
            "FAULTS",
            "ARGS",
            "DIRECTORS",
            "COPIES",
        ] {
            make.env_remove(variable);
        }
        let output = make.output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        let line = output.lines().find(|l| l.contains("holdfast-chaos chaos ")).expect(&output);
        let (_, line) = line.split_once("holdfast-chaos chaos ").unwrap();
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn printed_make_command_reproduces_the_settings() {
        for input in [
            &["--faults", "one-way,kill-all", "--seed", "3", "--young", "200"][..],
            &["--seeds", "5", "--report", "elsewhere.json"],
            &[],
        ] {
            let chaos = arguments(input);
            let text = ["holdfast-chaos", "chaos"].iter().chain(input).map(|w| (*w).to_owned());
            let command = command(&chaos, &ReproCommand::from_args("chaos", text));
            let make_arguments = make_arguments(&command);
            let repro = arguments(&make_arguments.iter().map(String::as_str).collect::<Vec<_>>());
            let settings = |c: &Chaos| (c.faults.clone(), c.seed, c.seeds, c.young, c.directors);
            assert_eq!(settings(&repro), settings(&chaos), "{command}: {make_arguments:?}");
            assert!(repro.commit.is_some() && repro.report.is_some(), "{make_arguments:?}");
        }
    }

    #[test]
    fn invalid_command_line_is_rejected() {
        for wrong in
            [&["--seed", "1", "--seeds", "2"][..], &["--faults", "flood"], &["--seeds", "x"]]
        {
            let line = ["holdfast-chaos", "chaos"].iter().chain(wrong);
            assert!(Arguments::try_parse_from(line).is_err(), "{wrong:?}");
        }
    }

    fn run(seed: u64, verdict: Verdict, lost: u64) -> Report {
        let mut young = AgeReport::new(Age::Young, String::new());
        young.eligible = 1_000;
        young.lost = lost;
        let long = AgeReport::new(Age::Long, String::new());
        let step = StepReport { ages: vec![long, young], ..StepReport::test_crash() };
        let (reason, lab) = ("so".into(), "three".into());
        let (commit, command) = ("0123456789ab".into(), format!("make chaos SEED={seed}"));
        let environment = Environment { commit, command, ..Environment::default() };
        let steps = vec![step];
        Report { verdict, reason, seed, took_ms: 1, lab, environment, steps, ..Report::default() }
    }

    #[test]
    fn combined_report_sums_seeds_and_takes_worst_verdict() {
        let input = "make chaos SEEDS=2";
        let all = combine(input, &[run(1, Verdict::Pass, 0), run(2, Verdict::Unknown, 0)], 5);
        assert_eq!(all.verdict, Verdict::Unknown);
        assert_eq!(all.reason, "seed 2, three: UNKNOWN: so");
        assert_eq!(all.faults[0].ages[1].bound, Some(0.0015));
        let text = render(&all);
        assert!(text.contains("2 of 2") && text.contains("< 0.15 %"), "{text}");
        let (whole, lab) =
            ("commit 0123456789ab: make chaos SEEDS=2\n", "seed 2: make chaos SEED=2\n");
        assert!(text.contains(whole) && text.ends_with(lab), "{text}");
        assert!(!text.contains("make chaos SEED=1"), "a lab that passed needs no command: {text}");
        let failed = combine(input, &[run(1, Verdict::Fail, 3), run(2, Verdict::Unknown, 0)], 5);
        assert_eq!((failed.verdict, failed.faults[0].ages[1].lost), (Verdict::Fail, 3));
        let order = combine(input, &[run(1, Verdict::Unknown, 0), run(2, Verdict::Fail, 3)], 5);
        assert_eq!(order.reason, "seed 2, three: FAIL: so; seed 1, three: UNKNOWN: so");
        let passed = combine(input, &[run(1, Verdict::Pass, 0)], 5);
        assert_eq!(passed.reason, "1 faults, and no connection that had to survive was lost");
        // One loss exceeds the limit if fewer than a thousand connections moved in that run. Connections that moved
        // in runs with other seeds do not raise the limit.
        let share = |seed, moved, lost, excess| {
            let mut run = run(seed, Verdict::Fail, lost);
            run.steps[0].ages[0].excess = Some(0);
            let young = &mut run.steps[0].ages[1];
            *young = AgeReport { moved, moved_lost: lost, excess: Some(excess), ..young.clone() };
            run
        };
        let sum = combine(input, &[share(1, 900, 1, 1), share(2, 900, 0, 0)], 5);
        assert_eq!(sum.faults[0].ages[1].excess, Some(1));
        let mut all = run(1, Verdict::Pass, 400);
        all.steps[0].name = StepName::KillAll;
        all.steps[0].ages[1].excess = Some(0);
        let permitted = combine(input, &[all], 5).reason;
        let text = "was lost; 400 more were lost, which is permitted: 400 in kill-all (all daemons were killed";
        assert!(permitted.contains(text), "{permitted}");
    }
}
