//! Performs the planned changes that concern proxies: upgrades, restarts and changes of the configuration.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::{EFFECT_TIMEOUT, Effect, other_director};
use crate::clock::now_ms;
use crate::lab::plan::Machine;
use crate::lab::{proxies, site, spawn};
use crate::scenario::run::Run;
use crate::wait::until;

/// The generations of the site that `reconfigure` applies. The last one is the original configuration.
const GENERATIONS: [u32; 4] = [1, 2, 3, 0];
/// The time in which a process must drain and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an upgrade is observed after the drain deadline of the last old process.
const PAST_DEADLINE: Duration = Duration::from_secs(2);

/// Replaces the binary, and makes each proxy in turn hand its sockets to a new process.
pub async fn upgrade(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    proxies::install(&run.plan, &run.plan.bin_dir).await?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    for machine in targets.iter().copied() {
        let pid = proxies::pid(&run.plan, machine)?;
        if run.kills_proxies() {
            spawn::signal(pid, Signal::SIGKILL)?;
            wait_for_exit(pid, &mut effect).await;
            proxies::start(&run.plan, machine).await?;
            continue;
        }
        spawn::signal(pid, Signal::SIGHUP)?;
        let replaced = until("a new process takes over", EFFECT_TIMEOUT, async || {
            ensure!(proxies::pid(&run.plan, machine)? != pid, "{} has the old PID", machine.name());
            Ok(())
        });
        effect.problems.extend(replaced.await.err().map(|error| format!("{error:#}")));
    }
    // An old process lives as long as its streams, which never end here. The step must include the drain deadline,
    // at which a process of 0.6.0 closes them.
    tokio::time::sleep(Duration::from_millis(proxies::DRAIN_TIMEOUT_MS) + PAST_DEADLINE).await;
    effect.done_ms = now_ms();
    Ok(effect)
}

/// Sends SIGTERM to a proxy that has not been drained, and waits until it has exited.
pub async fn stop(run: &mut Run, target: Machine) -> Result<Effect> {
    let pid = proxies::pid(&run.plan, target)?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    spawn::signal(pid, Signal::SIGTERM)?;
    wait_for_exit(pid, &mut effect).await;
    effect.done_ms = now_ms();
    Ok(effect)
}

async fn wait_for_exit(pid: u32, effect: &mut Effect) {
    let exited = until("the old process exits", EXIT_TIMEOUT, async || {
        ensure!(!spawn::alive(pid), "process {pid} is still running");
        Ok(())
    });
    effect.problems.extend(exited.await.err().map(|error| format!("{error:#}")));
}

/// Replaces the certificate and applies several generations of the site, each as soon as the previous one is in use.
pub async fn reconfigure(run: &mut Run) -> Result<Effect> {
    let at = other_director(run, &[]);
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    proxies::store_new_certificate(&run.plan, at, "replace").await?;
    let mut slowest_ms = 0;
    for generation in GENERATIONS {
        site::apply(&run.plan, at, generation).await?;
        let applied_ms = now_ms();
        let in_use = run.wait_for_generation(generation).await;
        effect.problems.extend(in_use.err().map(|error| format!("{error:#}")));
        slowest_ms = slowest_ms.max(now_ms() - applied_ms);
    }
    effect.notes.push(format!("every client saw each change within {slowest_ms} ms"));
    effect.done_ms = now_ms();
    Ok(effect)
}
