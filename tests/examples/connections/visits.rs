//! Counts the packets of a short connection that visit a worker.

use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, Summary, print_row};

use crate::endpoints::Endpoints;
use crate::testbed::{Build, Testbed};
use crate::traffic::{PORT, PROXY_PORT, Traffic};

const PER_S: f64 = 2_000.0;
const PERIOD: Duration = Duration::from_millis(500);

/// Each listener's description, port and target.
const LISTENERS: [(&str, u16, &str); 2] =
    [("", PORT, "at most 2"), (", with the PROXY protocol", PROXY_PORT, "at most 4")];

pub fn run(builds: &[Build], rounds: Rounds) -> Result<()> {
    let testbed = Testbed::start(builds, &[], Traffic::Tcp)?;
    for setup in &testbed.setups {
        let director = &testbed.lab(setup).directors[0];
        let endpoints = Endpoints::attach(&testbed, setup)?;
        let mut visits = [Vec::new(), Vec::new()];
        let is_narrow = |figures: &Vec<f64>| Summary::of(figures.clone()).is_narrow();
        while rounds.continues(visits[0].len(), || visits.iter().all(is_narrow)) {
            for (figures, (_, port, _)) in visits.iter_mut().zip(LISTENERS) {
                figures.push(measure(director, &endpoints, port)?);
            }
        }
        for (figures, (listener, _, target)) in visits.into_iter().zip(LISTENERS) {
            let name = setup.balancer.name();
            let what = format!("{name}: packets of a short connection in a worker{listener}");
            print_row(&what, target, Summary::of(figures), 1);
        }
    }
    testbed.end()
}

fn measure(director: &Director, endpoints: &Endpoints, port: u16) -> Result<f64> {
    let received = || director.metric("holdfast_worker_events_total", &["event=\"received\""]);
    let before = received()?;
    let counts = endpoints.offer(port, PER_S, PERIOD)?;
    ensure!(counts.answered > 0, "no connection to port {port} was answered");
    Ok((received()? - before) / f64::from(counts.answered))
}
