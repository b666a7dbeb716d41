//! Compares the failover of Holdfast in LAN mode with that of keepalived and nftables NAT. Every measurement has a new
//! lab with two balancer machines and the same traffic. The fault hits the machine that answers for the VIP.
//!
//! The lab has three backends and one VIP. A client on the LAN and a client behind the gateway open 280 TCP connections
//! that are at least 4 s old at the fault, and 200 *young* ones a second, which count if they are established at the
//! fault (`traffic.rs`). The young ones do not affect the verdict, because this measurement does not know which of them
//! were opened while a pause of the machine had ended the protection.
//!
//! Each cell sums three rounds. A connection is lost if it is reset, or silent for ten seconds. Its *stall* is the
//! longest delay of its data. TCP retransmits after about 210, 420, 860 and 1,700 ms, so stalls cluster at these values.
//! A hang has nearly the same results as a kill. The link of a lost machine stays up.
//!
//! Holdfast uses full NAT and its default timeouts. keepalived moves the VIP together with the source address of its
//! NAT rule, so backends see the same peer after a failover. Its priorities are 250 and 249, which minimizes the
//! backup's wait, and connection tracking accepts connections in mid-stream. After `SIGTERM`, the backup takes over
//! without waiting for three intervals. The backup's state depends on the setup:
//!
//! - By default it has none, and a connection survives if it happens to get the same backend and port.
//! - The tuned setup hashes the client's address and port. A connection survives if the client sends first and keeps
//!   its port.
//! - conntrackd copies every connection into the backup's kernel. With an interval of 50 ms, keepalived then recovers
//!   from the loss of a machine as quickly as Holdfast, because both move the VIP before the first retransmission.
//!
//! When keepalived is killed or hangs, the kernel keeps forwarding until the backup announces the VIP, so there is
//! little stall. The old master then still answers ARP for the VIP, which this measurement does not count against it.
//! Without tracking scripts, keepalived loses its connections in several link failures (`single.rs`). IPVS and its
//! synchronization daemon are not measured.

mod failure;
pub mod single;
mod site;
mod traffic;

use std::cell::RefCell;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use nix::sys::signal::Signal;

use super::bounds::{Timers, net_time, stall_after};
use super::report::Stalls;
use super::steps::StepName;
use super::table::aligned;
use crate::clock::now_ms;
use crate::command::{DEFAULT_TIMEOUT, find};
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::keepalived::Setup;
use crate::lab::plan::Machine;
use crate::lab::{Plan, cluster, down, links, protection, spawn};
use crate::pauses::{self, Pauses};
use crate::router::monitor::Monitor;
use crate::router::neighbours;
use crate::wait::until;
use crate::workload::record::{Cohort, Record};
use crate::{doctor, files};
pub use failure::Failure;
use site::{Site, sole_holder};
use traffic::{Results, SPREAD_MS, YOUNG_RATE, exchange, finish_young, open_traffic};

/// The line that is printed after a failing verdict if the machine's pauses may explain the failure.
pub const FAILED_IN_PAUSES: &str = "The machine paused during every failed measurement.";

const TIMERS: Timers = Timers { is_lan: true, ..Timers::DEFAULT };

/// The advertisement interval of the tuned keepalived, in milliseconds.
const TUNED_ADVERT_MS: u32 = 50;

/// The options of `failover`.
#[derive(Args, Debug)]
pub struct Failover {
    /// The balancers to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Balancer::value_variants().to_vec())]
    pub balancers: Vec<Balancer>,
    /// The faults to inject
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    pub faults: Vec<Fault>,
    /// The number of measurements of each balancer and fault
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Directory of holdfastd, holdfast-guard and holdfast [default: the directory of this program]
    #[arg(long)]
    pub bin_dir: Option<PathBuf>,
}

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
    fn keepalived(self) -> Option<Setup> {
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
    /// The bound on the time until Holdfast has moved the VIP, in milliseconds.
    fn move_bound_ms(self) -> Option<u64> {
        TIMERS.routes_bound(match self {
            Fault::Kill => StepName::KillDaemon,
            Fault::Hang => StepName::HangDaemon,
            Fault::Drain => StepName::DrainNode,
            Fault::LoseMachine => StepName::LoseMachine,
        })
    }

    /// The bound on the 99th percentile of Holdfast's stalls. Only the loss of a machine counts as an outage, because
    /// the fast lane keeps forwarding as long as the machine runs.
    fn stall_bound_ms(self) -> u64 {
        stall_after(self.move_bound_ms().filter(|_| self == Fault::LoseMachine).unwrap_or(0))
    }
}

fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// The state of a series of measurements.
#[derive(Default)]
struct Runner {
    /// The current lab, if any.
    lab: RefCell<Option<Plan>>,
    /// For each failed measurement, whether the machine paused during it.
    failures: RefCell<Vec<bool>>,
}

impl Runner {
    async fn remove_lab(&self) -> Result<()> {
        let Some(plan) = self.lab.borrow().clone() else { return Ok(()) };
        down::remove(&plan.run).await?;
        self.lab.take();
        Ok(())
    }

    /// Records a failure if Holdfast lost a connection or exceeded a time bound. Returns the suffix that marks a
    /// failure in the printed table, or an empty string.
    fn check(&self, balancer: Balancer, results: &Results, is_late: bool) -> &'static str {
        if balancer != Balancer::Holdfast || results.lost == 0 && !is_late {
            return "";
        }
        self.failures.borrow_mut().push(results.was_disrupted);
        " !"
    }

    fn print_verdict(&self) -> ExitCode {
        let failures = self.failures.borrow();
        if failures.is_empty() {
            println!("PASS");
            return ExitCode::SUCCESS;
        }
        println!("FAIL: Holdfast lost connections or exceeded a limit (!)");
        if !failures.contains(&false) {
            println!("{FAILED_IN_PAUSES}");
        }
        ExitCode::FAILURE
    }
}

/// Runs the comparison and prints its table. Exits with 1 if Holdfast lost a connection or exceeded a limit.
pub async fn compare(args: Failover) -> Result<ExitCode> {
    in_labs(&args.balancers.clone(), async move |runner| measure_all(&args, runner).await).await
}

/// Runs `measure`, removes the last lab that it created, and prints the verdict.
async fn in_labs(
    balancers: &[Balancer],
    measure: impl AsyncFnOnce(&Runner) -> Result<()> + 'static,
) -> Result<ExitCode> {
    pauses::watch();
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
    let runner = Rc::new(Runner::default());
    let work = {
        let runner = runner.clone();
        async move {
            doctor::require().await?;
            measure(&runner).await
        }
    };
    let outcome = run_interruptible(work).await?;
    if let (Some(plan), Outcome::Done(Err(_))) = (&*runner.lab.borrow(), &outcome) {
        files::save_logs(&plan.dir(), None, &plan.run);
    }
    runner.remove_lab().await?;
    doctor::clean_up(was_mounted).await;
    match outcome {
        Outcome::Done(result) => result.map(|()| runner.print_verdict()),
        Outcome::Interrupted(code) => Ok(ExitCode::from(code)),
    }
}

async fn measure_all(args: &Failover, runner: &Runner) -> Result<()> {
    let head = [
        "fault",
        "balancer",
        "survived",
        "stall p99",
        "max",
        "young",
        "VIP moved",
        "paused",
        "limit",
    ];
    let mut rows = vec![head.map(String::from).to_vec()];
    for &fault in &args.faults {
        for &balancer in &args.balancers {
            let mut results = Results::default();
            let mut young = Results::default();
            let mut moves = Vec::new();
            for round in 1..=args.rounds {
                let title = format!("{}, {}, round {round}", name(fault), name(balancer));
                println!("{title}");
                let site = Site::create(runner, args.bin_dir.clone(), balancer, None).await?;
                moves.push(measure(&site, fault, &mut results, &mut young).await.context(title)?);
            }
            let (moves, limit) = (Stalls::from_values(moves), fault.stall_bound_ms());
            let is_late = results.net_stalls().p99 > limit
                || fault.move_bound_ms().is_some_and(|bound| moves.max > bound);
            let mark = runner.check(balancer, &results, is_late);
            let mut row = vec![name(fault), name(balancer)];
            row.extend(results.cells());
            row.push(young.survivors());
            row.extend([moves.p50, results.paused_ms].map(|ms| format!("{ms} ms")));
            row.extend((balancer == Balancer::Holdfast).then(|| format!("{limit} ms{mark}")));
            rows.push(row);
        }
    }
    println!(
        "\nStalls are those of the surviving connections. VIP moved: the median time until the gateway used the other\n\
         machine. keepalived advertises every 1 s by default, and every {TUNED_ADVERT_MS} ms in its other rows.\n\n{}",
        aligned(&rows)
    );
    Ok(())
}

/// Measures one fault. Returns the time until the gateway switched to the other machine, excluding the host's pauses.
async fn measure(
    site: &Site,
    fault: Fault,
    results: &mut Results,
    young: &mut Results,
) -> Result<u64> {
    let (plan, vip) = (&site.plan, site.vip);
    neighbours::track(&plan.router(), &[vip]).await?;
    let monitor = Monitor::start(&plan.observed_router()).await?;
    let mut clients = open_traffic(plan, YOUNG_RATE).await?;
    if site.is_holdfast {
        // The bounds apply to a single failure, and a stall of the machine may have isolated a director meanwhile.
        protection::wait(plan).await?;
    }
    let holder = sole_holder(plan, vip).await?;
    let begin_ms = inject(site, fault, holder).await?;
    let failed_ms = if fault == Fault::LoseMachine { now_ms() } else { begin_ms };
    let moved_ms = until("the VIP moves", DEFAULT_TIMEOUT, async || {
        let history = monitor.history();
        let moves = history.changes.iter().filter(|c| c.at_ms >= begin_ms && !c.devices.is_empty());
        let mut away = moves.filter(|c| !c.devices.contains(&holder.name()));
        Ok(away.next().context("the gateway has received no announcement")?.at_ms)
    })
    .await?;
    clients.set_young_rate(0).await?;
    let is_lasting = |record: &Record| record.cohort != Cohort::Young;
    let (end_ms, mut records) = exchange(&mut clients, SPREAD_MS, is_lasting).await?;
    records.retain(is_lasting);
    let (young_end_ms, young_records) = finish_young(&mut clients, failed_ms).await?;
    let pauses = Pauses::measured();
    results.add(&records, begin_ms..end_ms, &pauses);
    young.add(&young_records, begin_ms..young_end_ms, &pauses);
    Ok(net_time(failed_ms..moved_ms, &pauses))
}

/// Injects the fault, and returns the time at which it began.
async fn inject(site: &Site, fault: Fault, target: Machine) -> Result<u64> {
    let plan = &site.plan;
    let mut victims = spawn::processes(&plan.netns(target)).await?;
    if fault != Fault::LoseMachine {
        let daemon = if site.is_holdfast { "holdfastd" } else { "keepalived" };
        victims.retain(|process| process.name == daemon);
        ensure!(!victims.is_empty(), "no {daemon} runs on {}", target.name());
    }
    let begin_ms = now_ms();
    let signal = match fault {
        Fault::Drain if site.is_holdfast => {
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
