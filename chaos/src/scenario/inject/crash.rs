//! Injects faults that stop a director from forwarding: a killed or frozen daemon, or a lost machine.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{EFFECT_TIMEOUT, Effect, OngoingFault, Recovery, cluster_status};
use crate::admin;
use crate::clock::{now_ms, unix_ms, unix_to_monotonic};
use crate::lab::plan::{Machine, router};
use crate::lab::{bird, cluster, disks, fabric, fd_store, links, proxies, spawn};
use crate::router::bfd;
use crate::scenario::run::Run;
use crate::scenario::steps::StepName;
use crate::wait::{until, until_every};

/// Chooses two directors: a random one, followed by the one that leads the most shards.
pub async fn choose_with_leader(run: &Run, serving: &[Machine]) -> Result<Vec<Machine>> {
    let mut leads: BTreeMap<String, usize> = BTreeMap::new();
    for group in cluster_status(run, &[]).await?.groups {
        if let Some(leader) = group.leader.filter(|_| group.name != "control") {
            *leads.entry(leader).or_default() += 1;
        }
    }
    let shards_led = |machine: &Machine| leads.get(&machine.name()).copied().unwrap_or(0);
    let leader = *serving.iter().max_by_key(|s| shards_led(s)).context("no director is serving")?;
    ensure!(shards_led(&leader) > 0, "no serving director leads a shard");
    let others: Vec<Machine> = serving.iter().copied().filter(|s| *s != leader).collect();
    let mut others = run.draw(StepName::KillWithLeader, others);
    if run.plan.topology.is_lan() {
        super::lan::put_holder_first(run, &mut others);
    }
    Ok(vec![*others.first().context("a second director is needed")?, leader])
}

/// Waits until the router has dropped every route through the targets. At that point a crash has taken effect.
pub async fn wait_for_withdrawal(run: &Run, targets: &[Machine], effect: &mut Effect) {
    effect.failed = targets.to_vec();
    effect.done_ms = effect.begin_ms;
    // On a LAN, only another director's announcement changes the gateway's entries.
    if run.plan.topology.is_lan() && run.serving().all(|d| targets.contains(&d)) {
        effect.done_ms = now_ms();
        return;
    }
    for target in targets {
        let name = target.name();
        let left = until_every(
            "the router drops the routes",
            EFFECT_TIMEOUT,
            Duration::from_millis(10),
            async || {
                run.monitor
                    .history()
                    .removal_time(&name, effect.begin_ms)
                    .context("the routes are still present")
            },
        );
        match left.await {
            Ok(at) => effect.done_ms = effect.done_ms.max(at),
            Err(_) => {
                effect.done_ms = now_ms();
                effect.problems.push(format!("the router never dropped the routes through {name}"));
            }
        }
    }
    if effect.problems.is_empty() {
        effect.routes_moved_ms = Some(effect.done_ms - effect.begin_ms);
    }
}

/// Kills the targets' daemons with SIGKILL and waits until the router has dropped their routes.
pub async fn kill(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let pids = run.victims.daemons.clone();
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    for pid in &pids {
        spawn::signal(*pid, Signal::SIGKILL)?;
    }
    wait_for_withdrawal(run, targets, &mut effect).await;
    for pid in pids {
        let gone = until("the daemon exits", EFFECT_TIMEOUT, async || {
            ensure!(!spawn::alive(pid), "the daemon is still running");
            Ok(())
        });
        if gone.await.is_err() {
            effect.problems.push(format!("process {pid} did not exit after SIGKILL"));
        }
    }
    Ok(effect)
}

/// Kills the daemon with SIGKILL and corrupts one byte of its Raft log for the control group.
pub async fn kill_and_damage(run: &mut Run, target: Machine) -> Result<Effect> {
    let effect = kill(run, &[target]).await?;
    disks::damage_log(&run.plan, target)?;
    Ok(effect)
}

/// Verifies that the director detected the damage and recovered from it.
pub async fn verify_log_recovery(run: &Run, target: Machine, effect: &mut Effect) -> Result<()> {
    let status = admin::status(&run.plan.admin_socket(target)).await?;
    if !status.warnings.iter().any(|w| w.contains("control log of this director was damaged")) {
        effect.problems.push(format!("{} did not detect that its log is damaged", target.name()));
    }
    let cluster = status.cluster.context("the director is not in a cluster")?;
    let control = cluster.groups.first().context("there is no control group")?;
    // The target may remain a learner if the control group already has all its voters, which is possible when there are
    // more directors than voters.
    let is_spare = control.learners.contains(&target.name())
        && control.voters.len() == if cluster.nodes.len() < 5 { 3 } else { 5 };
    if !control.voters.contains(&target.name()) && !is_spare {
        effect.problems.push(format!("{} has no vote in the control group", target.name()));
    }
    Ok(())
}

/// Stops the target's daemon with SIGSTOP, and schedules it to resume after `for_ms` milliseconds.
pub async fn freeze(run: &mut Run, target: Machine, for_ms: u64) -> Result<Effect> {
    let pid = *run.victims.daemons.first().context("no daemon was looked up")?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    spawn::signal(pid, Signal::SIGSTOP)?;
    run.ongoing_fault =
        Some(OngoingFault { until_ms: effect.begin_ms + for_ms, recovery: Recovery::Thaw(pid) });
    wait_for_withdrawal(run, &[target], &mut effect).await;
    if spawn::state(pid) != Some('T') {
        effect.problems.push(format!("process {pid} was not stopped"));
    }
    Ok(effect)
}

/// Cuts the machine's link and stops all its processes.
pub async fn lose_machine(run: &mut Run, target: Machine) -> Result<Effect> {
    let begin_unix_ms = unix_ms();
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    links::cut(&run.plan, target).await?;
    effect.cutting_ms = now_ms() - effect.begin_ms;
    for pid in &run.victims.all {
        spawn::signal(*pid, Signal::SIGSTOP)?;
    }
    wait_for_withdrawal(run, &[target], &mut effect).await;
    let uplink = fabric::uplinks(run.plan.topology, target).into_iter().next();
    let router = uplink.as_ref().map_or(router(1), |uplink| uplink.leaf);
    if run.plan.topology.is_lan() || run.plan.topology.runs_frr(router) {
        return Ok(effect);
    }
    let address =
        uplink.and_then(|uplink| uplink.addresses).map_or(target.addr().into(), |[own, _]| own[0]);
    let log = bird::log_file(&run.plan, &router.name());
    let lost = until("BFD detects the failure", Duration::from_secs(2), async || {
        let text = std::fs::read_to_string(&log)?;
        bfd::session_down_time(&text, address, begin_unix_ms)
            .context("no BFD loss in the router's log")
    });
    match lost.await {
        Ok(unix) => {
            effect.bfd_ms = Some(unix_to_monotonic(unix * 1000).saturating_sub(effect.begin_ms))
        }
        Err(_) => effect.problems.push("the router logged no BFD loss".into()),
    }
    Ok(effect)
}

/// Silences a rack's router, and stops all processes of its directors.
pub async fn lose_rack(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let leaf = run.plan.topology.expendable_rack().context("the lab has no racks")?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    links::silence(&run.plan, leaf, true).await?;
    effect.cutting_ms = now_ms() - effect.begin_ms;
    run.victims.all.iter().try_for_each(|pid| spawn::signal(*pid, Signal::SIGSTOP))?;
    wait_for_withdrawal(run, targets, &mut effect).await;
    Ok(effect)
}

/// Restarts lost machines as after a power loss: the disks are kept, but everything in memory is gone.
pub async fn replace_machines(run: &Run, step: StepName, targets: &[Machine]) -> Result<()> {
    let plan = &run.plan;
    for &target in targets {
        run.progress.detail(&format!("{} is restarted with the same disk", target.name()));
        spawn::kill_all(&plan.netns(target)).await?;
        fd_store::clear(&plan.notify_socket(target));
    }
    match plan.topology.expendable_rack().filter(|_| step == StepName::LoseRack) {
        Some(leaf) => links::silence(plan, leaf, false).await?,
        None => links::restore(plan, super::first(targets)?).await?,
    }
    for &target in targets {
        if !plan.topology.is_lan() {
            bird::start_director(plan, target).await?;
        }
        cluster::start(plan, target, None).await?;
    }
    for &target in targets.iter().filter(|_| plan.proxies) {
        proxies::start(plan, target).await?;
    }
    Ok(())
}
