//! Tests a rolling upgrade from an older release of Holdfast to the current release, and the downgrade back. The
//! command `holdfast-chaos demo` performs both steps under client traffic and reports any lost connections.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_tests::{binary, older_release, run};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(400);

#[test]
fn upgrade_and_downgrade_lose_no_connection() -> Result<()> {
    let older = older_release()?;
    let chaos = binary("holdfast-chaos");
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("report.json");
    let finished = run(
        Command::new(&chaos)
            .args(["demo", "--steps", "upgrade,downgrade", "--young", "280", "--seed", "31"])
            .args(["--older-bin-dir", &older, "--bin-dir"])
            .arg(chaos.parent().context("the binary's path has no parent")?)
            .arg("--report")
            .arg(&path),
        DEADLINE,
    )?;
    println!("{}", finished.stdout);
    let text = std::fs::read_to_string(&path).context("the scenario wrote no report")?;
    let report: Value = serde_json::from_str(&text)?;
    assert_eq!(finished.code, 0, "{report:#}\n{}", finished.stderr);
    assert_eq!(report["verdict"], "pass");
    for (step, name) in report["steps"]
        .as_array()
        .context("the report has no steps")?
        .iter()
        .zip(["upgrade", "downgrade"])
    {
        assert_eq!(step["name"], name);
        assert!(step["eligible_taken_over"].as_u64() >= Some(40), "{step:#}");
        for age in step["ages"].as_array().context("the step has no results by age")? {
            assert_eq!((&age["lost"], &age["wrong_backend"]), (&0.into(), &0.into()), "{step:#}");
        }
    }
    Ok(())
}
