//! Implements the command `demo`.
//!
//! The demo has three directors behind two routers, three backends and a client that never reconnects. The client keeps
//! 340 long-lived TCP connections and UDP flows, and adds verified downloads and short connections. It opens about
//! 2,000 more connections in the three seconds before a crash, four in five of them through the director that will
//! fail, and 20 more UDP flows.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::args::{Control, Demo};
use crate::clock::now_ms;
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::{self, down};
use crate::scenario::burst::YoungLoad;
use crate::scenario::progress::Progress;
use crate::scenario::report::{Environment, Report, Verdict};
use crate::scenario::reproduce::ReproCommand;
use crate::scenario::run::Settings;
use crate::scenario::steps::{self, StepName};
use crate::scenario::{environment, overview, replicate_after_ms, run_scenario, table};
use crate::{doctor, files, html};

/// Creates a lab, runs the scenario, reports the results and cleans up.
pub async fn run(demo: Demo) -> Result<ExitCode> {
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
        baseline_last: demo.steps.is_empty(),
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
    let plan = options.spec(true)?.plan()?;
    let steps = if demo.steps.is_empty() {
        steps::demo(plan.topology, plan.directors.len())
    } else {
        demo.steps.clone()
    };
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
        doctor::require().await?;
        Ok(run_scenario(planned, settings, steps, Progress::start(demo.verbose), began_ms).await)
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
        files::save_logs(&plan.dir(), demo.keep_logs.as_deref(), &plan.run);
    }
    let removed = down::remove(&plan.run).await;
    let written = report.map_or(Ok(()), |report| output_report(&report, &demo, page.as_deref()));
    // If the run did not pass, a cleanup error is only printed, so that the exit code keeps the verdict. If the run
    // passed, a cleanup error makes the command fail.
    match removed.and(written) {
        Err(error) if code != 0 => eprintln!("error: {error:#}"),
        result => result?,
    }
    Ok(ExitCode::from(code))
}

fn output_report(report: &Report, demo: &Demo, page: Option<&Path>) -> Result<()> {
    print!("{}", if demo.verbose { table::render(report) } else { overview::render(report) });
    let file = demo.report.as_deref();
    if let Some(file) = file {
        files::write_as_sudo_user(file, &(serde_json::to_string_pretty(report)? + "\n"))?;
    }
    if let Some(page) = page {
        files::write_as_sudo_user(page, &html::render_run(report))?;
    }
    let written = Vec::from_iter(page.iter().chain(&file).map(|path| path.display().to_string()));
    if !written.is_empty() {
        println!("Details: {}", written.join(" and "));
    } else if !demo.verbose {
        println!("For details, run again with --verbose or --report FILE.");
    }
    Ok(())
}
