//! Injects each step into the cluster and verifies its effect at the router.

mod backend;
mod crash;
mod fabric;
pub mod follower;
pub mod lan;
mod machine;
mod network;
mod planned;
mod proxies;
mod release;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::run::Run;
use super::steps::StepName;
use crate::admin;
use crate::clock::now_ms;
use crate::lab::cluster::{self, SETTLE_TIMEOUT};
use crate::lab::plan::{Machine, director};
use crate::lab::{self, Plan, disks, links, spawn};
use crate::router::monitor::History;
use crate::router::neighbours;
use crate::wait::until;

/// How long a step may take to have its effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of an injection.
#[derive(Clone, Debug, Default)]
pub struct Effect {
    /// The time at which the step was injected.
    pub begin_ms: u64,
    /// The time that the lab's own command took to cut a link.
    pub cutting_ms: u64,
    /// The time by which the step had taken effect.
    pub done_ms: u64,
    /// The reasons why the step did not take effect. The list is empty if the step took effect.
    pub problems: Vec<String>,
    /// Additional notes for the report.
    pub notes: Vec<String>,
    /// The time that the router took to move its routes, in milliseconds.
    pub routes_moved_ms: Option<u64>,
    /// The time that the router's BFD took to declare the director down, in milliseconds.
    pub bfd_ms: Option<u64>,
    /// The directors that failed or were restarted. No connection stays on them.
    pub failed: Vec<Machine>,
}

/// An ongoing fault, with its end time and the action that ends it.
#[derive(Clone, Debug)]
pub struct OngoingFault {
    until_ms: u64,
    recovery: Recovery,
}

#[derive(Clone, Debug)]
enum Recovery {
    /// Resume a frozen process.
    Thaw(u32),
    /// Remove the router's drop rules.
    Unblock,
    /// Move a machine back to the LAN's main segment.
    Rejoin(Machine),
    /// Remove the relay process that drops and delays traffic between directors. The value is the relay's PID.
    BypassRelay(u32),
    /// Free the space on a disk.
    FreeDisk(Machine),
    /// Unfreeze a disk.
    Unfreeze(Machine),
}

/// The processes that a crash targets. They are looked up in advance because the injection is time-critical.
#[derive(Clone, Debug, Default)]
pub struct Victims {
    /// The PIDs of the targeted directors' daemons.
    pub daemons: Vec<u32>,
    /// The PIDs of all processes on the targeted directors.
    pub all: Vec<u32>,
}

/// Prepares a step: creates machines for new directors, adds the backend that will be removed, or looks up the
/// processes to crash.
pub async fn prepare(run: &mut Run, step: StepName, targets: &[Machine]) -> Result<()> {
    if step.added_directors() > 0 {
        planned::create_machines(run, targets).await?;
    }
    if step == StepName::Reshuffle {
        backend::add(run).await?;
    }
    run.victims = Victims::default();
    for target in targets.iter().filter(|_| step.is_crash()) {
        run.victims.daemons.push(cluster::daemon_pid(&run.plan, *target).await?);
        let processes = spawn::processes(&run.plan.netns(*target)).await?;
        run.victims.all.extend(processes.iter().map(|p| p.pid));
    }
    Ok(())
}

/// Chooses the directors that a step targets.
pub async fn choose(run: &Run, step: StepName) -> Result<Vec<Machine>> {
    let (serving, topology) = (Vec::from_iter(run.serving()), run.plan.topology);
    let count = match step {
        StepName::AddNode | StepName::AddThree => {
            let last = run.plan.directors.iter().max().copied().unwrap_or(0);
            return Ok((1..=step.added_directors() as u8).map(|n| director(last + n)).collect());
        }
        // The target must be a drained director. If no director is drained, the step has nothing to undo.
        StepName::UndrainNode => {
            return Ok(vec![run.drained.first().copied().unwrap_or(director(1))]);
        }
        StepName::RollingRestart | StepName::Upgrade | StepName::Downgrade | StepName::KillAll => {
            return Ok(serving);
        }
        StepName::UpgradeOne => return Ok(vec![first(&serving)?]),
        StepName::UpgradeProxies => return Ok(serving),
        StepName::LoseRack => {
            let is_in_rack =
                |d: &Machine| topology.leaves_of(*d).pop() == topology.expendable_rack();
            return Ok(run.plan.directors().filter(is_in_rack).collect());
        }
        // `lose-router` always targets a leaf router. An uplink fault also targets a leaf if the directors are not
        // dual-homed, because only the leaves then have redundant uplinks.
        _ if step == StepName::LoseRouter || step.breaks_path() && !topology.is_dual_homed() => {
            return Ok(vec![first(&run.draw(step, topology.leaves().collect()))?]);
        }
        // The first of two directors is the only voter, and keeps its quorum.
        StepName::CutOffHolder if serving.len() == 2 => return Ok(serving[1..].to_vec()),
        StepName::Reshuffle
        | StepName::BadLinks
        | StepName::BlockedLinks
        | StepName::Reconfigure => 0,
        StepName::DrainTwo | StepName::OneWay | StepName::ClockJump => 2,
        StepName::DiskFull | StepName::DiskStall => return machine::with_own_disk(run),
        StepName::KillWithLeader => return crash::choose_with_leader(run, &serving).await,
        StepName::FreezeFollower => return follower::choose(run, &serving).await,
        _ => 1,
    };
    ensure!(serving.len() >= count, "{} directors serve, {count} are needed", serving.len());
    let mut chosen = match step.floods() {
        // Kill a different director for each kind of flood, in rotation, because crashes of the same daemon must be a
        // minute apart.
        &[kind] => {
            let turn = kind as usize % serving.len();
            let mut order = run.draw(StepName::KillDaemon, serving);
            order.rotate_left(turn);
            order
        }
        _ => run.draw(step, serving),
    };
    if run.plan.topology.is_lan() {
        lan::put_holder_first(run, &mut chosen);
    }
    chosen.truncate(count);
    Ok(chosen)
}

/// Injects the step. An error means that the lab itself failed. If the step merely had no effect, the returned `Effect`
/// lists the problems.
pub async fn inject(run: &mut Run, step: StepName, targets: &[Machine]) -> Result<Effect> {
    match step {
        StepName::AddNode | StepName::AddThree => planned::add(run, targets).await,
        StepName::DrainNode | StepName::DrainInFloods | StepName::DrainTwo => {
            planned::drain(run, targets).await
        }
        StepName::UndrainNode => planned::undrain(run, targets).await,
        StepName::RollingRestart => planned::rolling_restart(run, targets).await,
        StepName::Upgrade | StepName::UpgradeOne => release::upgrade(run, targets).await,
        StepName::Downgrade => release::downgrade(run, targets).await,
        StepName::EndDaemon => planned::terminate(run, first(targets)?).await,
        StepName::KillDaemon | StepName::KillWithLeader | StepName::KillAll => {
            crash::kill(run, targets).await
        }
        StepName::KillInAckFlood
        | StepName::KillInResetFlood
        | StepName::KillInFragmentFlood
        | StepName::KillInSynFlood
        | StepName::KillInUdpFlood => crash::kill(run, targets).await,
        StepName::DamageLog => crash::kill_and_damage(run, first(targets)?).await,
        StepName::HangDaemon => crash::freeze(run, first(targets)?, 10_000).await,
        StepName::FreezeFollower => follower::freeze(run, first(targets)?).await,
        StepName::LoseMachine => crash::lose_machine(run, first(targets)?).await,
        StepName::LoseRack => crash::lose_rack(run, targets).await,
        StepName::LoseRouter | StepName::LoseUplink | StepName::SilenceUplink => {
            fabric::fail(run, step, first(targets)?).await
        }
        StepName::OneWay => network::one_way(run, targets).await,
        StepName::CutOff => network::cut_off(run, first(targets)?).await,
        StepName::CutOffHolder => network::cut_off_holder(run, first(targets)?).await,
        StepName::Partition => lan::partition(run, first(targets)?).await,
        StepName::Reshuffle => backend::reshuffle(run).await,
        StepName::BadLinks => network::bad_links(run).await,
        StepName::BlockedLinks => network::blocked_links(run).await,
        StepName::DiskFull => machine::disk_full(run, first(targets)?).await,
        StepName::DiskStall => machine::disk_stall(run, first(targets)?).await,
        StepName::ClockJump => machine::clock_jump(run, targets).await,
        StepName::Reconfigure => proxies::reconfigure(run).await,
        StepName::UpgradeProxies => proxies::upgrade(run, targets).await,
        StepName::RestartProxy => proxies::stop(run, first(targets)?).await,
    }
}

fn first(targets: &[Machine]) -> Result<Machine> {
    targets.first().copied().context("this step needs a target director")
}

/// Waits until the ongoing fault's end time and ends it. Does nothing if there is no such fault.
pub async fn end_ongoing_fault(run: &mut Run) -> Result<()> {
    let Some(OngoingFault { until_ms, recovery }) = run.ongoing_fault.take() else { return Ok(()) };
    while now_ms() < until_ms {
        let left = until_ms.saturating_sub(now_ms());
        run.progress.set_status(&format!("the fault lasts for another {} s", left.div_ceil(1000)));
        tokio::time::sleep(Duration::from_millis(left.min(1_000))).await;
    }
    match recovery {
        Recovery::Thaw(pid) => {
            follower::record_final_roles(run).await;
            spawn::signal(pid, Signal::SIGCONT)?;
            run.progress.detail("the daemon was resumed");
        }
        Recovery::Unblock => {
            links::unblock(&run.plan).await?;
            run.progress.detail("the directors can reach each other again");
        }
        Recovery::Rejoin(machine) => {
            lab::lan::rejoin(&run.plan, machine).await?;
            run.progress.detail("the partition has healed");
        }
        Recovery::BypassRelay(pid) => {
            network::bypass_relay(run, pid).await?;
            run.progress.detail("the network between the directors is restored");
        }
        Recovery::FreeDisk(machine) => {
            disks::free_space(&run.plan, machine)?;
            run.progress.detail("the disk has free space again");
        }
        Recovery::Unfreeze(machine) => {
            disks::thaw(&run.plan, machine).await?;
            run.progress.detail("the disk accepts writes again");
        }
    }
    Ok(())
}

/// Repairs the step's fault, for example by restarting daemons, and waits until the cluster is stable again. Adds
/// observations to `effect`.
pub async fn repair(
    run: &mut Run,
    step: StepName,
    targets: &[Machine],
    effect: &mut Effect,
) -> Result<()> {
    match step {
        StepName::KillDaemon
        | StepName::KillWithLeader
        | StepName::KillAll
        | StepName::DamageLog
        | StepName::KillInAckFlood
        | StepName::KillInResetFlood
        | StepName::KillInFragmentFlood
        | StepName::KillInSynFlood
        | StepName::KillInUdpFlood
        | StepName::EndDaemon => {
            run.progress.detail(&format!("{} being restarted", names_with_verb(targets)));
            start_all(&run.plan, targets).await?;
        }
        StepName::LoseMachine | StepName::LoseRack => {
            crash::replace_machines(run, step, targets).await?
        }
        _ if step.breaks_path() => {
            fabric::repair(run, step, first(targets)?, effect.begin_ms).await?
        }
        StepName::RestartProxy => lab::proxies::start(&run.plan, first(targets)?).await?,
        StepName::DrainInFloods | StepName::DrainTwo => {
            planned::undrain(run, targets).await.map(|_| ())?
        }
        StepName::Reshuffle => backend::remove(run, effect).await?,
        StepName::BadLinks | StepName::DiskStall => {
            links::set_hash_fields(&run.plan, links::HashFields::All).await?
        }
        StepName::DiskFull => machine::restart_if_exited(run, first(targets)?).await?,
        StepName::ClockJump => machine::reset_clocks(run, targets)?,
        _ => {}
    }
    cluster::wait_until_settled(&run.plan, SETTLE_TIMEOUT).await?;
    if run.plan.proxies {
        lab::proxies::wait_until_serving(&run.plan, other_director(run, &[])).await?;
    }
    if step == StepName::DamageLog {
        crash::verify_log_recovery(run, first(targets)?, effect).await?;
    }
    wait_for_expected_routes(run).await?;
    follower::report_roles(run, effect).await
}

/// Starts the daemons concurrently and waits until each one responds.
async fn start_all(plan: &Plan, machines: &[Machine]) -> Result<()> {
    let mut starting = tokio::task::JoinSet::new();
    for machine in machines.iter().copied() {
        let plan = plan.clone();
        starting.spawn_local(async move { cluster::start(&plan, machine, None).await });
    }
    while let Some(started) = starting.join_next().await {
        started.context("starting a daemon")??;
    }
    Ok(())
}

/// Joins machine names for a message, for example `d1 and d2`.
pub fn names(machines: &[Machine]) -> String {
    let names: Vec<String> = machines.iter().map(|s| s.name()).collect();
    names.join(" and ")
}

fn names_with_verb(machines: &[Machine]) -> String {
    format!("{} {}", names(machines), if machines.len() == 1 { "is" } else { "are" })
}

/// Waits until the router sends every VIP to every director that should be serving.
async fn wait_for_expected_routes(run: &Run) -> Result<()> {
    if run.plan.topology.is_lan() {
        return lan::wait_for_gateway(&run.plan, &run.drained).await;
    }
    until("the router uses every director", EFFECT_TIMEOUT, async || {
        let now = run.monitor.history().now();
        for vip in run.plan.vips() {
            let devices = now.get(&vip.to_string()).context("the router has no route to a VIP")?;
            let leaves = run.serving().flat_map(|d| run.plan.topology.leaves_of(d));
            for machine in run.plan.directors().chain(leaves) {
                let should_serve = !run.drained.contains(&machine);
                ensure!(
                    devices.contains(&machine.name()) == should_serve,
                    "{vip} is routed through {devices:?}, {} {} serve",
                    machine.name(),
                    if should_serve { "should" } else { "should not" }
                );
            }
        }
        Ok(())
    })
    .await
}

/// The destinations that a serving director receives some of. On a LAN they include the LIPs, because there may be
/// fewer VIPs than directors.
fn destinations(run: &Run, history: &History) -> Vec<String> {
    if run.plan.topology.is_lan() {
        return history.now().into_keys().collect();
    }
    run.plan.vips().iter().map(ToString::to_string).collect()
}

/// A director other than `targets` that can be queried during the step.
fn other_director(run: &Run, targets: &[Machine]) -> Machine {
    let others = run.serving().find(|d| !targets.contains(d));
    others.or(run.plan.directors().find(|d| !targets.contains(d))).unwrap_or(director(1))
}

/// The cluster status as reported by a director other than `targets`.
async fn cluster_status(run: &Run, targets: &[Machine]) -> Result<holdfast_admin::ClusterStatus> {
    let status = admin::status(&run.plan.admin_socket(other_director(run, targets))).await?;
    status.cluster.context("the director is not in a cluster")
}

fn span(history: &History, targets: &[Machine], since_ms: u64) -> Option<u64> {
    let spans: Vec<(u64, u64)> =
        targets.iter().filter_map(|t| history.span(&t.name(), since_ms)).collect();
    let first = spans.iter().map(|(first, _)| *first).min()?;
    Some(spans.iter().map(|(_, last)| *last).max()? - first)
}

/// Returns the time, in milliseconds, from `begin_ms` until the router's last change to a route through `targets`.
fn moved_after(history: &History, targets: &[Machine], begin_ms: u64) -> Option<u64> {
    let spans = targets.iter().filter_map(|t| history.span(&t.name(), begin_ms));
    spans.map(|(_, last)| last.saturating_sub(begin_ms)).max()
}

/// If `serves` is true, waits until the router sends VIP traffic to `targets`. Otherwise, waits until the router has
/// stopped sending VIP traffic to them.
async fn wait_for_router(
    run: &Run,
    targets: &[Machine],
    serves: bool,
    within: Duration,
    effect: &mut Effect,
) {
    let result = until("the router updates its routes", within, async || {
        if serves && run.plan.topology.is_lan() {
            // A new director has new LIPs.
            neighbours::track(&run.plan.router(), &cluster::addresses(&run.plan).await?).await?;
        }
        let history = run.monitor.history();
        let late: BTreeSet<String> = targets
            .iter()
            .map(|t| t.name())
            .filter(|name| history.serves(name, &destinations(run, &history)) != serves)
            .collect();
        ensure!(late.is_empty(), "{late:?}");
        Ok(())
    })
    .await;
    effect.done_ms = now_ms();
    if result.is_err() {
        effect.problems.push(format!(
            "the router {} sends VIPs to {}",
            if serves { "never" } else { "still" },
            names(targets)
        ));
    }
    effect.routes_moved_ms = span(&run.monitor.history(), targets, effect.begin_ms);
}
