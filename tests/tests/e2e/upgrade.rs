//! Tests a rolling upgrade from an older release of Holdfast to the current release, and the downgrade back. The
//! command `holdfast-chaos demo` performs both steps under client traffic and reports any lost connections.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_tests::{binary, older_release, previous_release, run};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(400);

#[test]
fn upgrade_and_downgrade_lose_no_connection() -> Result<()> {
    check_steps(&older_release()?, "upgrade,downgrade", &[])
}

/// The old proxies serve with new directors, and the new proxies with old directors.
#[test]
fn previous_release_with_all_modes_loses_no_connection() -> Result<()> {
    let options = ["--modes", "--proxies", "--families", "both"];
    check_steps(&previous_release()?, "upgrade,upgrade-proxies,downgrade", &options)
}

#[test]
fn previous_release_on_a_lan_loses_no_connection() -> Result<()> {
    check_steps(&previous_release()?, "upgrade,downgrade", &["--lan"])
}

fn check_steps(older: &str, steps: &str, options: &[&str]) -> Result<()> {
    let chaos = binary("holdfast-chaos");
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("report.json");
    let finished = run(
        Command::new(&chaos)
            .args(["demo", "--steps", steps, "--young", "280", "--seed", "31"])
            .args(options)
            .args(["--older-bin-dir", older, "--bin-dir"])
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
    let reported = report["steps"].as_array().context("the report has no steps")?;
    assert!(
        reported.iter().map(|step| step["name"].as_str()).eq(steps.split(',').map(Some)),
        "{report:#}"
    );
    for step in reported.iter().filter(|step| step["name"] != "upgrade-proxies") {
        assert!(step["eligible_taken_over"].as_u64() >= Some(40), "{step:#}");
        for age in step["ages"].as_array().context("the step has no results by age")? {
            assert_eq!((&age["lost"], &age["wrong_backend"]), (&0.into(), &0.into()), "{step:#}");
        }
    }
    Ok(())
}
