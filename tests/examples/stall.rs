//! Measures how long connections stall when a daemon is killed, with IPv4 NAT, with IPv6, and with all forwarding modes.
//!
//! ```text
//! stall [--rounds MIN-MAX]      (as root)
//! ```
//!
//! Each measurement runs the demo's step `kill-daemon`, and takes the 99th percentile of the stalls from its report.
//!
//! The manual's figures are medians of three runs.
//!
//! The stalls in `docs/concepts/protection.md` are from `make demo` and `make chaos`, with a release build and a
//! `guard-timeout` of 150 or 200 ms. After a crash, the traffic moves within 100 ms. A lost packet costs a
//! retransmission, 0.2 s or more, but loss is rare if only the daemon fails. Stalls with several routers can be longer.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use holdfast_tests::rounds::{Rounds, Summary, print_row};
use holdfast_tests::{binary, run, temp_dir};

/// Each kind of traffic, with its options of `holdfast-chaos demo` and its target.
const TRAFFIC: [(&str, &[&str], &str); 3] = [
    ("IPv4 NAT", &[], ""),
    ("IPv6", &["--families", "ipv6"], "as IPv4 NAT"),
    ("all modes, including DSR", &["--modes"], "as IPv4 NAT"),
];

fn stall_ms(options: &[&str], seed: usize) -> Result<f64> {
    let dir = temp_dir()?;
    let file = dir.path().join("report.json");
    let mut demo = Command::new(binary("holdfast-chaos"));
    demo.args(["demo", "--steps", "kill-daemon", "--seed", &seed.to_string()]).args(options);
    run(demo.arg("--report").arg(&file), Duration::from_secs(300))?.ok()?;
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(file)?)?;
    report["steps"][0]["stall_ms"]["p99"].as_f64().context("the report has no stalls")
}

fn main() -> Result<()> {
    let rounds = match &Vec::from_iter(std::env::args().skip(1))[..] {
        [] => Rounds { min: 3, max: 5 },
        [option, value] if option == "--rounds" => {
            Rounds::parse(value).map_err(anyhow::Error::msg)?
        }
        _ => bail!("usage: stall [--rounds MIN-MAX]"),
    };
    let mut stalls = TRAFFIC.map(|_| Vec::new());
    while rounds.continues(stalls[0].len(), || {
        stalls.iter().all(|all| Summary::of(all.clone()).is_narrow())
    }) {
        for ((name, options, _), all) in TRAFFIC.into_iter().zip(&mut stalls) {
            all.push(stall_ms(options, all.len() + 1).context(name)?);
        }
    }
    for ((name, _, target), all) in TRAFFIC.into_iter().zip(stalls) {
        print_row(
            &format!("stall when a daemon is killed, {name}, ms"),
            target,
            Summary::of(all),
            0,
        );
    }
    Ok(())
}
