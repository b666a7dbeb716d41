//! Sends floods from forged sources to a lab's VIPs.
//!
//! A flood cannot leave its lab. It is sent from the first client's namespace, only to that lab's VIPs, and from address
//! ranges that are reserved for tests. Its rate and its duration are limited.
//!
//! `lab flood` sends `syn`, `ack`, `reset`, `fragment` or `udp` packets for at most 120 s. The router drops replies to
//! the forged sources, `198.18.0.0/15` and `2001:2::/48`.

use anyhow::{Result, ensure};

use super::families::SPARE_VIPS6;
use super::plan::{Plan, SPARE_VIPS, client};
use crate::command::ip_batch;
use crate::workload::flood::{Flood, SOURCES, Target};

/// Checks that the targets belong to the lab, and starts to send them `rate` packets a second.
pub async fn start(plan: &Plan, targets: Vec<Target>, rate: u32, seconds: u32) -> Result<Flood> {
    let vips =
        [plan.vips(), plan.topology.vips(SPARE_VIPS), plan.topology.vips(SPARE_VIPS6)].concat();
    for ip in targets.iter().map(|(_, to)| to.ip()) {
        ensure!(vips.contains(&ip), "{ip} is not a VIP of this lab; its VIPs are {vips:?}");
    }
    // Blackhole the replies to the forged sources, because the router would otherwise answer them with ICMP errors.
    let (v4, v6) = SOURCES;
    let routes = format!("route replace blackhole {v4}/15\nroute replace blackhole {v6}/48\n");
    ip_batch(Some(&plan.router()), &routes).await?;
    Flood::start(&plan.netns(client(1)), targets, rate, seconds)
}
