//! Tests `holdfast setup`, `router-config` and `doctor` on freshly installed machines.

mod bgp;
pub mod containers;
mod lan;
mod machine;
mod memory;
mod readme;
mod topologies;

use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::site::{Machine, Site, Sysctls};

const DEADLINE: Duration = Duration::from_secs(90);

/// Starts a web server on port 8080.
fn serve_http(machine: &Machine) -> Result<Background> {
    let script = "mkdir /var/www; echo served >/var/www/index.html; exec python3 -m http.server -d /var/www 8080";
    Background::start(&mut machine.command(script))
}

fn fetch(client: &Machine, host: &str) -> Result<()> {
    eventually(&format!("{host} serves a request"), DEADLINE, || {
        let body = client.ok(&format!("curl -fsS --max-time 2 http://{host}/"))?;
        ensure!(body == "served\n", "{body}");
        Ok(())
    })
}

/// The command for the next machine in the output of `holdfast setup`, with the printed token as its argument.
fn next_command(output: &str) -> Result<String> {
    let after = |start| output.lines().find_map(|line| line.trim().strip_prefix(start));
    let parts = after("hfj1-").zip(after("holdfast setup --join - "));
    let (token, options) = parts.with_context(|| format!("no command in {output}"))?;
    Ok(format!("holdfast setup --join hfj1-{token} {options}"))
}

/// The files below `/etc` and `/usr/local/sbin` that differ from the installation's, and the service commands so far.
fn snapshot(machine: &Machine) -> Result<String> {
    machine.ok(
        "find /run/etc/upper /etc/systemd /usr/local/sbin -type f -printf '%p %i %T@\\n' | sort; \
                cat /var/log/systemctl.log 2>/dev/null || true",
    )
}

/// Runs `holdfast doctor`, and checks that its exit code and its remedies agree with its findings. Returns the problems
/// and warnings, each as a line `SEVERITY CHECK: MESSAGE`.
fn faults(machine: &Machine, options: &str) -> Result<String> {
    let output = machine.run(&format!("holdfast doctor -o json {options}"))?;
    let report: Value =
        serde_json::from_str(&output.stdout).with_context(|| output.stderr.clone())?;
    let mut lines = String::new();
    for finding in report["findings"].as_array().context("no findings")? {
        let text = |key: &str| finding[key].as_str().unwrap_or_default();
        // A pause of the machine that runs the tests is reported for five minutes, and no test causes one.
        let is_pause = text("message").contains("was recently stalled");
        if ["problem", "warning"].contains(&text("severity")) && !is_pause {
            assert!(!text("remedy").is_empty(), "{finding}");
            lines += &format!("{} {}: {}\n", text("severity"), text("check"), text("message"));
        }
    }
    let has_problem = lines.lines().any(|line| line.starts_with("problem"));
    assert_eq!(output.code, if has_problem { 5 } else { 0 }, "{lines}");
    Ok(lines)
}

/// Waits until `holdfast doctor` reports a fault that begins with each of these texts.
fn wait_for_faults(machine: &Machine, options: &str, expected: &[&str]) -> Result<()> {
    eventually("doctor finds the faults", DEADLINE, || {
        let found = faults(machine, options)?;
        for text in expected {
            ensure!(
                found.lines().any(|line| line.starts_with(text)),
                "`{text}` is not among:\n{found}"
            );
        }
        Ok(())
    })
}

fn wait_until_faultless(machine: &Machine) -> Result<()> {
    eventually("doctor finds no fault", DEADLINE, || {
        let found = faults(machine, "")?;
        ensure!(found.is_empty(), "{found}");
        machine.ok("holdfast status --check").map(drop)
    })
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in:\n{text}");
}
