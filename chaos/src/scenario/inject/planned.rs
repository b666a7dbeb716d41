//! Performs the changes that an operator would request: adding, draining, undraining, restarting and stopping
//! directors. Draining moves a director's traffic to the other directors.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{Effect, other_director, wait_for_router};
use crate::clock::now_ms;
use crate::lab::cluster;
use crate::lab::plan::{Machine, Plan};
use crate::lab::{bird, links, proxies, shared_subnet, spawn};
use crate::scenario::run::Run;
use crate::wait::until;

/// The time allowed for each new director to join and appear in the router's routes.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `node drain` may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a daemon may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the machines for new directors.
pub async fn create_machines(run: &mut Run, new_directors: &[Machine]) -> Result<()> {
    for machine in new_directors {
        run.plan.directors.push(machine.number);
        run.plan.save()?;
        links::attach(&run.plan, *machine).await?;
        shared_subnet::join(&run.plan, *machine).await?;
    }
    if run.plan.topology.is_lan() {
        return Ok(());
    }
    for machine in new_directors {
        bird::start_director(&run.plan, *machine).await?;
    }
    bird::reconfigure_router(&run.plan).await
}

/// Joins the new directors to the cluster concurrently.
pub async fn add(run: &mut Run, new_directors: &[Machine]) -> Result<Effect> {
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    let at = other_director(run, new_directors);
    let mut starting = tokio::task::JoinSet::new();
    for machine in new_directors.iter().copied() {
        let token = cluster::token(&run.plan, at, machine).await?;
        let plan = run.plan.clone();
        starting.spawn_local(async move { cluster::start(&plan, machine, Some(&token)).await });
    }
    while let Some(started) = starting.join_next().await {
        started.context("starting a daemon")??;
    }
    let within = JOIN_TIMEOUT * new_directors.len() as u32;
    wait_for_router(run, new_directors, true, within, &mut effect).await;
    for machine in new_directors.iter().filter(|_| run.plan.proxies) {
        proxies::add(&run.plan, at, *machine).await?;
    }
    Ok(effect)
}

/// Drains the targets concurrently.
pub async fn drain(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    let at = other_director(run, targets);
    let mut draining = tokio::task::JoinSet::new();
    for machine in targets {
        let (plan, machine) = (run.plan.clone(), *machine);
        let within = DRAIN_TIMEOUT * targets.len() as u32;
        draining.spawn_local(async move { drain_command(&plan, at, machine, within).await });
        run.drained.insert(machine);
    }
    while let Some(result) = draining.join_next().await {
        if let Err(error) = result.context("draining")? {
            effect.problems.push(format!("a drain did not finish: {error:#}"));
        }
    }
    wait_for_router(run, targets, false, DRAIN_TIMEOUT, &mut effect).await;
    Ok(effect)
}

/// Runs `holdfast node drain` on the director `at`.
async fn drain_command(plan: &Plan, at: Machine, target: Machine, within: Duration) -> Result<()> {
    let (name, deadline) = (target.name(), format!("{}ms", proxies::DRAIN_TIMEOUT_MS));
    let mut args = vec!["node", "drain", name.as_str()];
    if plan.proxies {
        args.extend(["--proxy-deadline", &deadline]);
    }
    cluster::holdfast_within(plan, at, &args, within).await.map(drop)
}

/// Undrains the targets.
pub async fn undrain(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    for machine in targets {
        if !run.drained.remove(machine) {
            effect.done_ms = effect.begin_ms;
            effect.problems.push(format!("{} was not drained before", machine.name()));
            return Ok(effect);
        }
        let name = machine.name();
        let args = ["node", "undrain", &name];
        cluster::holdfast(&run.plan, other_director(run, targets), &args).await?;
    }
    wait_for_router(run, targets, true, JOIN_TIMEOUT * targets.len() as u32, &mut effect).await;
    Ok(effect)
}

/// Restarts each target in turn by the documented procedure (drain, stop, start, undrain), without pausing between
/// directors. If the cluster refuses a drain because no other director is serving yet, the drain is retried at once.
pub async fn rolling_restart(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let failed = targets.to_vec();
    let mut effect = Effect { begin_ms: now_ms(), failed, ..Effect::default() };
    for machine in targets {
        restart(run, *machine, &mut effect, |_| ()).await?;
    }
    wait_for_router(run, targets, true, JOIN_TIMEOUT, &mut effect).await;
    Ok(effect)
}

/// Drains a director, stops its daemon, applies `change` to the lab's plan, starts the daemon again, and undrains the
/// director.
pub async fn restart(
    run: &mut Run,
    machine: Machine,
    effect: &mut Effect,
    change: impl FnOnce(&mut Plan),
) -> Result<()> {
    let (name, only) = (machine.name(), [machine]);
    run.progress.detail(&format!("{name} is drained, restarted and undrained"));
    let refused = drain_with_retries(run, machine).await?;
    if refused > 0 {
        effect.notes.push(format!("the drain of {name} was refused {refused} times at first"));
    }
    let pid = cluster::daemon_pid(&run.plan, machine).await?;
    spawn::signal(pid, Signal::SIGTERM)?;
    until("the daemon exits", STOP_TIMEOUT, async || {
        ensure!(!spawn::alive(pid), "{name} is still running");
        Ok(())
    })
    .await?;
    change(&mut run.plan);
    run.plan.save()?;
    cluster::start(&run.plan, machine, None).await?;
    let undrain = ["node", "undrain", name.as_str()];
    cluster::holdfast(&run.plan, other_director(run, &only), &undrain).await?;
    Ok(())
}

/// Sends SIGTERM without draining first. The step has taken effect when the daemon has exited.
pub async fn terminate(run: &mut Run, target: Machine) -> Result<Effect> {
    let pid = cluster::daemon_pid(&run.plan, target).await?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    spawn::signal(pid, Signal::SIGTERM)?;
    super::crash::wait_for_withdrawal(run, &[target], &mut effect).await;
    if until("the daemon exits", STOP_TIMEOUT, async || {
        ensure!(!spawn::alive(pid), "the daemon is still running");
        Ok(())
    })
    .await
    .is_err()
    {
        effect.problems.push(format!("process {pid} did not exit after SIGTERM"));
    }
    effect.done_ms = now_ms();
    Ok(effect)
}

/// Retries the drain until it is accepted. Returns the number of refusals.
async fn drain_with_retries(run: &Run, machine: Machine) -> Result<u32> {
    let at = other_director(run, &[machine]);
    let mut refused = 0;
    until("the drain is accepted", DRAIN_TIMEOUT, async || {
        drain_command(&run.plan, at, machine, DRAIN_TIMEOUT).await.inspect_err(|_| refused += 1)
    })
    .await?;
    Ok(refused)
}
