//! Tests clusters that have more directors than `session-copies`, so that each director stores only some sessions.
//!
//! In `scale.rs`, a failover may interrupt at most 1 % of 20,000 UDP flows for over 300 ms. Run the ignored tests on an
//! idle machine, with `HOLDFAST_PREVIOUS_BIN` set to the folder that `tests/older-release.sh` prints.

mod flows;
mod operations;
mod scale;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Instant;

use holdfast_tests::prelude::*;

/// The address of the listeners. The backends use the same port.
const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 100)), 9000);
const BACKENDS: u8 = 2;

/// Adds a listener and a group, both named `copies-PROTOCOL`.
fn listen(lab: &Lab, cluster: &Cluster, protocol: &str, options: &str) -> Result<()> {
    let name = format!("copies-{protocol}");
    lab.add_group(&name, "--health none", &[0, 1].map(|index| lab.server(index, SERVICE.port())))?;
    lab.add_listener(
        &name,
        SERVICE,
        &format!("--protocol {protocol} --idle-timeout 1h {options}"),
    )?;
    cluster.wait_until_served()
}

/// Sets `session-copies` to a TOML value.
fn set_copies(cluster: &Cluster, value: &str) -> Result<()> {
    cluster.edit_configuration(|file| {
        let others = file.split_inclusive('\n').filter(|line| !line.starts_with("session-copies"));
        format!("session-copies = {value}\n{}", String::from_iter(others))
    })
}

/// Waits until every shard has `copies` replicas and every director holds its share of `sessions`. `percent` is the
/// permitted range of that share.
fn wait_for_shares(
    cluster: &Cluster,
    copies: usize,
    sessions: usize,
    percent: RangeInclusive<f64>,
) -> Result<()> {
    let start = Instant::now();
    eventually(&format!("the sessions have {copies} copies"), 2 * TIMEOUT, || {
        for shard in &cluster.status()?.groups[1..] {
            ensure!(shard.voters.len() + shard.learners.len() == copies, "{shard:?}");
        }
        let stored = cluster.values("holdfast_sessions", &["state=\"established\""])?;
        let shares = Vec::from_iter(stored.iter().map(|count| 100.0 * count / sessions as f64));
        ensure!(stored.iter().sum::<f64>() >= (copies * sessions) as f64, "too few: {stored:?}");
        ensure!(shares.iter().all(|share| percent.contains(share)), "{shares:.1?} %");
        println!(
            "{copies} copies after {:.1?}: the directors have {shares:.1?} %",
            start.elapsed()
        );
        Ok(())
    })
}
