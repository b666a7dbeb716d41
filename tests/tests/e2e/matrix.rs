//! Tests the command `holdfast-chaos chaos` (the fault matrix), which injects faults from a list into a lab under real
//! traffic. One test injects a single fault, and the other checks that invalid arguments are rejected.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_tests::{CommandOutput, binary, run};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(180);

fn chaos(arguments: &[&str]) -> Result<CommandOutput> {
    let chaos = binary("holdfast-chaos");
    let bin_dir = chaos.parent().context("the binary's path has no parent")?;
    run(Command::new(&chaos).args(["chaos", "--bin-dir"]).arg(bin_dir).args(arguments), DEADLINE)
}

/// The fault `reshuffle` makes the router send most connections, both new and old, to a different director while all
/// directors are up. A director that receives a packet of an unknown session must then ask the other directors for it.
#[test]
fn connections_survive_router_rehash() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("matrix.json");
    let file = path.display().to_string();
    let fault = ["--faults", "reshuffle", "--seed", "21", "--young", "280", "--report", &file];
    let finished = chaos(&fault)?;
    println!("{}", finished.stdout);
    let text = std::fs::read_to_string(&path).context("the matrix wrote no report")?;
    let report: Value = serde_json::from_str(&text)?;
    assert_eq!(finished.code, 0, "{report:#}\n{}", finished.stderr);
    assert_eq!(report["verdict"], "pass");
    let fault = &report["faults"][0];
    assert_eq!((&fault["name"], &fault["happened"]), (&"reshuffle".into(), &1.into()));
    for (age, min_moved) in [(0, 100), (1, 50)] {
        let age = &fault["ages"][age];
        assert!(age["moved"].as_u64() >= Some(min_moved), "{fault:#}");
        assert_eq!((&age["lost"], &age["wrong_backend"]), (&0.into(), &0.into()), "{fault:#}");
    }
    let modes = ["full-nat", "dnat", "dsr-l2", "dsr-ipip", "dsr-gre", "dsr-gue", "toa", "proxy-v2"];
    for (index, mode) in modes.iter().enumerate() {
        let result = &fault["modes"][index];
        assert_eq!((&result["mode"], &result["lost"]), (&(*mode).into(), &0.into()), "{fault:#}");
        assert!(result["taken_over"].as_u64() >= Some(1), "{fault:#}");
    }
    let shares = &report["runs"][0]["fast_lane"];
    for listener in &modes[1..] {
        assert!(shares[listener]["fast_lane"].as_u64() > Some(0), "{listener}: {shares:#}");
    }
    Ok(())
}

#[test]
fn invalid_arguments_are_refused_before_test_cluster_starts() -> Result<()> {
    for (arguments, word) in [
        (&["--faults", "flood"][..], "possible values"),
        (&["--faults", "undrain-node"], "put drain-node before it"),
        (&["--seed", "1", "--seeds", "2"], "cannot be used with"),
        (&["--seeds", "0"], "--seeds"),
        (&["--young", "9000"], "9000"),
    ] {
        let finished = chaos(arguments)?;
        assert_eq!(finished.code, 3, "{arguments:?}: {}", finished.stderr);
        assert!(finished.stderr.contains(word), "{arguments:?}: {}", finished.stderr);
    }
    Ok(())
}
