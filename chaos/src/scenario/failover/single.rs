//! Measures how a pair on a LAN copes with each single failure, for Holdfast and for keepalived. All failures use the
//! same lab and connections, and each failure is repaired before the next. The lab is re-created if a connection is
//! lost.
//!
//! Each figure is one run, including the repair. The scenario fails if a stall of Holdfast exceeds `LIMIT_MS`.
//! Retransmissions round stalls up to about 210, 420, 860 or 1,700 ms. keepalived uses no disk, so it has no figures
//! for disk failures.
//! Values below 20 ms are noise.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use super::traffic::{Results, exchange, is_lost, open_traffic};
use super::{Balancer, Failure, Runner, Site, in_labs, name};
use crate::clock::now_ms;
use crate::lab::{plan, protection};
use crate::pauses::Pauses;
use crate::scenario::bounds::stall_after;
use crate::scenario::clients::Clients;
use crate::scenario::table::aligned;
use crate::workload::record::Record;

/// The longest stall that Holdfast may cause, not counting an injected pause. The limit is derived from the longest
/// outage, in which the second link goes silent. Detection then takes 400 ms, cutting the link 100 ms, and moving the
/// addresses another 100 ms.
const LIMIT_MS: u64 = stall_after(600);

/// The options of `single-failures`.
#[derive(Args, Debug)]
pub struct SingleFailures {
    /// The balancers to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "holdfast,keepalived-conntrackd"
    )]
    pub balancers: Vec<Balancer>,
    /// The failures to inject
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Failure::value_variants().to_vec())]
    pub failures: Vec<Failure>,
    /// The numbers of data interfaces
    #[arg(long, value_delimiter = ',', default_value = "1,2", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub interfaces: Vec<u8>,
    /// Directory of holdfastd, holdfast-guard and holdfast [default: the directory of this program]
    #[arg(long)]
    pub bin_dir: Option<PathBuf>,
}

/// The minimum duration of a failure. It exceeds `LIMIT_MS`, because an earlier repair would keep the stalls within
/// that limit even without a failover.
const DURATION: Duration = Duration::from_secs(2);

/// Idle connections resume sending at times spread over this many milliseconds.
const WAKE_MS: u64 = 200;

/// Runs the measurements and prints their table. Exits with 1 if Holdfast lost a connection or exceeded the limit.
pub async fn compare(args: SingleFailures) -> Result<ExitCode> {
    in_labs(&args.balancers.clone(), async move |runner| measure_all(&args, runner).await).await
}

async fn measure_all(args: &SingleFailures, runner: &Runner) -> Result<()> {
    let mut rows: Vec<Vec<String>> = args.failures.iter().map(|f| vec![name(*f)]).collect();
    let mut head = vec!["failure".to_owned()];
    for &balancer in &args.balancers {
        for &interfaces in &args.interfaces {
            let create = async || -> Result<(Site, Clients)> {
                let site =
                    Site::create(runner, args.bin_dir.clone(), balancer, Some(interfaces)).await?;
                let clients = open_traffic(&site.plan, 0).await?;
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
                    let cell = match measured.lost {
                        0 => format!("{} ms", measured.stalls().max),
                        lost => format!("{lost} lost"),
                    };
                    println!("{title}: {cell}");
                    let limit = LIMIT_MS + failure.pause_ms();
                    cells.push(
                        cell + runner.check(balancer, &measured, measured.net_stalls().max > limit),
                    );
                    let (taken_ms, records) = clients.records().await?;
                    // Re-create keepalived's lab after a change of addresses, because conntrackd may not recover from
                    // the change.
                    let is_spent = !site.is_holdfast
                        && matches!(failure, Failure::NewAddress | Failure::NewAddresses);
                    if is_spent || records.iter().any(|record| is_lost(record, taken_ms)) {
                        (site, clients) = create().await?;
                    }
                }
                row.push(if cells.is_empty() { "-".to_owned() } else { cells.join(" / ") });
            }
        }
    }
    rows.insert(0, head);
    println!(
        "\nEach column is a balancer with one or two data interfaces. A cell has the longest stall of a connection when\n\
         the failure hits the holder of the VIP / the other machine.\n\n{}",
        aligned(&rows),
    );
    Ok(())
}

async fn measure(
    site: &Site,
    clients: &mut Clients,
    failure: Failure,
    on_holder: bool,
) -> Result<Results> {
    if site.is_holdfast {
        protection::wait_until_steady(&site.plan).await?;
    }
    let holder = site.wait_until_steady().await?;
    let target = if on_holder { holder } else { plan::director(3 - holder.number) };
    // If the gateway fails, count only the client on the LAN, because no balancer can serve the client behind the
    // gateway.
    let on_link = Some(plan::client(1).addr().into());
    let counts =
        |record: &Record| failure != Failure::Gateway || record.local.map(|a| a.ip()) == on_link;
    let begin_ms = now_ms();
    failure.inject(site, target).await?;
    if failure.pause_ms() == 0 {
        let observed = async {
            tokio::time::sleep(DURATION).await;
            exchange(clients, WAKE_MS, counts).await?;
            site.wait_for_causes(target, failure.causes()).await
        };
        site.restarting_daemons(observed).await?;
    }
    failure.repair(site, target).await?;
    site.restarting_daemons(site.wait_until_steady()).await?;
    let (end_ms, mut records) = exchange(clients, WAKE_MS, |_| true).await?;
    records.retain(counts);
    let mut results = Results::default();
    results.add(&records, begin_ms..end_ms, &Pauses::measured());
    Ok(results)
}
