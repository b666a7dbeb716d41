//! Enrols and starts a `holdfast-proxy` on each director's machine. A proxy has the name of its director, and runs as
//! an unprivileged user.
//!
//! Each proxy has one thread and `--drain-timeout 5s`. The certificate `lab` covers `lab.test`, `*.lab.test`, and the
//! full-NAT and spare VIPs; curl trusts it in `lab shell`.

use std::fs::Permissions;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::certificate::{self, Certificate};
use super::cluster::{self, holdfast, last_lines};
use super::plan::{Machine, Plan};
use super::shared_subnet;
use super::spawn::{Priority, alive, spawn};
use crate::command::{DEFAULT_TIMEOUT, in_netns, run_in, run_within};
use crate::wait::until;

/// The name of the proxy's binary.
pub const PROGRAM: &str = "holdfast-proxy";
/// The time after which a draining proxy closes its remaining connections, in milliseconds.
pub const DRAIN_TIMEOUT_MS: u64 = 5_000;
const TRAFFIC_PORT: u16 = 7080;
const STATUS_PORT: u16 = 7081;
const USER: &str = "nobody";

/// The address to which directors send a proxy's connections.
pub fn address(machine: Machine) -> SocketAddr {
    (machine.addr(), TRAFFIC_PORT).into()
}

/// The address of a proxy's metrics and health page.
pub fn status_address(machine: Machine) -> SocketAddr {
    (machine.addr(), STATUS_PORT).into()
}

/// A proxy's state directory.
pub fn state_dir(plan: &Plan, machine: Machine) -> PathBuf {
    plan.file(&machine.name(), "proxy")
}

/// The file that receives a proxy's output.
pub fn log(plan: &Plan, machine: Machine) -> PathBuf {
    plan.file(&machine.name(), "holdfast-proxy.log")
}

/// The addresses from which a machine's proxy may connect to backends.
pub fn sources(machine: Machine) -> [IpAddr; 4] {
    let [lan, lan6] = shared_subnet::addresses(machine);
    [machine.addr().into(), machine.addr6().into(), lan, lan6]
}

/// The PID of the process that accepts a proxy's connections. An upgrade changes it.
pub fn pid(plan: &Plan, machine: Machine) -> Result<u32> {
    let file = state_dir(plan, machine).join("pid");
    let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    let pid = text.trim().parse().with_context(|| format!("{} has no PID", file.display()))?;
    ensure!(alive(pid), "the proxy on {} is not running", machine.name());
    Ok(pid)
}

/// Stores the lab's certificate, and adds a proxy to each director's machine.
pub async fn create(plan: &Plan) -> Result<()> {
    let first = plan.directors().next().context("the lab has no director")?;
    install(plan, plan.older_bin_dir.as_ref().unwrap_or(&plan.bin_dir)).await?;
    Certificate::of(plan).create_ca()?;
    store_new_certificate(plan, first, "add").await?;
    for machine in plan.directors() {
        add(plan, first, machine).await?;
    }
    wait_until_serving(plan, first).await?;
    cluster::wait_until(plan, cluster::Readiness::Serving, cluster::SETTLE_TIMEOUT).await
}

/// Waits until the director `at` reports that the proxies of all undrained machines serve.
pub async fn wait_until_serving(plan: &Plan, at: Machine) -> Result<()> {
    until("the proxies serve", cluster::SETTLE_TIMEOUT, async || {
        let list: Value = serde_json::from_str(&holdfast(plan, at, &["proxy", "list"]).await?)?;
        let proxies = list["proxies"].as_array().context("the list has no proxies")?;
        let is_steady = |proxy: &Value| proxy["state"] == "serving" || proxy["state"] == "drained";
        ensure!(proxies.iter().all(is_steady), "{list}");
        Ok(())
    })
    .await
}

/// Issues a certificate and passes it to `holdfast certificate VERB` on the director `at`.
pub async fn store_new_certificate(plan: &Plan, at: Machine, verb: &str) -> Result<()> {
    let files = Certificate::of(plan);
    files.issue()?;
    let (chain, key) = (text(&files.chain), text(&files.key));
    let args = ["certificate", verb, certificate::NAME, "--chain", &chain, "--key", &key];
    holdfast(plan, at, &args).await.map(drop)
}

/// Copies the binary into the lab's directory, because the proxy's user may be unable to read the build directory. Like
/// a package manager, this replaces the file and leaves running processes alone.
pub async fn install(plan: &Plan, bin_dir: &Path) -> Result<()> {
    let (from, to) = (text(&bin_dir.join(PROGRAM)), text(&installed(plan)));
    run_within(&["install", "-m", "755", &from, &to], None, DEFAULT_TIMEOUT).await.map(drop)
}

fn installed(plan: &Plan) -> PathBuf {
    plan.dir().join(PROGRAM)
}

/// Gets a token from the director `at`, and enrols and starts the proxy of `machine`.
pub async fn add(plan: &Plan, at: Machine, machine: Machine) -> Result<()> {
    let name = machine.name();
    // The umask may have denied the proxy's user access to these directories.
    for directory in [plan.dir(), plan.dir().join(&name)] {
        let mode = std::fs::metadata(&directory)?.permissions().mode();
        std::fs::set_permissions(&directory, Permissions::from_mode(mode | 0o011))?;
    }
    let output = holdfast(plan, at, &["proxy", "add", &name]).await?;
    let answer: Value = serde_json::from_str(&output).unwrap_or_default();
    let token = answer["token"].as_str();
    let token = token.with_context(|| format!("`holdfast proxy add` gave no token: {output}"))?;
    let (program, state) = (text(&installed(plan)), text(&state_dir(plan, machine)));
    let address = address(machine).to_string();
    let mut argv = vec![program.as_str(), "enrol", "--token-file", "-", "--address", &address];
    argv.extend(["--state-dir", &state, "--user", USER]);
    run_within(&in_netns(&plan.netns(machine), &argv), Some(token), DEFAULT_TIMEOUT).await?;
    start(plan, machine).await
}

/// Starts an enrolled proxy, and waits until it has a configuration.
pub async fn start(plan: &Plan, machine: Machine) -> Result<()> {
    let (program, state) = (text(&installed(plan)), text(&state_dir(plan, machine)));
    let access_logs = text(&plan.file(&machine.name(), "access-logs"));
    let drain_timeout = format!("{DRAIN_TIMEOUT_MS}ms");
    let files = plan.dir().display().to_string();
    let mut argv = vec![program.as_str(), "run", "--state-dir", &state, "--user", USER];
    argv.extend(["--files-dir", &files]);
    argv.extend(["--threads", "1", "--log-dir", &access_logs, "--drain-timeout", &drain_timeout]);
    let (netns, log) = (plan.netns(machine), log(plan, machine));
    let pid = spawn(&netns, &argv, Priority::Normal, &log, &[("RUST_BACKTRACE", "1")]).await?;
    let (exe, status) = (text(&std::env::current_exe()?), status_address(machine).to_string());
    let ready = until("the proxy is ready", DEFAULT_TIMEOUT, async || {
        if !alive(pid) {
            return Ok(false);
        }
        run_in(&netns, &[&exe, "fetch", &status, "/healthz"]).await.map(|_| true)
    });
    let ready = ready.await;
    let details = format!("{PROGRAM} on {}: {}", machine.name(), last_lines(&log, 12));
    ensure!(ready.context(details.clone())?, "the proxy has exited; {details}");
    Ok(())
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
