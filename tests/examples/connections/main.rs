//! Measures what a short TCP connection costs a pair of directors on a LAN, beside other balancers. All offloads have
//! their defaults.
//!
//! After an interrupted run, `holdfast-chaos lab down --stale` removes the labs.

mod capacity;
mod cost;
mod endpoints;
mod machine;
mod peers;
mod results;
mod sockets;
mod testbed;
mod visits;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use holdfast_tests::prelude::*;
use holdfast_tests::rounds::Rounds;
use testbed::{Balancer, Build};

#[derive(Clone, Copy, ValueEnum)]
enum Method {
    /// The packets of a connection that visit a worker
    Visits,
    /// The connections a second on one core, and the goodput in an overload
    Capacity,
    /// The CPU time of a connection between real sockets
    Cost,
}

/// Measures what a short TCP connection costs a pair of directors. Needs root and two processors.
#[derive(Parser)]
struct Options {
    /// The methods to run
    #[arg(long, value_delimiter = ',', default_value = "visits,capacity,cost")]
    only: Vec<Method>,
    /// Add the holdfastd, holdfast-guard and holdfast of this directory to the same rounds
    #[arg(long, value_name = "DIR")]
    other: Option<PathBuf>,
    /// The limits on the rounds of each method
    #[arg(long, value_name = "MIN-MAX", value_parser = Rounds::parse)]
    rounds: Option<Rounds>,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let mut builds =
        vec![Build { balancer: Balancer::Holdfast, dir: binary("holdfastd").with_file_name("") }];
    if let Some(dir) = options.other {
        ensure!(dir.join("holdfastd").is_file(), "--other: {} has no holdfastd", dir.display());
        builds.push(Build { balancer: Balancer::OtherBuild, dir: dir.canonicalize()? });
    }
    let rounds = |min, max| options.rounds.unwrap_or(Rounds { min, max });
    options.only.iter().try_for_each(|method| match method {
        Method::Visits => visits::run(&builds, rounds(5, 10)),
        Method::Capacity => capacity::run(&builds, rounds(5, 6)),
        Method::Cost => cost::run(&builds, rounds(41, 101)),
    })
}
