//! Measures the CPU time of a short connection between real sockets, on all machines together.
//!
//! Everything runs on one processor, and the balancers alternate in short slices, so that changes of the processor's
//! speed affect them alike. Work that follows a slice, such as the expiry of sessions, is missed.

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, print_row};
use nix::time::ClockId;
use nix::unistd::Pid;
use socket2::SockRef;

use crate::machine::{on_processor, run_time};
use crate::results::Results;
use crate::sockets::exchange;
use crate::testbed::Balancer::{Haproxy, Holdfast, Nat, OtherBuild, Routing, SecondNat};
use crate::testbed::{Build, PORT, Setup, Testbed};

const CPU: usize = 1;

/// A slice lasts 100 ms, at 2,000 connections a second.
const CONNECTIONS: usize = 200;
const INTERVAL: Duration = Duration::from_micros(500);

pub fn run(builds: &[Build], rounds: Rounds) -> Result<()> {
    let testbed = Testbed::start(builds, &[Routing, Nat, SecondNat, Haproxy])?;
    testbed.pin(CPU)?;
    for setup in &testbed.setups {
        slice(&testbed, setup, 0).context("the warm-up failed")?;
    }
    let (mut costs, mut round) = (Results::default(), 0);
    let against_haproxy = |costs: &Results| costs.above(Routing).against(Haproxy);
    while rounds.continues(round, || against_haproxy(&costs).summary(Holdfast).is_narrow()) {
        round += 1;
        for setup in testbed.in_turn(round) {
            costs.push(setup.balancer, slice(&testbed, setup, round)?);
        }
    }

    costs.print("CPU time of a connection, us", 0);
    costs.above(Routing).print("above plain routing, us", 0);
    for setup in &testbed.setups {
        if costs.summary(setup.balancer).median > 0.95 * INTERVAL.as_micros() as f64 {
            let name = setup.balancer.name();
            println!("warning: {name} saturates the processor, so batches lower its CPU time");
        }
    }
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

/// Returns the CPU time of a connection in microseconds.
fn slice(testbed: &Testbed, setup: &Setup, round: usize) -> Result<f64> {
    let lab = testbed.lab(setup);
    let processes = setup.machines.iter().map(|machine| machine.processes());
    let processes: Vec<Pid> = processes.collect::<Result<Vec<_>>>()?.concat();
    let used = || -> Result<Duration> {
        Ok(run_time(&processes)? + Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?))
    };
    let server = in_netns(lab.backend(), || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?))?;
    SockRef::from(&server).listen(CONNECTIONS as i32)?;
    // The kernel's choice of ports could repeat one whose session a balancer still has.
    let ports = (10_000..=u16::MAX).cycle().skip(round * CONNECTIONS).take(CONNECTIONS);
    let ports = Vec::from_iter(ports);
    on_processor(lab.client(), CPU, || {
        let before = used()?;
        exchange(&server, (setup.front, PORT).into(), &ports, INTERVAL)?;
        Ok((used()? - before).as_secs_f64() * 1e6 / CONNECTIONS as f64)
    })
    .with_context(|| format!("a connection through {} failed", setup.balancer.name()))
}
