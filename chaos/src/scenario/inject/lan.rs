//! Contains the parts of the steps that exist only on a plain LAN, where each VIP and LIP has one holder.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{EFFECT_TIMEOUT, Effect, OngoingFault, Recovery, crash};
use crate::clock::now_ms;
use crate::lab::plan::Machine;
use crate::lab::{Plan, cluster, lan};
use crate::router::neighbours;
use crate::scenario::run::Run;
use crate::wait::until;

/// The duration of a partition, in milliseconds. It is long enough for a director to be declared down.
const PARTITION_MS: u64 = 12_000;

/// Moves the holder of the VIP that most connections use to the front. A fault of another director might move no
/// connection.
pub fn put_holder_first(run: &Run, directors: &mut [Machine]) {
    let vip = run.plan.vip_rotation(0)[0].to_string();
    let history = run.monitor.history();
    directors.sort_by_key(|d| !history.serves(&d.name(), std::slice::from_ref(&vip)));
}

/// Leaves a director alone on a segment, and waits until the other directors have taken its addresses.
pub async fn partition(run: &mut Run, target: Machine) -> Result<Effect> {
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    lan::split_off(&run.plan, target).await?;
    let until_ms = effect.begin_ms + PARTITION_MS;
    run.ongoing_fault = Some(OngoingFault { until_ms, recovery: Recovery::Rejoin(target) });
    crash::wait_for_withdrawal(run, &[target], &mut effect).await;
    Ok(effect)
}

/// Waits until each address has one holder, exactly the undrained directors hold addresses, and the gateway sends each
/// address to its holder.
pub async fn wait_for_gateway(plan: &Plan, drained: &BTreeSet<Machine>) -> Result<()> {
    let serving: BTreeSet<String> =
        plan.directors().filter(|d| !drained.contains(d)).map(Machine::name).collect();
    until("the gateway uses the holder of each address", EFFECT_TIMEOUT, async || {
        let holders = cluster::wait_for_holders(plan).await?;
        let holding: BTreeSet<String> = holders.values().flatten().cloned().collect();
        ensure!(holding == serving, "{holding:?} hold addresses, but {serving:?} should");
        neighbours::track(&plan.router(), &Vec::from_iter(holders.keys().copied())).await?;
        let table = neighbours::table(&plan.router()).await?;
        for (address, holder) in &holders {
            let used = table.get(&address.to_string());
            ensure!(
                used == Some(holder),
                "{holder:?} holds {address}, but the gateway uses {used:?}"
            );
        }
        Ok(())
    })
    .await
}
