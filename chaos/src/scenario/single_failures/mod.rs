//! Measures the table of single failures of a pair on a LAN, for Holdfast and for keepalived. One lab and its
//! connections go through all failures, each of which is repaired before the next. A loss starts a new lab.

mod failure;
mod site;

use std::cell::RefCell;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::clients::Clients;
use super::failover::{Balancer, in_labs, name, open_traffic};
use super::table::aligned;
use super::wait::until;
use crate::args::{LabOptions, SingleFailures};
use crate::clock::now_ms;
use crate::command::DEFAULT_TIMEOUT;
use crate::lab::{Plan, down, plan};
use crate::workload::record::Record;
pub use failure::Failure;
use site::Site;

/// The limit on Holdfast's gaps, beyond the length of a pause.
const LIMIT_MS: u64 = 1_500;

/// The minimum duration of a failure. It exceeds the limit, so that a repair cannot hide a missing failover.
const DURATION: Duration = Duration::from_secs(2);

/// The result of one failure and its repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Measured {
    lost: usize,
    /// The longest stall of a surviving connection.
    gap_ms: u64,
}

impl Measured {
    fn of(records: &[Record], begin_ms: u64, now_ms: u64) -> Measured {
        let survivors = records.iter().filter(|record| !is_lost(record, now_ms));
        let stalls: Vec<u64> =
            survivors.map(|r| r.worst_stall_ms(begin_ms, u64::MAX, now_ms)).collect();
        Measured {
            lost: records.len() - stalls.len(),
            gap_ms: stalls.into_iter().max().unwrap_or(0),
        }
    }

    fn cell(self) -> String {
        match self.lost {
            0 => format!("{} ms", self.gap_ms),
            lost => format!("{lost} lost"),
        }
    }
}

fn is_lost(record: &Record, now_ms: u64) -> bool {
    record.lost_ms(now_ms).is_some() || !record.moved_ms.is_empty() || !record.corrupt_ms.is_empty()
}

/// Runs the measurements and prints their table. Exits with 1 if Holdfast lost a connection or exceeded the limit.
pub async fn compare(args: SingleFailures) -> Result<ExitCode> {
    in_labs(&args.balancers.clone(), async move |current| measure_all(&args, current).await).await
}

async fn measure_all(args: &SingleFailures, current: &RefCell<Option<Plan>>) -> Result<bool> {
    let mut rows: Vec<Vec<String>> = args.failures.iter().map(|f| vec![name(*f)]).collect();
    let (mut head, mut passed) = (vec!["failure".to_owned()], true);
    let options = LabOptions {
        directors: 2,
        bin_dir: args.bin_dir.clone(),
        lan: true,
        ..LabOptions::default()
    };
    for &balancer in &args.balancers {
        for &interfaces in &args.interfaces {
            let is_holdfast = balancer == Balancer::Holdfast;
            let create = async || -> Result<(Site, Clients)> {
                let plan = crate::program::lab_spec(&options, is_holdfast)?.plan()?;
                let plan = Plan { second_interface: interfaces == 2, ..plan };
                current.replace(Some(plan.clone()));
                let site = Site::create(plan, balancer).await?;
                let clients = open_traffic(&site.plan).await?;
                Ok((site, clients))
            };
            head.push(format!("{}, {interfaces}", name(balancer)));
            let (mut site, mut clients) = create().await?;
            for (&failure, row) in args.failures.iter().zip(&mut rows) {
                let mut cells = Vec::new();
                for &on_holder in failure.targets(&site) {
                    let target = if on_holder { "holder" } else { "other" };
                    let title =
                        format!("{}, {interfaces}, {}, {target}", name(balancer), name(failure));
                    let measured = measure(&site, &mut clients, failure, on_holder)
                        .await
                        .context(title.clone())?;
                    println!("{title}: {}", measured.cell());
                    let is_met = !is_holdfast
                        || measured.lost == 0 && measured.gap_ms <= LIMIT_MS + failure.pause_ms();
                    cells.push(measured.cell() + if is_met { "" } else { " !" });
                    passed &= is_met;
                    let (taken_ms, records) = clients.records().await?;
                    // keepalived's conntrackd may not recover from a change of addresses.
                    let is_spent = !is_holdfast
                        && matches!(failure, Failure::NewAddress | Failure::NewAddresses);
                    if is_spent || records.iter().any(|record| is_lost(record, taken_ms)) {
                        down::remove(&site.plan.run).await?;
                        (site, clients) = create().await?;
                    }
                }
                row.push(if cells.is_empty() { "-".to_owned() } else { cells.join(" / ") });
            }
            down::remove(&site.plan.run).await?;
            current.take();
        }
    }
    rows.insert(0, head);
    println!(
        "\nEach column is a balancer with one or two data interfaces. A cell has the longest stall of a connection when\n\
         the failure hits the holder of the VIP / the other machine.\n\n{}\n{}",
        aligned(&rows),
        if passed { "PASS" } else { "FAIL: Holdfast lost connections or exceeded the limit (!)" }
    );
    Ok(passed)
}

async fn measure(
    site: &Site,
    clients: &mut Clients,
    failure: Failure,
    on_holder: bool,
) -> Result<Measured> {
    let holder = site.wait_until_steady().await?;
    let target = if on_holder { holder } else { plan::director(3 - holder.number) };
    // No balancer can serve the client behind a failed gateway.
    let on_link = Some(plan::client(1).addr().into());
    let counts =
        |record: &Record| failure != Failure::Gateway || record.local.map(|a| a.ip()) == on_link;
    let begin_ms = now_ms();
    failure.inject(site, target).await?;
    if failure.pause_ms() == 0 {
        let observed = async {
            tokio::time::sleep(DURATION).await;
            exchange(clients, counts).await?;
            site.wait_for_causes(target, failure.causes()).await
        };
        site.restarting_daemons(observed).await?;
    }
    failure.repair(site, target).await?;
    site.restarting_daemons(site.wait_until_steady()).await?;
    let mut records = exchange(clients, |_| true).await?;
    let end_ms = now_ms();
    records.retain(counts);
    Ok(Measured::of(&records, begin_ms, end_ms))
}

/// Waits until each selected connection has exchanged data or is lost, and returns the records of all connections.
async fn exchange(
    clients: &mut Clients,
    is_selected: impl Fn(&Record) -> bool,
) -> Result<Vec<Record>> {
    let since_ms = now_ms();
    clients.wake_idle(since_ms, 200).await?;
    until("every connection has exchanged data or is lost", DEFAULT_TIMEOUT, async || {
        let (taken_ms, records) = clients.records().await?;
        // A connection on which only the server sends may be silent for two seconds.
        let is_pending = |r: &&Record| r.last_ms < Some(since_ms) && r.due_ms <= since_ms + 300;
        let pending =
            records.iter().filter(is_pending).filter(|r| is_selected(r) && !is_lost(r, taken_ms));
        let pending = pending.count();
        ensure!(pending == 0, "{pending} are pending");
        Ok(records)
    })
    .await
}
