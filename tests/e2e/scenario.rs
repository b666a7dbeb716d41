//! Runs the negative controls of the demo scenario (`holdfast-chaos demo`), which injects faults into a lab under real
//! traffic.
//!
//! A *pass* is meaningful only if the scenario can also report the other two verdicts. A run without replication must
//! therefore fail, and a run without a fault must end as *unknown*.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_chaos::scenario::report::{MatrixReport, Report, Verdict};
use holdfast_tests::{binary, pauses, run};

const DEADLINE: Duration = Duration::from_secs(600);

/// Runs `holdfast-chaos` with a command that creates one lab, checks its verdict, and returns the lab's report.
pub fn expect(verdict: Verdict, command: &str, arguments: &[&str]) -> Result<Report> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("report.json");
    let mut chaos = Command::new(binary("holdfast-chaos"));
    chaos.args(command.split(' ')).args(arguments);
    chaos.args(command.starts_with("demo").then_some("--verbose"));
    let output = run(chaos.arg("--report").arg(&path), DEADLINE)?;
    println!("{}{}", output.stdout, output.stderr);
    let text = std::fs::read_to_string(path).context("the run wrote no report")?;
    let report: Report = if command.starts_with("chaos") {
        serde_json::from_str::<MatrixReport>(&text)?.runs.remove(0)
    } else {
        serde_json::from_str(&text)?
    };
    pauses::classify(report.verdict != verdict && report.failed_in_pauses());
    ensure!(report.verdict == verdict, "{:?}: {}", report.verdict, report.reason);
    assert_eq!(output.code, i32::from(verdict.exit_code()));
    Ok(report)
}

const CRASH: &str = "demo --steps kill-daemon --young 420";

#[test]
fn verdict_is_fail_without_replication() -> Result<()> {
    let report = expect(Verdict::Fail, CRASH, &["--seed", "12", "--control", "never"])?;
    assert!(report.steps[0].cohorts.iter().any(|cohort| cohort.survived < cohort.eligible));
    Ok(())
}

#[test]
fn verdict_is_unknown_without_fault() -> Result<()> {
    let report = expect(Verdict::Unknown, CRASH, &["--seed", "13", "--no-inject"])?;
    assert!(!report.steps[0].happened);
    Ok(())
}
