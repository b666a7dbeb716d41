//! Measures the CPU time of a short connection between real sockets, on all machines together.
//!
//! Everything runs on one processor, and the balancers alternate in short slices, so that changes of the processor's
//! speed affect them alike. Work that follows a slice, such as the expiry of sessions, is missed.
//!
//! Each connection carries one HTTP request, and a response with a body of 100 bytes. The cost is the scheduler's exact
//! run time of the client, the server and the programs of all the balancer's machines, including the packet processing
//! that they trigger. If the benchmark warns that a balancer saturates the processor, that balancer's figure is too
//! low.
//!
//! - `cost` compares the time above plain routing with that of haproxy in TCP mode. The difference between two
//!   identical kernel NATs shows the error.
//! - In `http`, each director's machine also runs a proxy. The proxies and nginx have one thread each, reuse their
//!   connections to the backends, and set three `X-Forwarded` fields. In the manual's run, a connection took 500 µs in
//!   all, including its client and its backend.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, print_row};
use nix::time::ClockId;
use nix::unistd::Pid;

use crate::machine::{OWN_CPU, on_processor, run_time};
use crate::results::Results;
use crate::sockets::Sockets;
use crate::testbed::Balancer::{Haproxy, Holdfast, Nat, Nginx, OtherBuild, Routing, SecondNat};
use crate::testbed::{Build, Setup, Testbed, WARM_UP};
use crate::traffic::{PORT, Traffic};

/// A slice lasts 100 ms, at 2,000 connections a second.
const CONNECTIONS: usize = 200;
const INTERVAL: Duration = Duration::from_micros(500);
const WARM_UP_INTERVAL: Duration = Duration::from_micros(100);

/// Compares balancers that forward TCP connections.
pub fn run_tcp(builds: &[Build], rounds: Rounds) -> Result<()> {
    let testbed = Testbed::start(builds, &[Routing, Nat, SecondNat, Haproxy], Traffic::Tcp)?;
    let against_haproxy = |costs: &Results| costs.above(Routing).against(Haproxy);
    let costs = measure(&testbed, rounds, against_haproxy)?;
    costs.above(Routing).print("above plain routing, us", 0);
    let what = "CPU time above routing at 2,000 connections a second";
    for balancer in builds.iter().map(|build| build.balancer).chain([Nat, SecondNat]) {
        let name = balancer.name();
        let target = if matches!(balancer, Nat | SecondNat) { "" } else { "at most 0.9" };
        let ratios = against_haproxy(&costs).summary(balancer);
        print_row(&format!("{name}: {what}, against haproxy"), target, ratios, 2);
        if balancer == OtherBuild {
            let ratios = costs.above(Routing).against(Holdfast).summary(balancer);
            print_row(&format!("{name}: {what}, against Holdfast"), "", ratios, 2);
        }
    }
    testbed.end()
}

/// Compares the path through directors and proxies with the path through nginx alone.
pub fn run_http(builds: &[Build], rounds: Rounds) -> Result<()> {
    let testbed = Testbed::start(builds, &[Nginx], Traffic::Http)?;
    let costs = measure(&testbed, rounds, |costs| costs.against(Nginx))?;
    let what = "CPU time of a short HTTP connection at 2,000 a second";
    for build in builds {
        let earlier = (build.balancer == OtherBuild).then_some((Holdfast, ""));
        for (base, target) in [(Nginx, "at most 2.1")].into_iter().chain(earlier) {
            let row = format!("{}: {what}, against {}", build.balancer.name(), base.name());
            print_row(&row, target, costs.against(base).summary(build.balancer), 2);
        }
    }
    testbed.end()
}

/// Returns and prints the microseconds for a connection. The rounds end when Holdfast's `ratios` are narrow.
fn measure(
    testbed: &Testbed,
    rounds: Rounds,
    ratios: impl Fn(&Results) -> Results,
) -> Result<Results> {
    for machine in testbed.machines() {
        machine.pin(OWN_CPU)?;
    }
    let mut load = Load { testbed, sockets: BTreeMap::new() };
    let warm_up_rounds = WARM_UP / CONNECTIONS;
    for round in 0..warm_up_rounds {
        for setup in &testbed.setups {
            load.slice(setup, round, WARM_UP_INTERVAL).context("the warm-up failed")?;
        }
    }
    let mut costs = Results::default();
    let mut round = 0;
    while rounds.continues(round, || ratios(&costs).summary(Holdfast).is_narrow()) {
        for setup in testbed.in_turn(round) {
            costs.push(setup.balancer, load.slice(setup, warm_up_rounds + round, INTERVAL)?);
        }
        round += 1;
    }

    costs.print("CPU time of a connection, us", 0);
    for setup in &testbed.setups {
        if costs.summary(setup.balancer).median > 0.95 * INTERVAL.as_micros() as f64 {
            let name = setup.balancer.name();
            println!("warning: {name} saturates the processor, so batches lower its CPU time");
        }
    }
    testbed.warn_if_unprotected()?;
    Ok(costs)
}

struct Load<'a> {
    testbed: &'a Testbed,
    /// The sockets of each lab, by its backend's namespace. They outlast a slice, because proxies reuse connections.
    sockets: BTreeMap<&'a str, Sockets>,
}

impl Load<'_> {
    /// Returns the CPU time of a connection in microseconds.
    fn slice(&mut self, setup: &Setup, round: usize, interval: Duration) -> Result<f64> {
        let lab = self.testbed.lab(setup);
        let sockets = match self.sockets.entry(lab.backend()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(in_netns(lab.backend(), Sockets::listen)?),
        };
        let processes = setup.machines.iter().map(|machine| machine.processes());
        let processes: Vec<Pid> = processes.collect::<Result<Vec<_>>>()?.concat();
        let used = || -> Result<Duration> {
            Ok(run_time(&processes)? + Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?))
        };
        // The kernel's choice of ports could repeat one whose session a balancer still has.
        let ports = (10_000..=u16::MAX).cycle().skip(round * CONNECTIONS).take(CONNECTIONS);
        let ports = Vec::from_iter(ports);
        on_processor(lab.client(), OWN_CPU, || {
            let before = used()?;
            sockets.exchange((setup.front, PORT).into(), &ports, interval)?;
            Ok((used()? - before).as_secs_f64() * 1e6 / CONNECTIONS as f64)
        })
        .with_context(|| format!("a connection through {} failed", setup.balancer.name()))
    }
}
