//! Measures what a short connection or a DNS query costs a pair of directors on a LAN, beside other balancers. All
//! offloads have their defaults.
//!
//! After an interrupted run, `holdfast-chaos lab down --stale` removes the labs.
//!
//! The pair has full NAT, one worker and 16 backends. Listeners have their default settings, and backends have no
//! health checks. `visits` reads the daemon's metrics at 2,000 connections a second. At that rate, most SYNs wait for
//! their second copy alone, and that round trip needs four wake-ups. The benchmark warns if the pair has opened more
//! than 1 % of its sessions without a second copy.
//!
//! Stop any conntrackd on the machine first, because it halves the speed of kernel NAT. After `make bench`, root can
//! run single methods, and add another build of Holdfast to the same rounds:
//!
//! ```text
//! HOLDFAST_BIN_DIR=target/release target/release/examples/connections --only dns,http --other /path/to/other/programs
//! ```

mod bpf;
mod capacity;
mod cost;
mod efficiency;
mod endpoints;
mod machine;
mod meter;
mod peers;
mod results;
mod sockets;
mod testbed;
mod traffic;
mod visits;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use efficiency::Comparison;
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
    /// DNS queries for the same CPU time as kernel NAT, at 50,000 a second
    Dns,
    /// TCP connections for the same CPU time as kernel NAT, at 25,000 a second
    Tcp,
    /// Connections with direct server return for the same CPU time as stateless nftables, at 30,000 a second
    Dsr,
    /// TCP connections with an access log for the same CPU time as without, at 25,000 a second
    Log,
    /// The CPU time of an HTTP connection through directors and proxies, against nginx alone
    Http,
}

/// Measures what a short connection or a DNS query costs a pair of directors. Needs root and two processors.
#[derive(Parser)]
struct Options {
    /// The methods to run
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "visits,capacity,cost,dns,tcp,dsr,log,http"
    )]
    only: Vec<Method>,
    /// Add the holdfastd, holdfast-guard, holdfast-proxy and holdfast of this directory to the same rounds
    #[arg(long, value_name = "DIR")]
    other: Option<PathBuf>,
    /// The limits on the rounds of each method
    #[arg(long, value_name = "MIN-MAX", value_parser = Rounds::parse)]
    rounds: Option<Rounds>,
    /// The queries or connections a second for the methods dns, tcp, dsr and log
    #[arg(long, value_parser = clap::value_parser!(u32).range(1_000..=1_000_000))]
    rate: Option<u32>,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let logs = tempfile::tempdir()?;
    // SAFETY: the process has no other thread yet.
    unsafe { std::env::set_var("LOGS_DIRECTORY", logs.path()) };
    let own_build = |balancer| Build { balancer, dir: binary("holdfastd").with_file_name("") };
    let mut builds = vec![own_build(Balancer::Holdfast)];
    if let Some(dir) = options.other {
        ensure!(dir.join("holdfastd").is_file(), "--other: {} has no holdfastd", dir.display());
        builds.push(Build { balancer: Balancer::OtherBuild, dir: dir.canonicalize()? });
    }
    let rounds = |min, max| options.rounds.unwrap_or(Rounds { min, max });
    let compare = |mut comparison: Comparison, builds: &[Build]| {
        comparison.per_s = options.rate.unwrap_or(comparison.per_s);
        comparison.run(builds, rounds(21, 61))
    };
    for method in &options.only {
        match method {
            Method::Visits => visits::run(&builds, rounds(5, 10))?,
            Method::Capacity => capacity::run(&builds, rounds(5, 6))?,
            Method::Cost => cost::run_tcp(&builds, rounds(41, 101))?,
            Method::Dns => compare(efficiency::DNS, &builds)?,
            Method::Tcp => compare(efficiency::TCP, &builds)?,
            Method::Dsr => compare(efficiency::DSR, &builds)?,
            Method::Log => {
                compare(efficiency::LOG, &[Balancer::Logging, Balancer::Holdfast].map(own_build))?
            }
            Method::Http => cost::run_http(&builds, rounds(41, 101))?,
        }
    }
    Ok(())
}
