//! Compares the CPU time and the memory of `holdfast-proxy` with those of nginx and haproxy, on the loopback interface.
//!
//! After `make bench`, `target/release/examples/http_bench` runs this comparison alone, in about three minutes. The
//! conditions are the same for the three programs:
//!
//! - Each has one thread on one core. The load generator and the backend, an nginx, share another core.
//! - Every connection begins with a PROXY header. The proxy sets `X-Forwarded-For`, `X-Forwarded-Proto` and
//!   `X-Forwarded-Host`, reuses its HTTP/1.1 connections to the backend, and writes no access log.
//! - Small responses have 100 bytes. A failed request ends the benchmark.
//! - The client offers only TLS 1.3 with X25519 and AES-128-GCM, and never resumes a session. The certificate has a
//!   P-256 key. nginx and haproxy use OpenSSL 3.0.
//! - nginx has eight buffers of 64 KiB for a response and no temporary files. haproxy has its default buffers.
//!
//! The CPU time includes the time in the kernel, and is the median of five rounds. In the order of the manual's rows,
//! nginx needed 19, 23, 21, 575, 1,219 and 2,182 µs. Link-time optimisation makes no difference beyond the noise, so the
//! build omits it.
//!
//! The memory is the growth of `VmRSS` for 5,000 HTTP/1.1 connections that have each completed one request. They open
//! in a burst, whose buffers Holdfast keeps for 200 ms. The figures exclude the kernel's socket buffers, and the tables
//! that nginx allocates at startup.

mod client;
#[allow(dead_code)]
#[path = "../../tests/proxy/program/director.rs"]
mod director;
mod servers;

use std::path::PathBuf;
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
    /// The number of backends in Holdfast's group. All have the same address, so this measures the scheduler.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    backends: u32,
    /// Another build of holdfast-proxy to measure in the same rounds.
    #[arg(long, value_name = "PROGRAM")]
    other: Option<PathBuf>,
    /// Gives Holdfast this many rules, of which the last matches. Also measures Holdfast with only the matching rule.
    #[arg(long, conflicts_with = "other", value_parser = clap::value_parser!(u16).range(2..=1_000))]
    rules: Option<u16>,
}

/// The median, the minimum and the maximum.
fn summary(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    [f64::midpoint(values[last / 2], values[values.len() / 2]), values[0], values[last]]
}

struct Run {
    options: Options,
    bench: Bench,
    client: Client,
    runtime: tokio::runtime::Runtime,
    proxies: Vec<Proxy>,
}

impl Run {
    fn cpu_time(&self) -> Result<()> {
        let Run { options, bench, client, runtime, proxies } = self;
        let servers = proxies.iter().map(|proxy| bench.start(proxy)).collect::<Result<Vec<_>>>()?;
        let cases = if options.only.is_empty() { Case::value_variants() } else { &options.only };
        let time = Duration::from_millis(options.millis);
        println!(
            "{:<12} {:<9} {:>10} {:>10}   of nginx (range)",
            "", "", "requests/s", "us/request"
        );
        for &case in cases {
            // The microseconds for a request and the requests per second, for each server and round.
            let mut results = vec![Vec::new(); servers.len()];
            for server in &servers {
                let warm_up =
                    runtime.block_on(client.load(case, server.ports, Duration::from_millis(200)));
                warm_up.with_context(|| format!("{case:?} through {} failed", server.name))?;
            }
            for round in 0..usize::from(options.rounds) {
                // Rotate the order, so that each server runs first in some round.
                for at in (0..servers.len()).map(|turn| (round + turn) % servers.len()) {
                    let server = &servers[at];
                    let before = server.cpu_time()?;
                    let count = runtime.block_on(client.load(case, server.ports, time));
                    let count = count
                        .with_context(|| format!("{case:?} through {} failed", server.name))?;
                    let micros = (server.cpu_time()? - before).as_secs_f64() * 1e6;
                    results[at].push((micros / count as f64, count as f64 / time.as_secs_f64()));
                }
            }
            if let [_, _, own, other] = &results[..] {
                let [ratio, low, high] =
                    summary(own.iter().zip(other).map(|(own, other)| own.0 / other.0));
                println!(
                    "{:<12} Holdfast against {}: {ratio:.2} ({low:.2} to {high:.2})",
                    format!("{case:?}"),
                    servers[3].name
                );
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
    fn memory(&self) -> Result<()> {
        let Run { options, bench, client, runtime, proxies } = self;
        let count = usize::from(options.idle);
        if count == 0 {
            return Ok(());
        }
        println!("\nKiB of resident memory for each of {count} idle connections");
        for proxy in proxies {
            for (tls, kind) in [(false, "plain"), (true, "TLS")] {
                let server = bench.start(proxy)?;
                let _first = runtime.block_on(client.idle(server.ports, tls, 10))?;
                let before = server.resident_kib()?;
                let mut open = runtime.block_on(client.idle(server.ports, tls, count))?;
                let growth = (server.resident_kib()? - before) / count as f64;
                runtime
                    .block_on(Client::verify(&mut open))
                    .context("an idle connection was closed")?;
                println!("{kind:<12} {:<9} {growth:>10.1}", server.name);
            }
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    let options = Options::parse();
    let bench = Bench::new(options.backends)?;
    let client = Client::new(bench.certificate.clone())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let directory = match std::env::var_os("HOLDFAST_BIN_DIR") {
        Some(directory) => PathBuf::from(directory),
        None => std::env::current_exe()?.with_file_name(".."),
    };
    // The first proxy is the baseline.
    let program = directory.join("holdfast-proxy");
    let own = Proxy::Holdfast("Holdfast", program.clone(), options.rules.unwrap_or(0));
    let mut proxies = vec![Proxy::Nginx, Proxy::Haproxy, own];
    proxies.extend(options.other.clone().map(|program| Proxy::Holdfast("other", program, 0)));
    proxies.extend(options.rules.map(|_| Proxy::Holdfast("one rule", program, 1)));
    let run = Run { options, bench, client, runtime, proxies };
    run.cpu_time()?;
    run.memory()
}
