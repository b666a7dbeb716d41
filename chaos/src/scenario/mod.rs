//! Runs a scenario: creates a lab, starts traffic, runs the steps in sequence and computes a verdict.
//!
//! Each step waits for protection, injects its fault, waits for the router and the clients, repairs the fault, lets the
//! cluster settle, and is then evaluated. A phase without faults measures the normal stalls.
//!
//! The router's choice of a director depends only on a connection's ports. The scenario looks up that choice in the
//! router's kernel, to aim connections at the director that will fail and to detect moves. Partitions are packet filter
//! rules, whose counters prove that packets were dropped.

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
pub mod overview;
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
pub mod verdict;
pub mod web;

use anyhow::{Context, Result};
use holdfast_schema::config::parse_millis;

use crate::lab::{self, Plan};
use crate::pauses::{self, Pauses};
use progress::Progress;
use report::{Report, Timeline, Verdict};
use run::{Run, RunResults, Settings};
use steps::StepName;

/// Returns the age, in milliseconds, from which a connection counts as replicated. With replication disabled (`never`),
/// the default of 3 s applies, because such a run is meant to show that connections of that age are then lost.
pub(crate) fn replicate_after_ms(text: &str) -> Result<u64> {
    if text == "never" {
        return Ok(3_000);
    }
    let ms = parse_millis(text).with_context(|| format!("--replicate-after {text}"))?;
    Ok(u64::from(ms))
}

/// Creates the lab of `plan`, runs the steps in it, and evaluates them.
pub(crate) async fn run_scenario(
    plan: Plan,
    settings: Settings,
    steps: Vec<StepName>,
    progress: Progress,
    began_ms: u64,
) -> Result<Report> {
    pauses::watch();
    progress.println(&format!(
        "starting lab {} with {} directors (load balancers) and {} backends",
        plan.run,
        plan.directors.len(),
        plan.backends
    ));
    lab::create(&plan, &|text| progress.detail(text)).await?;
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
    let failure = run_phases(&mut run, steps, settings.baseline_last).await.err();
    if let Some(error) = &failure {
        run.progress.println(&format!("error: {error:#}"));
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

async fn run_phases(run: &mut Run, steps: Vec<StepName>, baseline_last: bool) -> Result<()> {
    if !baseline_last {
        run.run_baseline().await?;
    }
    for step in steps {
        run.step(step).await.with_context(|| format!("in {}", step.name()))?;
    }
    if baseline_last {
        run.run_baseline().await?;
    }
    run.wind_down().await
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
