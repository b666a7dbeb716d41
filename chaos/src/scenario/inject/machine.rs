//! Injects faults into a director's disk and wall clock.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::{Effect, OngoingFault, Recovery, crash, planned};
use crate::clock::{now_ms, parse_utc, unix_ms};
use crate::lab::plan::{Machine, director};
use crate::lab::{clocks, cluster, disks, links, spawn};
use crate::scenario::run::Run;
use crate::wait::until;

/// The time for which a disk stays full or stalled, in milliseconds.
const DURATION_MS: u64 = 12_000;
/// How long to wait for a daemon to attempt a write. The wait covers the whole fault, because a daemon that exited
/// in the last seconds would otherwise fail unnoticed.
const WRITE_TIMEOUT: Duration = Duration::from_millis(DURATION_MS);
/// The amounts by which the clocks of two directors jump, in seconds.
const CLOCK_JUMPS_S: [i64; 2] = [-300, 420];

/// The director that has a disk of its own.
pub fn with_own_disk(run: &Run) -> Result<Vec<Machine>> {
    let number = run.plan.own_disk.context("no director of this lab has a disk of its own")?;
    Ok(vec![director(number)])
}

/// Fills the director's disk completely.
pub async fn disk_full(run: &mut Run, target: Machine) -> Result<Effect> {
    let pid = cluster::daemon_pid(&run.plan, target).await?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    let bytes = disks::fill(&run.plan, target)?;
    effect.done_ms = now_ms();
    run.ongoing_fault = Some(OngoingFault {
        until_ms: effect.begin_ms + DURATION_MS,
        recovery: Recovery::FreeDisk(target),
    });
    if bytes == 0 {
        effect.problems.push("the disk was already full".into());
    }
    let ended = until("the daemon exits", WRITE_TIMEOUT, async || {
        ensure!(!spawn::alive(pid), "the daemon is still running");
        Ok(())
    });
    if ended.await.is_ok() {
        effect.notes.push("the daemon exited, as expected when it cannot write".into());
        crash::wait_for_withdrawal(run, &[target], &mut effect).await;
        return Ok(effect);
    }
    // Free the space now. If the disk stayed full, the daemon could still exit after this check, unnoticed.
    disks::free_space(&run.plan, target)?;
    run.ongoing_fault = None;
    run.progress.detail("the disk has free space again");
    effect.problems.push("the daemon did not detect the full disk".into());
    Ok(effect)
}

/// Blocks all writes to the director's disk. The router also switches to other hash fields, so most connections
/// change director during the stall.
pub async fn disk_stall(run: &mut Run, target: Machine) -> Result<Effect> {
    let pid = cluster::daemon_pid(&run.plan, target).await?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    disks::freeze(&run.plan, target).await?;
    run.ongoing_fault = Some(OngoingFault {
        until_ms: effect.begin_ms + DURATION_MS,
        recovery: Recovery::Unfreeze(target),
    });
    // Serving writes nothing to the disk, so make the control group write. The command cannot finish during the
    // stall, and its result does not matter.
    let (plan, name) = (run.plan.clone(), format!("stall-{}", effect.begin_ms));
    tokio::spawn(async move {
        cluster::holdfast(&plan, target, &["token", "add", &name, "--role", "viewer"]).await.ok()
    });
    let waits = until("a thread blocks on the disk", WRITE_TIMEOUT, async || {
        ensure!(spawn::is_blocked_on_io(pid), "no thread is blocked");
        Ok(())
    });
    if waits.await.is_err() {
        effect.problems.push("no thread of the daemon had to wait for its disk".into());
    }
    links::set_hash_fields(&run.plan, links::HashFields::WithoutProtocol).await?;
    effect.done_ms = now_ms();
    Ok(effect)
}

/// Restarts the daemon if it exited while the disk was full, as a service manager would.
pub async fn restart_if_exited(run: &mut Run, target: Machine) -> Result<()> {
    if cluster::daemon_pid(&run.plan, target).await.is_err() {
        run.progress.detail(&format!("{} is being restarted", target.name()));
        cluster::start(&run.plan, target, None).await?;
        run.restarted.push(target);
    }
    Ok(())
}

/// Shifts two directors' clocks, and restarts the first director so that it timestamps its sessions with the shifted
/// clock.
pub async fn clock_jump(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let [first, _] = targets else { bail!("two directors are needed") };
    let begin_ms = now_ms();
    for (target, seconds) in targets.iter().zip(CLOCK_JUMPS_S) {
        clocks::check_library_loaded(&run.plan, cluster::daemon_pid(&run.plan, *target).await?)?;
        clocks::set(&run.plan, *target, seconds)?;
    }
    let mut effect = planned::rolling_restart(run, &[*first]).await?;
    run.restarted.push(*first);
    effect.begin_ms = begin_ms;
    match log_clock_offset(run, *first) {
        Ok(offset) if (offset - CLOCK_JUMPS_S[0]).abs() < 120 => {}
        Ok(offset) => effect
            .problems
            .push(format!("the log's clock offset is {offset} s, not {} s", CLOCK_JUMPS_S[0])),
        Err(error) => effect.problems.push(format!("the log has no timestamp: {error:#}")),
    }
    for (target, seconds) in targets.iter().zip(CLOCK_JUMPS_S) {
        effect.notes.push(format!("the clock of {} jumped by {seconds} s", target.name()));
    }
    Ok(effect)
}

/// Returns the offset, in seconds, of the last timestamp in a daemon's log from the real time.
fn log_clock_offset(run: &Run, machine: Machine) -> Result<i64> {
    let text = std::fs::read_to_string(run.plan.file(&machine.name(), "holdfastd.log"))?;
    let stamp = text.lines().rev().find_map(stamp).context("no line begins with a time")?;
    Ok((stamp - unix_ms()) / 1000)
}

/// Parses the timestamp at the start of a log line into Unix milliseconds, ignoring colour codes.
fn stamp(line: &str) -> Option<i64> {
    let from = line.find("20")?;
    parse_utc(line.get(from..from + 23)?)
}

/// Restores the clocks.
pub fn reset_clocks(run: &Run, targets: &[Machine]) -> Result<()> {
    targets.iter().try_for_each(|target| clocks::set(&run.plan, *target, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_timestamps_are_parsed() {
        let at = parse_utc("2026-11-21 11:45:10.092");
        assert_eq!(stamp("2026-11-21T11:45:10.092123Z  INFO holdfast: x"), at);
        assert_eq!(stamp("\u{1b}[2m2026-11-21T11:45:10.092123Z\u{1b}[0m INFO x"), at);
        assert_eq!(stamp("a panic at 20"), None);
    }
}
