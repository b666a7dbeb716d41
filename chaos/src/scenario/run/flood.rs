//! Floods the listeners that carry the run's traffic. A flood starts before a step's burst of young connections, and
//! ends when the connections have resumed after the fault.
//!
//! A flood has 20,000 packets a second. If it reaches less than half of that rate, the verdict is `UNKNOWN`.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context, Result};
use tokio::process::Child;

use super::Run;
use crate::command::command;
use crate::lab::Plan;
use crate::lab::backends::{ECHO_PORT, UDP_PORT};
use crate::lab::plan::VIPS;
use crate::lab::spawn::LAUNCH_PREFIX;
use crate::lab::{flood, modes};
use crate::scenario::inject::Effect;
use crate::scenario::steps::StepName;
use crate::workload::flood::{FloodKind, FloodTotals, MAX_SECONDS, Target};

/// The total rate of all floods of a step, in packets per second.
const RATE: u32 = 20_000;

/// How long a flood runs before the step opens its burst of new connections, in milliseconds.
const LEAD_MS: u64 = 1_500;

/// The forwarding modes that are flooded in addition to full NAT. If all modes were flooded, each listener would
/// receive too few packets to start its flood defence.
const MODES: [&str; 3] = ["dnat", "dsr-l2", "dsr-ipip"];

/// Returns the echo listeners that a flood of this kind targets.
fn targets(plan: &Plan, kind: FloodKind) -> Vec<Target> {
    let is_udp = matches!(kind, FloodKind::Udp | FloodKind::Fragment);
    let (index, port) = if is_udp { (1, UDP_PORT) } else { (0, ECHO_PORT) };
    let full_nat = plan.families.vips().into_iter().skip(index).step_by(VIPS.len());
    let others =
        modes::variants(plan.topology).filter(|mode| plan.modes && MODES.contains(&mode.name));
    let vips = full_nat.chain(others.map(|mode| mode.vip.into()));
    vips.map(|vip| (kind, SocketAddr::new(plan.topology.vip(vip), port))).collect()
}

/// Sends a step's floods until standard input is closed, and prints their totals.
pub async fn send(run: &str, step: StepName) -> Result<()> {
    let plan = Plan::load(run)?;
    let targets = step.floods().iter().flat_map(|kind| targets(&plan, *kind)).collect();
    let flood = flood::start(&plan, targets, RATE, MAX_SECONDS).await?;
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    println!("{}", serde_json::to_string(&flood.stop()?)?);
    Ok(())
}

const AUTOGROUP: &str = "/proc/self/autogroup";

/// Gives this process the same CPU share as the other lab processes, so that it injects the fault on time. The field is
/// the previous nice value, which is restored on drop.
pub(super) struct CpuShare(String);

impl CpuShare {
    /// Raises this process's CPU share. Returns `None` if the system does not permit the change.
    fn raise() -> Option<CpuShare> {
        let group = std::fs::read_to_string(AUTOGROUP).ok()?;
        let previous = group.split_whitespace().last()?;
        std::fs::write(AUTOGROUP, "-10").ok().map(|()| CpuShare(previous.to_owned()))
    }
}

impl Drop for CpuShare {
    fn drop(&mut self) {
        let _ = std::fs::write(AUTOGROUP, &self.0);
    }
}

impl Run {
    /// Raises this process's CPU share, then lets the flood run for `LEAD_MS`.
    pub(super) async fn lead_with_flood(&mut self) -> Result<Option<CpuShare>> {
        let share = CpuShare::raise();
        self.watch_for(LEAD_MS).await?;
        Ok(share)
    }

    /// Starts the step's floods, if it has any. The sender is a process with the same CPU share as a daemon, so that
    /// busy daemons do not slow it down.
    pub(super) fn start_flood(&self, step: StepName) -> Result<Option<Child>> {
        if step.floods().is_empty() || !self.settings.inject {
            return Ok(None);
        }
        let mut sender = command(&LAUNCH_PREFIX);
        sender.arg(std::env::current_exe()?).args(["step-flood", &self.plan.run, step.name()]);
        sender.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        sender.spawn().context("cannot start the flood").map(Some)
    }
}

/// Ends a flood. A flood that was too weak or ended early makes the step inconclusive.
pub(super) async fn stop(mut sender: Child, effect: &mut Effect) -> Result<()> {
    drop(sender.stdin.take());
    let output = sender.wait_with_output().await?.stdout;
    let totals: FloodTotals =
        serde_json::from_slice(&output).context("the flood's sender failed")?;
    let (packets, seconds) = (totals.packets, totals.took.as_secs_f64());
    effect.notes.push(format!("the flood had {packets} packets in {seconds:.1} s"));
    if (packets as f64) < seconds * f64::from(RATE / 2) {
        effect.problems.push(format!("the flood had less than half of {RATE} packets a second"));
    }
    if seconds >= MAX_SECONDS.into() {
        effect.problems.push("the flood ended before the connections had resumed".into());
    }
    Ok(())
}
