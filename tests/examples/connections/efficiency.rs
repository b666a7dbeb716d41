//! Compares the connections or queries that balancers complete in the same CPU time, at one fixed rate.
//!
//! The balancers alternate in short slices, and only their own CPU time counts, so the machine need not be idle.
//!
//! The method needs a kernel with BTF. It uses the same cores and endpoints as `capacity`, and all programs have a
//! worker's priority. The result is the peer's CPU time divided by Holdfast's in the same round, so more is better.
//!
//! A balancer's CPU time is the run time of its programs plus the time in which the kernel receives its packets
//! (`meter.bpf.c`). It omits hardware interrupts, and work between the slices such as the expiry of sessions and of the
//! kernel's connections. The standby's time is printed separately, and is not part of the ratio.
//!
//! A slice counts if it completes 95 to 102 % of its load. If a balancer never keeps up, its row has no figure; choose
//! a lower rate with `--rate`. Compare only results of the same rate, because a worker's batches grow with the rate.
//!
//! - Each DNS query goes to port 53 from a new address and port, with a random ID and one question. It counts when a
//!   reply repeats both. Replies have no records, and queries are not retransmitted.
//! - Stateless nftables only sets one backend's MAC address, and forwards the frame from the ingress hook.
//! - For 30 s after a change of the configuration, each SYN without full NAT also waits for a query, which costs more
//!   CPU time. `dsr` begins after that time.
//! - In `log`, the 70 ms after each slice count too, because the lines are written in batches. The kernel's later
//!   writing of the file to the disk does not count.
//!
//! The manual's ratios are from 15 to 21 rounds each. In that run, a DNS query took 5.3 µs on the holder's machine, a
//! TCP connection 36 µs, and a connection with `dsr-l2` 26 µs. The standby's programs took another 0.7, 16 and 16 µs.

use std::time::Duration;

use holdfast_schema::session::HALF_OPEN_LINGER_MS;
use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, print_missing_row, print_row};

use crate::endpoints::{Endpoints, KEEPS_UP};
use crate::machine::{run_time, with_priority};
use crate::meter::Meter;
use crate::results::Results;
use crate::testbed::Balancer::{Holdfast, Nat, OtherBuild, Stateless};
use crate::testbed::{Balancer, Build, Testbed, WARM_UP};
use crate::traffic::Traffic;

const SLICE: Duration = Duration::from_millis(200);

/// The time that a director needs to write the lines of a slice to its access log.
const LOG_DELAY: Duration = Duration::from_millis(70);

/// A slice may complete this multiple of its connections. More indicate retransmissions from an earlier slice.
const MOST_COMPLETED: f64 = 1.02;

/// The number of rounds in which both balancers must have kept up before a comparison can end early.
const ENOUGH_ROUNDS: usize = 9;

#[derive(Clone, Copy)]
pub struct Comparison {
    /// The connections or queries that are offered in a second.
    pub per_s: u32,
    what: &'static str,
    traffic: Traffic,
    peer: Balancer,
    target: &'static str,
    /// The time after each slice that counts too.
    tail: Duration,
}

pub const DNS: Comparison = Comparison {
    per_s: 50_000,
    what: "DNS queries",
    traffic: Traffic::Dns,
    peer: Nat,
    target: "at least 2.0",
    tail: Duration::ZERO,
};

pub const TCP: Comparison = Comparison {
    per_s: 25_000,
    what: "TCP connections",
    traffic: Traffic::Tcp,
    peer: Nat,
    target: "at least 1.25",
    tail: Duration::ZERO,
};

pub const DSR: Comparison = Comparison {
    per_s: 30_000,
    what: "connections with direct server return",
    traffic: Traffic::Dsr,
    peer: Stateless,
    target: "at least 0.42",
    tail: Duration::ZERO,
};

pub const LOG: Comparison =
    Comparison { peer: Holdfast, target: "at least 0.9", tail: LOG_DELAY, ..TCP };

#[derive(Default)]
struct Figures {
    /// The percentage of the offered load that was completed.
    completed: Results,
    /// The microseconds for a connection or query on the balancer's machine, and in its standby's programs.
    own: Results,
    standby: Results,
}

impl Comparison {
    pub fn run(&self, builds: &[Build], rounds: Rounds) -> Result<()> {
        let peer = (self.peer != Holdfast).then_some(self.peer);
        let testbed = Testbed::start(builds, peer.as_slice(), self.traffic)?;
        let figures = with_priority(|| self.measure(&testbed, rounds))?;
        testbed.warn_if_unprotected()?;
        self.print(builds, &figures);
        testbed.end()
    }

    fn measure(&self, testbed: &Testbed, rounds: Rounds) -> Result<Figures> {
        let mut meter = Meter::attach(testbed.lab(&testbed.setups[0]))?;
        for machine in testbed.machines() {
            machine.prioritize()?;
        }
        let all = testbed.setups.iter().map(|setup| Endpoints::attach(testbed, setup));
        let mut all = all.collect::<Result<Vec<_>>>()?;
        if self.traffic == Traffic::Dsr {
            // For this time after a change of the configuration, each SYN without full NAT also waits for a query.
            std::thread::sleep(Duration::from_millis(HALF_OPEN_LINGER_MS.into()));
        }
        let mut round = |figures: &mut Figures| -> Result<()> {
            all.rotate_left(1);
            for endpoints in &all {
                self.slice(endpoints, &mut meter, figures)?;
            }
            Ok(())
        };
        for _ in 0..(WARM_UP as f64 / self.per_slice()).ceil() as usize {
            round(&mut Figures::default())?;
        }
        let mut figures = Figures::default();
        let mut done = 0;
        let subject = testbed.setups[0].balancer;
        while rounds.continues(done, || {
            let ratios = figures.own.inverse_against(self.peer).try_summary(subject);
            ratios.is_some_and(|ratios| ratios.rounds >= ENOUGH_ROUNDS && ratios.is_narrow())
        }) {
            round(&mut figures)?;
            done += 1;
        }
        Ok(figures)
    }

    fn per_slice(&self) -> f64 {
        f64::from(self.per_s) * SLICE.as_secs_f64()
    }

    fn slice(&self, endpoints: &Endpoints, meter: &mut Meter, figures: &mut Figures) -> Result<()> {
        let setup = endpoints.setup;
        let standby = setup.machines.get(1).map(|machine| machine.processes()).transpose()?;
        let standby = standby.unwrap_or_default();
        let standby_before = run_time(&standby)?;
        let (answered, own_us) = meter.measure(&setup.machines[0], || {
            let answered = endpoints.complete(self.traffic.port(), self.per_s.into(), SLICE);
            std::thread::sleep(self.tail);
            answered
        })?;
        let standby_us = (run_time(&standby)? - standby_before).as_secs_f64() * 1e6;
        let share = f64::from(answered) / self.per_slice();
        let kept_up = (KEEPS_UP..=MOST_COMPLETED).contains(&share);
        let each = |us: f64| kept_up.then(|| us / f64::from(answered));
        figures.completed.push(setup.balancer, 100.0 * share);
        figures.own.push(setup.balancer, each(own_us));
        if !standby.is_empty() {
            figures.standby.push(setup.balancer, each(standby_us));
        }
        Ok(())
    }

    fn print(&self, builds: &[Build], figures: &Figures) {
        let Comparison { what, per_s, .. } = self;
        figures.completed.print(&format!("{what} at {per_s} a second: completed, %"), 1);
        figures.own.print("CPU time of each on the balancer's machine, us", 2);
        figures.standby.print("CPU time of each in the standby's programs, us", 2);
        for build in builds.iter().filter(|build| build.balancer != self.peer) {
            let earlier = (build.balancer == OtherBuild).then_some((Holdfast, ""));
            for (base, target) in [(self.peer, self.target)].into_iter().chain(earlier) {
                let row = format!(
                    "{}: {what} for the same CPU time at {per_s} a second, against {}",
                    build.balancer.name(),
                    base.name()
                );
                match figures.own.inverse_against(base).try_summary(build.balancer) {
                    Some(ratios) => print_row(&row, target, ratios, 2),
                    None => print_missing_row(&row, target, "did not keep up; lower --rate"),
                }
            }
        }
    }
}
