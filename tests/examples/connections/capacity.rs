//! Finds the connections a second that a balancer completes on one core of its own, and its goodput in an overload.
//!
//! Each round has new labs, because an overload leaves unfinished sessions behind. Kernel NAT without conntrackd cannot
//! take part: while any conntrackd runs, the kernel reports the connections of every namespace, which halves its speed.
//!
//! The balancer's programs and received packets have one core, so the machine must be idle. Its standby shares the
//! other core with the clients and backends, which are a small BPF program that retransmits like TCP. The rate rises by
//! a tenth every second until the balancer falls behind twice in succession. The capacity is the highest *goodput*: the
//! connections that receive their reply in a second. The overload follows for three seconds, of which the first is not
//! counted.
//!
//! In the manual's run, kernel NAT with conntrackd completed 10,000 connections a second. In two of the six rounds,
//! the endpoints offered only 3.1 and 3.6 times the capacity as the overload, because they share their core with the
//! standby.

use std::process::Command;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, print_row};

use crate::endpoints::{Endpoints, KEEPS_UP};
use crate::peers::copied_connections;
use crate::results::Results;
use crate::testbed::Balancer::{Conntrackd, Holdfast, OtherBuild};
use crate::testbed::{Build, Testbed};
use crate::traffic::{PORT, Traffic};

const SECOND: Duration = Duration::from_secs(1);

/// The offered rate in the overload, as a multiple of the capacity.
const OVERLOAD: f64 = 4.0;

pub fn run(builds: &[Build], rounds: Rounds) -> Result<()> {
    let mut peers = Vec::new();
    match Command::new("conntrackd").arg("-v").output() {
        Ok(_) => peers.push(Conntrackd),
        Err(_) => println!("skipped: kernel NAT with conntrackd, which is not installed"),
    }
    let mut capacities = Results::default();
    let mut overloads = Results::default();
    let mut round = 0;
    while rounds.continues(round, || {
        capacities.summary(Holdfast).is_narrow() && overloads.summary(Holdfast).is_narrow()
    }) {
        let testbed = Testbed::start(builds, &peers, Traffic::Tcp)?;
        for setup in testbed.in_turn(round) {
            let name = setup.balancer.name();
            let load = Load { endpoints: Endpoints::attach(&testbed, setup)? };
            let capacity = load.capacity().with_context(|| format!("cannot measure {name}"))?;
            eprintln!("round {}: {name}: {capacity:.0} a second", round + 1);
            capacities.push(setup.balancer, capacity);
            if !peers.contains(&setup.balancer) {
                overloads.push(setup.balancer, load.overload(capacity)? / capacity);
            }
            // The balancer's remaining work must not disturb the next measurement.
            setup.machines.iter().try_for_each(|machine| machine.kill())?;
        }
        testbed.end()?;
        round += 1;
    }

    capacities.print("connections a second on one core", 0);
    for build in builds {
        let name = build.balancer.name();
        let earlier = (build.balancer == OtherBuild).then_some(Holdfast);
        for base in peers.iter().copied().chain(earlier) {
            let what = format!("{name}: connections a second on one core, against {}", base.name());
            print_row(&what, "", capacities.against(base).summary(build.balancer), 2);
        }
        let what = format!("{name}: goodput at four times the capacity, against the capacity");
        print_row(&what, "at least 0.7", overloads.summary(build.balancer), 2);
    }
    Ok(())
}

/// The connections a second that the endpoints have opened, and that the balancer has completed.
struct Rates {
    offered: f64,
    goodput: f64,
}

struct Load<'a> {
    endpoints: Endpoints<'a>,
}

impl Load<'_> {
    /// Estimates the capacity in short and large steps, and then approaches it slowly.
    fn capacity(&self) -> Result<f64> {
        let estimate = self.ramp(1_000.0, 1.25, SECOND / 10)?;
        self.ramp(0.7 * estimate, 1.1, SECOND)
    }

    /// Raises the rate until the balancer falls behind in two successive steps. Returns the highest goodput.
    fn ramp(&self, mut per_s: f64, factor: f64, period: Duration) -> Result<f64> {
        let (mut highest, mut behind) = (0f64, 0);
        while behind < 2 {
            let Rates { goodput, .. } = self.step(per_s, period)?;
            // Retransmissions from earlier steps can lift the goodput above the rate.
            highest = highest.max(goodput.min(per_s));
            behind = if goodput < KEEPS_UP * per_s { behind + 1 } else { 0 };
            per_s *= factor;
        }
        ensure!(highest > 0.0, "no connection was completed");
        Ok(highest)
    }

    /// Returns the goodput after the first second of an overload, when the clients have begun to repeat their SYNs.
    fn overload(&self, capacity: f64) -> Result<f64> {
        self.step(OVERLOAD * capacity, SECOND)?;
        let Rates { offered, goodput } = self.step(OVERLOAD * capacity, 2 * SECOND)?;
        if offered < KEEPS_UP * OVERLOAD * capacity {
            println!(
                "warning: the endpoints offered only {:.1} times the capacity",
                offered / capacity
            );
        }
        Ok(goodput)
    }

    fn step(&self, per_s: f64, period: Duration) -> Result<Rates> {
        let (start, before) = (Instant::now(), self.copies()?);
        let counts = self.endpoints.offer(PORT, per_s, period)?;
        let mut completed = f64::from(counts.answered);
        if let Some((before, after)) = before.zip(self.copies()?) {
            completed = completed.min((after - before) as f64);
        }
        let seconds = start.elapsed().as_secs_f64();
        Ok(Rates { offered: f64::from(counts.opened) / seconds, goodput: completed / seconds })
    }

    /// The kernel keeps forwarding when conntrackd falls behind, so only the connections that it has copied count.
    fn copies(&self) -> Result<Option<u64>> {
        let setup = self.endpoints.setup;
        let is_copied = setup.balancer == Conntrackd;
        is_copied.then(|| copied_connections(&setup.machines[1])).transpose()
    }
}
