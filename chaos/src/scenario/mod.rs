//! Runs a scenario: creates a lab, starts traffic, runs the steps in sequence and computes a verdict.

pub mod ages;
pub mod bounds;
pub mod burst;
pub mod clients;
pub mod crash_spacing;
pub mod draws;
pub mod environment;
pub mod facts;
pub mod failover;
pub mod fast_lane;
pub mod faults;
pub mod inject;
pub mod loss_totals;
pub mod matrix;
pub mod progress;
pub mod queries;
pub mod releases;
pub mod report;
pub mod reproduce;
pub mod run;
pub mod sampler;
pub mod series;
mod status_check;
pub mod steps;
pub mod summary;
pub mod table;
mod testbeds;
pub mod verdict;
pub mod wait;
pub mod web;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use holdfast_schema::config::parse_millis;

use crate::args::{Control, Demo, Workload};
use crate::clock::now_ms;
use crate::doctor;
use crate::files;
use crate::html;
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::{self, Plan, describe, down};
use crate::pauses::{self, Pauses};
use burst::YoungLoad;
use progress::Progress;
use report::{Environment, Report, Timeline, Verdict};
use reproduce::ReproCommand;
use run::{Run, RunResults, Settings};
use steps::StepName;

/// Creates a lab, runs the scenario, reports the results and cleans up.
pub async fn demo(demo: Demo) -> Result<ExitCode> {
    let began_ms = now_ms();
    if let Some(file) = &demo.report {
        // Remove an old report first, so that it cannot be mistaken for the result of this run.
        files::remove(file)?;
    }
    let page = demo.html.clone().or_else(|| demo.report.as_deref().map(html::default_path));
    if let Some(page) = &page {
        files::remove(page)?;
    }
    let mut options = demo.options.clone();
    if demo.control == Some(Control::Never) {
        options.replicate_after = "never".into();
    }
    let settings = Settings {
        seed: demo.seed,
        inject: !demo.no_inject,
        kill_proxies: demo.control == Some(Control::KillProxies),
        prometheus: demo.prometheus,
        replicate_after_ms: replicate_after_ms(&options.replicate_after)?,
        young: YoungLoad::for_demo(demo.young),
    };
    options.hooks.get_or_insert(crate::lab::Hooks::Mixed);
    // The default demo uses two routers, unless it includes an older release or all forwarding modes. Older releases
    // and two of the modes work only with one router.
    let is_default = demo.steps.is_empty() && !options.modes && options.older_bin_dir.is_none();
    if is_default || demo.steps.iter().any(|step| step.breaks_path()) {
        options.topology.get_or_insert(lab::Topology::TwoRouters);
    }
    let plan = crate::program::lab_spec(&options, true)?.plan()?;
    let mut steps = demo.steps.clone();
    if steps.is_empty() {
        steps.extend(StepName::DEMO.into_iter().chain([
            StepName::Partition,
            StepName::LoseRouter,
            StepName::LoseRack,
        ]));
        steps.retain(|step| step.check_topology("", plan.topology).is_ok());
    }
    if let Some(step) = steps.iter().find(|s| s.needs_matrix_lab()) {
        bail!(
            "--steps: {0} needs a lab of the matrix: `holdfast-chaos chaos --faults {0}`",
            step.name()
        );
    }
    if let Some(step) = steps.iter().find(|s| s.changes_release() && plan.older_bin_dir.is_none()) {
        bail!(
            "--steps: {} needs the binaries of an older release: use --older-bin-dir DIR",
            step.name()
        );
    }
    if let Some(step) = steps.iter().find(|s| s.needs_proxies() && !plan.proxies) {
        bail!("--steps: {} needs a lab with proxies: use --proxies", step.name());
    }
    if settings.kill_proxies && !steps.contains(&StepName::UpgradeProxies) {
        bail!("--control kill-proxies affects only one step: use --steps upgrade-proxies");
    }
    steps.iter().try_for_each(|step| step.check_topology("--steps", plan.topology))?;
    steps::check("--steps", &steps, plan.directors.len())?;
    let planned = plan.clone();
    let repro = ReproCommand::from_args("demo", std::env::args());
    let command = repro.command(&[("SEED", demo.seed.to_string())]);
    let environment = environment::capture(&plan, demo.commit.as_deref(), command);
    let work = async move {
        crate::program::check_requirements().await?;
        Ok(run_scenario(planned, settings, steps, Progress::start(), began_ms).await)
    };
    let outcome = run_interruptible(work).await?;
    doctor::clean_up(!plan.made_netns_mount).await;
    let (report, code) = match outcome {
        Outcome::Done(Err(error)) if !plan.dir().exists() => return Err(error),
        Outcome::Done(Ok(Ok(report))) => {
            let code = report.verdict.exit_code();
            (Some(report), code)
        }
        Outcome::Done(Err(error) | Ok(Err(error))) => {
            eprintln!("error: {error:#}");
            let report = Report::aborted(&error, demo.seed, now_ms() - began_ms);
            (Some(report), Verdict::Unknown.exit_code())
        }
        Outcome::Interrupted(code) => (None, code),
    };
    let report = report.map(|report| {
        let load_after = environment::load();
        Report { environment: Environment { load_after, ..environment }, ..report }
    });
    if code != 0 && code < 128 || demo.keep_logs.is_some() {
        crate::program::save_logs(&plan.dir(), demo.keep_logs.as_deref(), &plan.run);
    }
    let removed = down::remove(&plan.run).await;
    let written = report
        .map_or(Ok(()), |report| output_report(&report, demo.report.as_deref(), page.as_deref()));
    // If the run did not pass, a cleanup error is only printed, so that the exit code keeps the verdict. If the run
    // passed, a cleanup error makes the command fail.
    match removed.and(written) {
        Err(error) if code != 0 => eprintln!("error: {error:#}"),
        result => result?,
    }
    Ok(ExitCode::from(code))
}

fn output_report(report: &Report, file: Option<&Path>, page: Option<&Path>) -> Result<()> {
    println!("{}", table::render(report));
    if let Some(file) = file {
        files::write_as_sudo_user(file, &(serde_json::to_string_pretty(report)? + "\n"))?;
        println!("Wrote the JSON report to {}.", file.display());
    }
    if let Some(page) = page {
        files::write_as_sudo_user(page, &html::render_run(report))?;
        println!("Wrote the HTML report to {}.", page.display());
    }
    Ok(())
}

/// Returns the age, in milliseconds, from which a connection must survive a crash. With replication disabled (`never`),
/// the default of 3 s applies, because such a run is meant to show that connections of that age are then lost.
fn replicate_after_ms(text: &str) -> Result<u64> {
    if text == "never" {
        return Ok(3_000);
    }
    let ms = parse_millis(text).with_context(|| format!("--replicate-after {text}"))?;
    Ok(u64::from(ms))
}

async fn run_scenario(
    plan: Plan,
    settings: Settings,
    steps: Vec<StepName>,
    progress: Progress,
    began_ms: u64,
) -> Result<Report> {
    pauses::watch();
    progress.println(&format!(
        "creating lab {}: {} directors, {} backends, {} clients",
        plan.run,
        plan.directors.len(),
        plan.backends,
        plan.clients().count()
    ));
    lab::create(&plan, &|text| progress.println(text)).await?;
    if settings.prometheus {
        let consoles = lab::prometheus::start(&plan).await?;
        progress.println(&format!("the consoles are at {consoles}"));
    }
    let mut run = Run::begin(plan, settings, progress, began_ms).await?;
    // Send DNS-like UDP queries only in labs that have all forwarding modes, such as those of the `chaos` command.
    if run.plan.modes {
        run.begin_queries().await?;
    }
    if run.plan.proxies {
        run.begin_web().await?;
    }
    let mut failure = run.run_baseline().await.err();
    for step in steps {
        if failure.is_none()
            && let Err(error) = run.step(step).await
        {
            failure = Some(error.context(format!("in {}", step.name())));
        }
    }
    if failure.is_none() {
        failure = run.wind_down().await.err();
    }
    run.read_final_releases().await;
    let mut report = build_report(run.end().await?);
    if let Some(error) = failure {
        // An aborted run still fails if it had already lost connections. Otherwise its verdict is unknown.
        if report.verdict == Verdict::Pass {
            report.verdict = Verdict::Unknown;
        }
        report.reason = format!("the run was aborted: {error:#}; {}", report.reason);
    }
    Ok(report)
}

fn build_report(ended: RunResults) -> Report {
    let RunResults { records, queries, web, facts, params, baseline, histories, busy, fast_lane } =
        ended;
    let series = series::timeline(&records, &facts, &params, &baseline);
    let pauses = Pauses::measured().since(params.began_ms);
    let timeline = Timeline { directors: histories, busy, pauses, ..series };
    let stalls = series::stalls(&records, &facts, &params, &baseline);
    let mut report =
        Report { timeline, stalls, fast_lane, ..verdict::evaluate(&records, &facts, &params) };
    if let Some(log) = queries {
        queries::evaluate(&mut report, &log, &facts);
    }
    if let Some(traffic) = web {
        traffic.evaluate(&mut report, &facts);
    }
    report
}

/// Runs the scenario's traffic against a running lab, without faults.
pub async fn workload_only(workload: Workload) -> Result<ExitCode> {
    let description = describe::read(&workload.lab)?;
    let plan = Plan::load(&description.run)
        .with_context(|| format!("lab {} no longer exists", description.run))?;
    let records_file = workload.records.clone();
    let work = async move {
        let settings = Settings {
            seed: 0,
            inject: false,
            kill_proxies: false,
            prometheus: false,
            replicate_after_ms: replicate_after_ms(&plan.replicate_after)?,
            young: YoungLoad::for_demo(0),
        };
        let mut run = Run::begin(plan, settings, Progress::start(), now_ms()).await?;
        run.traffic_for(workload.seconds * 1000).await
    };
    match run_interruptible(work).await? {
        Outcome::Done(result) => {
            let (now, records) = result?;
            let lost = print_records(&records, now);
            if let Some(file) = records_file {
                write_records(&file, &records)?;
            }
            Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Outcome::Interrupted(code) => Ok(ExitCode::from(code)),
    }
}

fn write_records(file: &Path, records: &[crate::workload::record::Record]) -> Result<()> {
    files::write_as_sudo_user(file, &serde_json::to_string(records)?)
}

/// Prints a summary of the connections and returns the number lost.
fn print_records(records: &[crate::workload::record::Record], now: u64) -> usize {
    let lost: Vec<_> = records.iter().filter(|r| r.lost_ms(now).is_some()).collect();
    let stalls = records.iter().map(|r| r.worst_stall_ms(0, u64::MAX, now)).collect();
    let stalls = report::Stalls::from_values(stalls);
    println!(
        "{} connections, {} lost; stall p50 {} ms, p99 {} ms, max {} ms",
        records.len(),
        lost.len(),
        stalls.p50,
        stalls.p99,
        stalls.max
    );
    for record in lost.iter().take(20) {
        println!("  {} to {}: {}", record.cohort.name(), record.remote, record.loss_reason());
    }
    lost.len()
}
