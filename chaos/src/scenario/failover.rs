//! Compares the failover of Holdfast in LAN mode with that of keepalived and nftables NAT. Every measurement has a new
//! lab with two balancer machines and the same traffic. The fault hits the machine that answers for the VIP.

use std::cell::RefCell;
use std::net::IpAddr;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;

use super::clients::Clients;
use super::progress::Progress;
use super::report::Stalls;
use super::table::aligned;
use super::wait::until;
use crate::args::Failover;
use crate::clock::now_ms;
use crate::command::{DEFAULT_TIMEOUT, find};
use crate::doctor;
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::keepalived::{self, Setup};
use crate::lab::plan::Machine;
use crate::lab::{self, Plan, cluster, describe, down, links, spawn};
use crate::router::monitor::Monitor;
use crate::router::paths::Router;
use crate::router::{holders, neighbours};
use crate::workload::record::{Cohort, LOST_AFTER_MS, Record};

/// The TCP connections of the demo: requests every 250 ms, a byte from the server every 2 s, and idle connections.
const COHORTS: [(Cohort, u32); 3] = [(Cohort::Echo, 160), (Cohort::Drip, 60), (Cohort::Idle, 60)];
/// The time over which connections are opened, and over which idle connections are woken, in milliseconds.
const SPREAD_MS: u64 = 2_000;
/// The minimum age of the connections at the fault, in milliseconds.
const AGE_MS: u64 = 4_000;
/// The advertisement interval of the tuned keepalived, in milliseconds.
const TUNED_ADVERT_MS: u32 = 50;

/// The load balancers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Balancer {
    /// Holdfast in LAN mode
    Holdfast,
    /// keepalived with its default advertisement interval of 1 s, and round robin
    Keepalived,
    /// keepalived with an interval of 50 ms, and backends chosen by a hash
    KeepalivedTuned,
    /// keepalived with an interval of 50 ms, round robin, and conntrackd
    KeepalivedConntrackd,
}

impl Balancer {
    pub(super) fn keepalived(self) -> Option<Setup> {
        let tuned = Setup { advert_ms: TUNED_ADVERT_MS, hashes: false, conntrackd: false };
        match self {
            Balancer::Holdfast => None,
            Balancer::Keepalived => Some(Setup { advert_ms: 1_000, ..tuned }),
            Balancer::KeepalivedTuned => Some(Setup { hashes: true, ..tuned }),
            Balancer::KeepalivedConntrackd => Some(Setup { conntrackd: true, ..tuned }),
        }
    }
}

/// The faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Fault {
    /// SIGKILL of the daemon
    Kill,
    /// SIGSTOP of the daemon
    Hang,
    /// `holdfast node drain`, or SIGTERM of keepalived
    Drain,
    /// All frames of the machine are dropped, and all its processes are stopped
    LoseMachine,
}

impl Fault {
    /// The limit on the 99th percentile of Holdfast's stalls, in milliseconds.
    fn limit_ms(self) -> u64 {
        if self == Fault::LoseMachine { 700 } else { 300 }
    }
}

pub(super) fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// The results of all rounds of one balancer and fault.
#[derive(Default, Debug)]
struct Results {
    connections: usize,
    /// The longest stall of each surviving connection.
    stalls: Vec<u64>,
    /// For each round, the time until the gateway used the other machine.
    moved_ms: Vec<u64>,
}

impl Results {
    fn add(&mut self, records: &[Record], begin_ms: u64, now_ms: u64) {
        let survived = |r: &&Record| {
            r.lost_ms(now_ms).is_none() && r.moved_ms.is_empty() && r.corrupt_ms.is_empty()
        };
        self.connections += records.len();
        let survivors = records.iter().filter(survived);
        self.stalls.extend(survivors.map(|r| r.worst_stall_ms(begin_ms, u64::MAX, now_ms)));
    }

    fn meets_limits(&self, fault: Fault) -> bool {
        self.stalls.len() == self.connections
            && Stalls::from_values(self.stalls.clone()).p99 <= fault.limit_ms()
    }

    fn cells(&self) -> [String; 4] {
        let stalls = Stalls::from_values(self.stalls.clone());
        let stall = |ms| if self.stalls.is_empty() { "-".into() } else { format!("{ms} ms") };
        let moved = format!("{} ms", Stalls::from_values(self.moved_ms.clone()).p50);
        [
            format!("{} of {}", self.stalls.len(), self.connections),
            stall(stalls.p99),
            stall(stalls.max),
            moved,
        ]
    }
}

/// Runs the comparison and prints its table. Exits with 1 if Holdfast lost a connection or exceeded a limit.
pub async fn compare(args: Failover) -> Result<ExitCode> {
    in_labs(&args.balancers.clone(), async move |current| measure_all(&args, current).await).await
}

/// Runs measurements, and removes the lab that they leave in the cell. Exits with 1 if they return false.
pub(super) async fn in_labs(
    balancers: &[Balancer],
    measure: impl AsyncFnOnce(&RefCell<Option<Plan>>) -> Result<bool> + 'static,
) -> Result<ExitCode> {
    let setups: Vec<Setup> = balancers.iter().filter_map(|b| b.keepalived()).collect();
    for (program, is_needed) in
        [("keepalived", !setups.is_empty()), ("conntrackd", setups.iter().any(|s| s.conntrackd))]
    {
        ensure!(
            !is_needed || find(program).is_some(),
            "{program} is not installed: apt-get install {program}"
        );
    }
    let was_mounted = down::netns_is_mounted();
    let current = Rc::new(RefCell::new(None));
    let work = {
        let current = current.clone();
        async move {
            crate::program::check_requirements().await?;
            measure(&current).await
        }
    };
    let outcome = run_interruptible(work).await?;
    let left: Option<Plan> = current.take();
    if let Some(plan) = left {
        if matches!(outcome, Outcome::Done(_)) {
            crate::program::save_logs(&plan.dir(), None, &plan.run);
        }
        down::remove(&plan.run).await?;
    }
    doctor::clean_up(was_mounted).await;
    match outcome {
        Outcome::Done(passed) => Ok(ExitCode::from(u8::from(!passed?))),
        Outcome::Interrupted(code) => Ok(ExitCode::from(code)),
    }
}

async fn measure_all(args: &Failover, current: &RefCell<Option<Plan>>) -> Result<bool> {
    let head = ["fault", "balancer", "survived", "stall p99", "max", "VIP moved", "limit"];
    let (mut rows, mut passed) = (vec![head.map(String::from).to_vec()], true);
    let progress = Progress::new();
    for &fault in &args.faults {
        for &balancer in &args.balancers {
            let (mut results, is_holdfast) = (Results::default(), balancer == Balancer::Holdfast);
            for round in 1..=args.rounds {
                let title = format!("{}, {}, round {round}", name(fault), name(balancer));
                progress.println(&title);
                let plan = crate::program::lab_spec(&args.lab_options(), is_holdfast)?.plan()?;
                current.replace(Some(plan.clone()));
                measure(&plan, balancer, fault, &mut results).await.context(title)?;
                down::remove(&plan.run).await?;
                current.take();
            }
            let is_met = !is_holdfast || results.meets_limits(fault);
            let limit = format!("{} ms{}", fault.limit_ms(), if is_met { "" } else { " !" });
            let names = [name(fault), name(balancer)];
            rows.push(
                names
                    .into_iter()
                    .chain(results.cells())
                    .chain(is_holdfast.then_some(limit))
                    .collect(),
            );
            passed &= is_met;
        }
    }
    progress.end();
    println!(
        "\nStalls are those of the surviving connections. VIP moved: the median time until the gateway used the other\n\
         machine. keepalived advertises every 1 s by default, and every {TUNED_ADVERT_MS} ms in its other rows.\n\n{}",
        aligned(&rows)
    );
    println!(
        "{}",
        if passed { "PASS" } else { "FAIL: Holdfast lost connections or exceeded a limit (!)" }
    );
    Ok(passed)
}

async fn measure(
    plan: &Plan,
    balancer: Balancer,
    fault: Fault,
    results: &mut Results,
) -> Result<()> {
    let vip = plan.vip_rotation(0)[0];
    match balancer.keepalived() {
        None => lab::create(plan, &|_| ()).await?,
        Some(setup) => {
            lab::create_infrastructure(plan, &|_| ()).await?;
            keepalived::start(plan, vip, setup).await?;
        }
    }
    sole_holder(plan, vip).await?;
    neighbours::track(&plan.router(), &[vip]).await?;
    let monitor = Monitor::start(&Router::of(plan)).await?;
    let mut clients = open_traffic(plan).await?;
    let holder = sole_holder(plan, vip).await?;
    let begin_ms = inject(plan, balancer, fault, holder).await?;
    let moved_ms = until("the VIP moves", DEFAULT_TIMEOUT, async || {
        let history = monitor.history();
        let moves = history.changes.iter().filter(|c| c.at_ms >= begin_ms && !c.devices.is_empty());
        let mut away = moves.filter(|c| !c.devices.contains(&holder.name()));
        Ok(away.next().context("the gateway has received no announcement")?.at_ms)
    })
    .await?;
    let since_ms = now_ms();
    clients.wake_idle(since_ms, SPREAD_MS).await?;
    // A connection that stays silent counts as lost, and is then no longer pending.
    until("every connection has exchanged data or is lost", DEFAULT_TIMEOUT, async || {
        let counts = clients.counts(since_ms, begin_ms, LOST_AFTER_MS).await?;
        ensure!(counts.pending.is_empty(), "{:?} are pending", counts.pending);
        Ok(())
    })
    .await?;
    let (taken_ms, records) = clients.records().await?;
    results.add(&records, begin_ms, taken_ms);
    results.moved_ms.push(moved_ms - begin_ms);
    Ok(())
}

pub(super) async fn sole_holder(plan: &Plan, vip: IpAddr) -> Result<Machine> {
    until("one machine answers for the VIP", DEFAULT_TIMEOUT, async || {
        let holders = holders::query(plan, &[vip]).await?.remove(&vip).unwrap_or_default();
        let holder = plan.directors().find(|d| holders.len() == 1 && holders.contains(&d.name()));
        holder.with_context(|| format!("{holders:?} answer"))
    })
    .await
}

/// Opens the connections, and waits until all of them have reached [`AGE_MS`].
pub(super) async fn open_traffic(plan: &Plan) -> Result<Clients> {
    let mut clients = Clients::start(&describe::describe(plan).await?.clients, plan)?;
    for (cohort, count) in COHORTS {
        clients.open(cohort, count, SPREAD_MS, None).await?;
    }
    let total = u64::from(COHORTS.iter().map(|(_, count)| count).sum::<u32>());
    until("the connections are open", DEFAULT_TIMEOUT, async || {
        let open = clients.counts(0, 0, LOST_AFTER_MS).await?.open;
        ensure!(open == total, "{open} of {total} are open");
        Ok(())
    })
    .await?;
    // The random part keeps the fault from being in phase with the advertisements.
    tokio::time::sleep(Duration::from_millis(AGE_MS + rand::random_range(0..1_000))).await;
    let open = clients.counts(0, 0, LOST_AFTER_MS).await?.open;
    ensure!(open == total, "{} connections were lost before the fault", total - open);
    Ok(clients)
}

/// Injects the fault, and returns the time at which it began.
async fn inject(plan: &Plan, balancer: Balancer, fault: Fault, target: Machine) -> Result<u64> {
    let mut victims = spawn::processes(&plan.netns(target)).await?;
    if fault != Fault::LoseMachine {
        let daemon = if balancer == Balancer::Holdfast { "holdfastd" } else { "keepalived" };
        victims.retain(|process| process.name == daemon);
        ensure!(!victims.is_empty(), "no {daemon} runs on {}", target.name());
    }
    let begin_ms = now_ms();
    let signal = match fault {
        Fault::Drain if balancer == Balancer::Holdfast => {
            cluster::holdfast(plan, target, &["node", "drain", &target.name()]).await?;
            return Ok(begin_ms);
        }
        Fault::Drain => Signal::SIGTERM,
        Fault::Kill => Signal::SIGKILL,
        Fault::Hang => Signal::SIGSTOP,
        Fault::LoseMachine => links::cut(plan, target).await.map(|()| Signal::SIGSTOP)?,
    };
    // Children come first, because keepalived's VRRP process stops gracefully if its parent dies.
    victims.iter().rev().try_for_each(|process| spawn::signal(process.pid, signal))?;
    Ok(begin_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::record::Transport;

    fn stalled(ms: u64) -> Record {
        let mut record =
            Record::new(1, Cohort::Echo, Transport::Tcp, "10.75.0.10:1".parse().unwrap(), 0);
        record.connected(1_000);
        record.progress(1_000 + ms, 5_000);
        record
    }

    #[test]
    fn loss_or_long_stall_misses_limits() {
        let results = |records: &[Record]| {
            let mut results = Results::default();
            results.add(records, 1_000, 5_000);
            results
        };
        assert!(results(&[stalled(300)]).meets_limits(Fault::Kill));
        let slow = results(&[stalled(301)]);
        assert!(!slow.meets_limits(Fault::Hang) && slow.meets_limits(Fault::LoseMachine));
        let mut reset = stalled(900);
        reset.failed(2_000, "reset", None);
        let lossy = results(&[stalled(20), reset]);
        assert!(!lossy.meets_limits(Fault::LoseMachine));
        assert_eq!(lossy.cells()[..2], ["1 of 2", "20 ms"]);
    }
}
