//! Compares the CPU time and the memory of `holdfast-proxy` with those of nginx and haproxy, on the loopback interface.
//! docs/performance.md states the conditions.

mod client;
#[allow(dead_code)]
#[path = "../../tests/proxy/program/director.rs"]
mod director;
mod servers;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use client::{Case, Client};
use servers::{Bench, Proxy};

/// Compares holdfast-proxy with nginx and haproxy.
#[derive(Parser)]
struct Options {
    /// The number of rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The length of one measurement, in milliseconds.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(100..))]
    millis: u64,
    /// The kinds of traffic to measure; by default, all of them.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Case>,
    /// The number of idle connections whose memory is measured; 0 skips that measurement.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u16).range(..=10_000))]
    idle: u16,
}

/// The median, the minimum and the maximum.
fn summary(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    [f64::midpoint(values[last / 2], values[values.len() / 2]), values[0], values[last]]
}

async fn cpu_time(bench: &Bench, client: &Client, options: &Options) -> Result<()> {
    let servers = Proxy::ALL.iter().map(|proxy| bench.start(*proxy)).collect::<Result<Vec<_>>>()?;
    let cases = if options.only.is_empty() { Case::value_variants() } else { &options.only };
    let time = Duration::from_millis(options.millis);
    println!("{:<12} {:<9} {:>10} {:>10}   of nginx (range)", "", "", "requests/s", "us/request");
    for &case in cases {
        // The microseconds for a request and the requests per second, for each server and round.
        let mut results = vec![Vec::new(); servers.len()];
        for server in &servers {
            let warm_up = client.load(case, server.ports, Duration::from_millis(200)).await;
            warm_up.with_context(|| format!("{case:?} through {} failed", server.name))?;
        }
        for round in 0..usize::from(options.rounds) {
            // Rotate the order, so that each server runs first in some round.
            for at in (0..servers.len()).map(|turn| (round + turn) % servers.len()) {
                let server = &servers[at];
                let before = server.cpu_time()?;
                let count = client.load(case, server.ports, time).await;
                let count =
                    count.with_context(|| format!("{case:?} through {} failed", server.name))?;
                let micros = (server.cpu_time()? - before).as_secs_f64() * 1e6;
                results[at].push((micros / count as f64, count as f64 / time.as_secs_f64()));
            }
        }
        for (server, rounds) in servers.iter().zip(&results) {
            let [micros, ..] = summary(rounds.iter().map(|round| round.0));
            let [rate, ..] = summary(rounds.iter().map(|round| round.1));
            let ratios = rounds.iter().zip(&results[0]).map(|(round, nginx)| round.0 / nginx.0);
            let [ratio, low, high] = summary(ratios);
            let (case, name) = (format!("{case:?}"), server.name);
            println!(
                "{case:<12} {name:<9} {rate:>10.0} {micros:>10.1}   {ratio:.2} ({low:.2} to {high:.2})"
            );
        }
    }
    Ok(())
}

/// Measures each proxy in a new process, which has no freed memory to reuse.
async fn memory(bench: &Bench, client: &Client, count: usize) -> Result<()> {
    println!("\nKiB of resident memory for each of {count} idle connections");
    for proxy in Proxy::ALL {
        for (tls, kind) in [(false, "plain"), (true, "TLS")] {
            let server = bench.start(proxy)?;
            let _first = client.idle(server.ports, tls, 10).await?;
            let before = server.resident_kib()?;
            let _open = client.idle(server.ports, tls, count).await?;
            let growth = (server.resident_kib()? - before) / count as f64;
            println!("{kind:<12} {:<9} {growth:>10.1}", server.name);
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    let options = Options::parse();
    let bench = Bench::new()?;
    let client = Client::new(bench.certificate.clone())?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        cpu_time(&bench, &client, &options).await?;
        if options.idle > 0 {
            memory(&bench, &client, options.idle.into()).await?;
        }
        Ok(())
    })
}
