//! Injects the failure of a leaf or of an uplink.

use anyhow::{Context, Result, ensure};

use super::{EFFECT_TIMEOUT, Effect, moved_after};
use crate::clock::now_ms;
use crate::command::ip_batch;
use crate::lab::plan::{Machine, router};
use crate::lab::{Plan, links};
use crate::scenario::run::Run;
use crate::scenario::steps::StepName;
use crate::wait::until;

/// Begins or ends a fault. `target` is a leaf router or a director. For a director, the fault affects its first uplink.
async fn set(plan: &Plan, step: StepName, target: Machine, is_broken: bool) -> Result<()> {
    let (far_end, port) = (plan.far_end(target), target.name());
    match (step, is_broken) {
        (StepName::LoseRouter, _) => links::silence(plan, target, is_broken).await,
        (StepName::SilenceUplink, true) => {
            links::cut_port(&far_end, &port, &["ingress", "egress"]).await
        }
        (StepName::SilenceUplink, false) => links::restore_port(&far_end, &port).await,
        _ => {
            let state = if is_broken { "down" } else { "up" };
            ip_batch(Some(&far_end), &format!("link set {port} {state}\n")).await.map(drop)
        }
    }
}

/// Begins a fault, and waits until the spine has moved routes away from the affected leaf.
pub async fn fail(run: &Run, step: StepName, target: Machine) -> Result<Effect> {
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    set(&run.plan, step, target, true).await?;
    effect.cutting_ms = now_ms() - effect.begin_ms;
    let leaf = if target == router(target.number) { target } else { router(2) };
    let moved = until("the spine moves its routes", EFFECT_TIMEOUT, async || {
        moved_after(&run.monitor.history(), &[leaf], effect.begin_ms)
            .context("no route has changed")
    });
    match moved.await {
        Ok(ms) => effect.routes_moved_ms = Some(ms),
        Err(error) => effect.problems.push(format!("{error:#}")),
    }
    effect.done_ms = now_ms();
    Ok(effect)
}

/// Ends a fault, and waits until all routes are as before.
pub async fn repair(run: &Run, step: StepName, target: Machine, begin_ms: u64) -> Result<()> {
    set(&run.plan, step, target, false).await?;
    until("the routes return", EFFECT_TIMEOUT, async || {
        let history = run.monitor.history();
        ensure!(history.now() == history.at(begin_ms - 1), "the routes are {:?}", history.now());
        Ok(())
    })
    .await
}
