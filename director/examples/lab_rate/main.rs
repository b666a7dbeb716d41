//! Compares the CPU cost per forwarded packet of Holdfast, a bare XDP program and the kernel's load balancers. Holdfast
//! is measured in every mode and address family. The forwarders are measured one after another on the same veth pair.
//!
//! ```text
//! lab_rate [--flows N[,N...]] [--rounds MIN-MAX] [--seconds N] [--only SETUP,SETUP... | --syns]      (as root)
//! ```
//!
//! A packet socket sends small UDP packets from N clients. An XDP program, the sink, counts and drops the packets that
//! return. Each measurement is paired with a measurement of the bare XDP program, which only swaps the MAC addresses.
//! A setup is measured repeatedly until the ratio between the two measurements varies little.
//!
//! With `--syns`, the packets are SYNs, which Holdfast and the kernel's SYNPROXY answer with cookies.
//!
//! One CPU runs the sender and the sink. A second CPU runs the forwarder and all the kernel work that the forwarder
//! causes. The second CPU's time is the figure to compare.
//!
//! The benchmark links Holdfast's packet path instead of running the daemon. It also pairs the bare XDP program with
//! itself to show the noise. The bare `AF_XDP` forwarder only swaps the MAC addresses too, on the same rings as a
//! worker. The manual's figures are from 5 to 20 pairs of 0.5 s. With many flows, a flow entry is rarely in the
//! processor's cache, so the lookup takes longer.

mod bench;
mod setups;
#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bench::{Bench, Rate};
use holdfast_test_support::privileged;
use holdfast_test_support::rounds::{Rounds, Summary, print_row};
use setups::{Forwarder, Setup};

struct Arguments {
    flows: Vec<usize>,
    rounds: Rounds,
    time: Duration,
    setups: Vec<Setup>,
    syns: bool,
}

fn arguments() -> Result<Arguments> {
    let mut parsed = Arguments {
        flows: vec![1_000, 100_000],
        rounds: Rounds { min: 5, max: 20 },
        time: Duration::from_millis(500),
        setups: Vec::new(),
        syns: false,
    };
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        if option == "--syns" {
            parsed.syns = true;
            continue;
        }
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        let bad = || format!("{option}: `{value}` is not a number");
        match option.as_str() {
            "--flows" => {
                let numbers = value.split(',').map(|n| n.parse().with_context(bad));
                parsed.flows = numbers.collect::<Result<_>>()?;
            }
            "--rounds" => parsed.rounds = Rounds::parse(&value).map_err(anyhow::Error::msg)?,
            "--seconds" => {
                parsed.time = Duration::try_from_secs_f64(value.parse().with_context(bad)?)
                    .with_context(bad)?
            }
            "--only" => {
                parsed.setups = value.split(',').map(setups::find).collect::<Result<_>>()?
            }
            _ => bail!(
                "unknown option {option}; known: --flows, --rounds, --seconds, --only, --syns"
            ),
        }
    }
    ensure!(parsed.flows.iter().all(|n| (1..=1_000_000).contains(n)), "--flows: 1 to 1000000");
    ensure!(!parsed.time.is_zero(), "--seconds: more than 0");
    ensure!(!parsed.syns || parsed.setups.is_empty(), "--syns cannot be combined with --only");
    if parsed.setups.is_empty() {
        parsed.setups = setups::all();
    }
    Ok(parsed)
}

/// A setup's measurements, each with the measurement of the bare XDP program that is paired with it.
struct Series<'a> {
    setup: &'a Setup,
    pairs: Vec<(Rate, Rate)>,
}

impl Series<'_> {
    fn ratios(&self) -> Summary {
        Summary::of(self.pairs.iter().map(|(rate, bare)| rate.cpu_ns / bare.cpu_ns))
    }

    fn measure(&mut self, bench: &mut Bench) -> Result<()> {
        let mut order = [self.setup.forwarder, Forwarder::BareXdp];
        // Alternate the order, so that a drift of the machine's speed favours neither forwarder.
        let shift = self.pairs.len() % 2;
        order.rotate_left(shift);
        let mut rates = order.map(|forwarder| bench.measure(forwarder, self.setup.client));
        rates.rotate_right(shift);
        let [rate, bare] = rates;
        self.pairs.push((rate.context(self.setup.name.clone())?, bare.context("bare XDP")?));
        Ok(())
    }
}

fn print(flows: usize, all: &[Series<'_>]) {
    println!(
        "{:<16} {:<26} {:<22} rounds  in the fast lane",
        format!("{flows} flows"),
        "CPU ns per packet",
        "of bare XDP"
    );
    for series @ Series { setup, pairs } in all {
        let ns = Summary::of(pairs.iter().map(|(rate, _)| rate.cpu_ns));
        let share = Summary::of(pairs.iter().map(|(rate, _)| rate.fast_lane_share)).lowest;
        println!(
            "{:<16} {ns:<26.0} {:<22.2} {:>6}  {:.0} %",
            setup.name,
            series.ratios(),
            pairs.len(),
            100.0 * share
        );
    }
    let holdfast = all.iter().filter(|series| series.setup.forwarder.has_fast_lane());
    if let Some(slowest) = holdfast.max_by(|a, b| a.ratios().median.total_cmp(&b.ratios().median)) {
        let name = &slowest.setup.name;
        let what = format!(
            "CPU time a packet against a bare XDP program, {flows} flows, slowest mode and family ({name})"
        );
        print_row(&what, "1.15", slowest.ratios(), 2);
    }
}

fn main() -> Result<()> {
    let mut arguments = arguments()?;
    if !privileged() {
        return Ok(());
    }
    let mut bench = Bench::new(arguments.time)?;
    if !arguments.syns && !bench.has_ipvs() {
        println!("IPVS is not measured, because `ipvsadm` or the kernel's support is missing");
        arguments.setups.retain(|setup| !matches!(setup.forwarder, Forwarder::Ipvs { .. }));
    }
    for &flows in &arguments.flows {
        bench.flows = flows;
        if arguments.syns {
            bench.compare_syns(arguments.rounds)?;
            continue;
        }
        let mut all: Vec<Series<'_>> =
            arguments.setups.iter().map(|setup| Series { setup, pairs: Vec::new() }).collect();
        for _ in 0..arguments.rounds.max {
            for series in &mut all {
                if arguments.rounds.continues(series.pairs.len(), || series.ratios().is_narrow()) {
                    series.measure(&mut bench)?;
                }
            }
        }
        print(flows, &all);
    }
    Ok(())
}
