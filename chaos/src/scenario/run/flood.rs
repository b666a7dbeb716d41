//! Floods the listeners that carry the run's traffic, from before a step's burst until its connections have resumed.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context, Result};
use holdfast_losses::Cause;
use tokio::process::Child;

use super::Run;
use crate::command::command;
use crate::lab::backends::{ECHO_PORT, UDP_PORT};
use crate::lab::modes::MODE_VARIANTS;
use crate::lab::plan::VIPS;
use crate::lab::spawn::LAUNCH_PREFIX;
use crate::lab::{Plan, cluster};
use crate::scenario::inject::Effect;
use crate::scenario::steps::StepName;
use crate::workload::flood::{Flood, FloodKind, FloodTotals, MAX_SECONDS, Target};

/// The usual packets per second of a step's floods together.
const RATE: u32 = 20_000;

/// The time by which a flood precedes the burst of young connections, in milliseconds.
const LEAD_MS: u64 = 1_500;

/// The flooded modes besides full NAT. With all modes, each listener's share would be too small to start its defence.
const MODES: [&str; 3] = ["dnat", "dsr-l2", "dsr-ipip"];

/// Whether the machine has fewer than two cores for every three directors.
fn is_crowded(directors: usize, cores: usize) -> bool {
    Cause::Saturated.applies_if(directors > 3 && directors * 2 > cores * 3)
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The packets per second of a step's floods together. A crowded machine gets half of [`RATE`], except in a SYN flood, which
/// would then be too weak to start each director's defence.
fn rate(step: StepName, directors: usize, cores: usize) -> u32 {
    if is_crowded(directors, cores) && step != StepName::KillInSynFlood { RATE / 2 } else { RATE }
}

/// The echo listeners for one kind of packet.
fn targets(plan: &Plan, kind: FloodKind) -> Vec<Target> {
    let is_udp = matches!(kind, FloodKind::Udp | FloodKind::Fragment);
    let (index, port) = if is_udp { (1, UDP_PORT) } else { (0, ECHO_PORT) };
    let full_nat = plan.families.vips().into_iter().skip(index).step_by(VIPS.len());
    let others = MODE_VARIANTS.iter().filter(|mode| plan.modes && MODES.contains(&mode.name));
    let vips = full_nat.chain(others.map(|mode| mode.vip.into()));
    vips.map(|vip| (kind, SocketAddr::new(plan.topology.vip(vip), port))).collect()
}

/// Sends a step's floods until standard input is closed, and prints their totals.
pub async fn send(run: &str, step: StepName) -> Result<()> {
    let plan = Plan::load(run)?;
    let targets = step.floods().iter().flat_map(|kind| targets(&plan, *kind)).collect();
    let rate = rate(step, plan.directors.len(), cores());
    let flood = Flood::start(&plan, targets, rate, MAX_SECONDS).await?;
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    println!("{}", serde_json::to_string(&flood.stop()?)?);
    Ok(())
}

/// The nice values of scheduling groups during a flood. This process gets the share of the other lab processes, so that the
/// fault is on time. On a crowded machine, the daemons and the flood's sender get twice as much, because real directors do
/// not wait for the CPUs of clients and backends.
const HARNESS_NICE: &str = "-10";
const DAEMON_NICE: &str = "-13";

/// The files of the scheduling groups whose nice values were changed, and the previous values. Dropping restores them.
#[derive(Default)]
pub(super) struct CpuShares(Vec<(String, String)>);

impl CpuShares {
    /// Does nothing where the system does not permit the change.
    fn set(&mut self, pid: u32, nice: &str) {
        let file = format!("/proc/{pid}/autogroup");
        let group = std::fs::read_to_string(&file).unwrap_or_default();
        if let Some(previous) = group.split_whitespace().last()
            && std::fs::write(&file, nice).is_ok()
        {
            self.0.push((file, previous.to_owned()));
        }
    }
}

impl Drop for CpuShares {
    fn drop(&mut self) {
        for (file, nice) in &self.0 {
            let _ = std::fs::write(file, nice);
        }
    }
}

impl Run {
    /// Lets a flood run until the burst is due. The CPU shares change until the result is dropped.
    pub(super) async fn lead_with_flood(&mut self, sender: &Child) -> Result<CpuShares> {
        let mut shares = CpuShares::default();
        let is_crowded = is_crowded(self.plan.directors.len(), cores());
        shares.set(std::process::id(), HARNESS_NICE);
        if is_crowded {
            for director in self.plan.directors() {
                shares.set(cluster::daemon_pid(&self.plan, director).await?, DAEMON_NICE);
            }
        }
        self.watch_for(LEAD_MS).await?;
        // The sender has a scheduling group of its own by now.
        if let Some(pid) = sender.id().filter(|_| is_crowded) {
            shares.set(pid, DAEMON_NICE);
        }
        Ok(shares)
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
pub(super) async fn stop(
    plan: &Plan,
    step: StepName,
    mut sender: Child,
    effect: &mut Effect,
) -> Result<()> {
    drop(sender.stdin.take());
    let output = sender.wait_with_output().await?.stdout;
    let totals: FloodTotals =
        serde_json::from_slice(&output).context("the flood's sender failed")?;
    let (packets, seconds) = (totals.packets, totals.took.as_secs_f64());
    effect.notes.push(format!("the flood had {packets} packets in {seconds:.1} s"));
    let rate = rate(step, plan.directors.len(), cores());
    if (packets as f64) < seconds * f64::from(rate / 2) {
        effect.problems.push(format!("the flood had less than half of {rate} packets a second"));
    }
    if seconds >= MAX_SECONDS.into() {
        effect.problems.push("the flood ended before the connections had resumed".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enlarged_labs_on_few_cores_get_weaker_floods() {
        let rates = [(3, 1), (6, 2), (6, 4)]
            .map(|(directors, cores)| rate(StepName::KillInUdpFlood, directors, cores));
        assert_eq!(rates, [20_000, 10_000, 20_000]);
        assert_eq!(rate(StepName::KillInSynFlood, 6, 2), 20_000);
    }
}
