//! Performs a rolling upgrade from an older software release to this one, and the corresponding downgrade.
//!
//! `upgrade` restarts the directors one at a time with this checkout's binaries, while the cluster is held at its
//! format. `downgrade` reverses this. Neither may lose a connection or change the configuration.

use anyhow::{Context, Result};
use holdfast_admin::ConfigDocument;

use super::planned::{JOIN_TIMEOUT, restart};
use super::{Effect, other_director, wait_for_router};
use crate::clock::now_ms;
use crate::lab::cluster;
use crate::lab::plan::Machine;
use crate::scenario::run::Run;

/// Upgrades the directors to this release, one at a time. After the first director has been upgraded, the cluster's
/// data format is pinned at its current version, so that a downgrade remains possible.
pub async fn upgrade(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let mut effect = begin(targets);
    let before = configuration(run).await?;
    for (n, machine) in targets.iter().enumerate() {
        restart(run, *machine, &mut effect, |plan| {
            plan.older.remove(&machine.number);
        })
        .await?;
        if n == 0 {
            cluster::holdfast(&run.plan, *machine, &["cluster", "hold-format"]).await?;
        }
    }
    finish(run, targets, &before, effect).await
}

/// Downgrades to the older release.
pub async fn downgrade(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let mut effect = begin(targets);
    let before = configuration(run).await?;
    for machine in targets {
        restart(run, *machine, &mut effect, |plan| {
            plan.older.insert(machine.number);
        })
        .await?;
    }
    finish(run, targets, &before, effect).await
}

fn begin(targets: &[Machine]) -> Effect {
    Effect { begin_ms: now_ms(), failed: targets.to_vec(), ..Effect::default() }
}

async fn finish(
    run: &Run,
    targets: &[Machine],
    before: &ConfigDocument,
    mut effect: Effect,
) -> Result<Effect> {
    wait_for_router(run, targets, true, JOIN_TIMEOUT, &mut effect).await;
    // The document also has the director's key level, which depends on its release.
    let after = configuration(run).await?;
    if (after.revision, &after.spec) != (before.revision, &before.spec) {
        effect.problems.push("the configuration has changed".to_owned());
    }
    Ok(effect)
}

/// Reads the cluster configuration and its revision from a director. The output is parsed before it is compared,
/// because an older release omits the newer keys.
async fn configuration(run: &Run) -> Result<ConfigDocument> {
    let output =
        cluster::holdfast(&run.plan, other_director(run, &[]), &["config", "show"]).await?;
    ConfigDocument::from_json(output.as_bytes())
        .context("parsing the output of `holdfast config show`")
}
