//! Compares Holdfast with other load balancers in one lab. The same traffic runs in turn without a balancer, through a
//! bare router, through Holdfast, through the kernel's NAT, and through two proxies.
//!
//! ```text
//! peers [--rounds MIN-MAX] [--seconds N] [--only SETUP,SETUP...]      (as root)
//! ```
//!
//! Each setup is measured in two ways:
//!
//! - *bulk*: the throughput of one TCP stream (`iperf3`).
//! - *request*: the median time of a small request on a persistent connection (`wrk`).
//!
//! Client, balancer and backend compete for the machine's processors, so only the ratios within one run are meaningful.
//! All offloads have their defaults.
//!
//! The rounds continue until the ranges of Holdfast's ratios to the kernel's NAT are narrow.
//!
//! After an interrupted run, `holdfast-chaos lab down --stale` removes the lab.
//!
//! The machines are network namespaces with veth devices, and with the default offloads Holdfast forwards at tc. The
//! manual's figures are from nine rounds of three seconds.

mod balancer;
mod setups;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::rounds::{Rounds, Summary};
use holdfast_tests::{load, run};
use setups::{Bench, Setup};

struct Options {
    rounds: Rounds,
    seconds: u64,
    setups: Vec<Setup>,
}

fn options() -> Result<Options> {
    let mut options =
        Options { rounds: Rounds { min: 5, max: 20 }, seconds: 3, setups: Setup::ALL.to_vec() };
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        let number =
            || value.parse::<u64>().with_context(|| format!("{option}: `{value}` is not a number"));
        match option.as_str() {
            "--rounds" => options.rounds = Rounds::parse(&value).map_err(anyhow::Error::msg)?,
            "--seconds" => options.seconds = number()?,
            "--only" => {
                options.setups = value.split(',').map(Setup::parse).collect::<Result<_>>()?
            }
            _ => bail!("unknown option {option}; known: --rounds, --seconds, --only"),
        }
    }
    ensure!(options.seconds > 0, "--seconds: at least 1");
    // NAT is the baseline for all ratios.
    if !options.setups.contains(&Setup::Nat) {
        options.setups.push(Setup::Nat);
    }
    Ok(options)
}

/// The results of one setup in one round.
#[derive(Clone, Copy)]
struct Results {
    gbits_per_s: f64,
    request_us: f64,
}

fn measure(bench: &Bench, setup: Setup, seconds: u64) -> Result<Results> {
    let timeout = Duration::from_secs(seconds + 20);
    let (web, stream) = bench.addresses(setup);
    let (url, time) = (format!("http://{web}/"), format!("{seconds}s"));
    let mut wrk = bench.client("wrk");
    wrk.args(["-t", "1", "-c", "1", "-d", &time, "--latency", &url]);
    let request_us = load::request_us(&run(&mut wrk, timeout)?.ok()?)?;
    let mut iperf = bench.client("iperf3");
    iperf.args(["-J", "-c", &stream.ip().to_string(), "-p", &stream.port().to_string()]);
    let report = run(iperf.args(["-t", &seconds.to_string()]), timeout)?;
    // The JSON report also contains iperf3's errors.
    let gbits_per_s = load::throughput(&report.stdout)? / 1e9;
    Ok(Results { gbits_per_s, request_us })
}

fn main() -> Result<()> {
    let options = options()?;
    let bench = Bench::start()?;
    let mut measured: Vec<Vec<Results>> = Vec::new();
    while options.rounds.continues(measured.len(), || is_narrow(&options.setups, &measured)) {
        let round = measured.len();
        // Rotate the order, so that each setup runs first in some round.
        let mut results = vec![None; options.setups.len()];
        for turn in 0..options.setups.len() {
            let at = (round + turn) % options.setups.len();
            let setup = options.setups[at];
            let got = bench.with_setup(setup, || measure(&bench, setup, options.seconds));
            results[at] = Some(
                got.with_context(|| format!("the measurement through {} failed", setup.name()))?,
            );
        }
        measured.push(results.into_iter().flatten().collect());
        eprintln!("round {} of at most {}", round + 1, options.rounds.max);
    }
    print(&options.setups, &measured);
    bench.end()
}

type Metric = fn(&Results) -> f64;

/// The measured quantities, each with its heading and its number of decimal places.
const METRICS: [(&str, Metric, usize); 2] = [
    ("bulk, Gbit/s", |results| results.gbits_per_s, 2),
    ("request, us", |results| results.request_us, 0),
];

/// The ratios of a setup's results to those of the kernel's NAT in the same round. `None` if the setup was not measured.
fn ratios(
    setups: &[Setup],
    measured: &[Vec<Results>],
    setup: Setup,
    metric: Metric,
) -> Option<Summary> {
    let position = |wanted| setups.iter().position(|setup| *setup == wanted);
    let (at, nat) = (position(setup)?, position(Setup::Nat)?);
    Some(Summary::of(measured.iter().map(|round| metric(&round[at]) / metric(&round[nat]))))
}

fn is_narrow(setups: &[Setup], measured: &[Vec<Results>]) -> bool {
    let all = METRICS.map(|(_, metric, _)| ratios(setups, measured, Setup::Holdfast, metric));
    all.iter().flatten().all(Summary::is_narrow)
}

/// Prints each setup's medians and ranges.
fn print(setups: &[Setup], measured: &[Vec<Results>]) {
    for (heading, metric, digits) in METRICS {
        println!("{:<16} {heading:<28} of nat", "");
        for (at, setup) in setups.iter().enumerate() {
            let values = Summary::of(measured.iter().map(|round| metric(&round[at])));
            if let Some(ratios) = ratios(setups, measured, *setup, metric) {
                println!("{:<16} {values:<28.digits$} {ratios}", setup.name());
            }
        }
    }
}
