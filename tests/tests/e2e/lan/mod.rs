//! Tests LAN mode with two directors, of which only one votes. The holder of an address is always determined on the
//! wire, by ARP requests and neighbour solicitations.

mod addresses;
mod failover;
mod survivor;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::{Lab, binary, eventually, run};

/// For each address, the machines that answer for it, separated by spaces. `-` stands for none.
type Holders = BTreeMap<String, String>;

fn lab(options: &[&str]) -> Result<Lab> {
    let common = ["--lan", "--families", "both", "--replicate-after", "1s"];
    Lab::up_with(2, 2, 1, &[&common, options].concat())
}

/// Runs a command whose arguments are separated by spaces.
fn sh(command: &str) -> Result<String> {
    let words: Vec<&str> = command.split(' ').collect();
    run(Command::new(words[0]).args(&words[1..]), TIMEOUT)?.ok()
}

/// Runs `ip` in the bridge's namespace.
fn on_switch(lab: &Lab, arguments: &str) -> Result<()> {
    sh(&format!("ip -n {} {arguments}", lab.text("/switch")?)).map(drop)
}

/// Queries the holders of `addresses`, or of all VIPs and LIPs if there are none.
fn holders(lab: &Lab, addresses: &[&str]) -> Result<Holders> {
    let mut command = Command::new(binary("holdfast-chaos"));
    let text =
        run(command.args(["lab", "holders", "--lab"]).arg(lab.file()).args(addresses), TIMEOUT)?
            .ok()?;
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    Ok(pairs.map(|(address, machines)| (address.into(), machines.trim().into())).collect())
}

/// Waits until each of `addresses` has one holder, and the holders are exactly `expected`.
fn wait_for_holders(lab: &Lab, addresses: &[&str], expected: &[&str]) -> Result<Holders> {
    eventually(&format!("{expected:?} hold the addresses"), TIMEOUT, || {
        let holders = holders(lab, addresses)?;
        let machines: BTreeSet<&str> = holders.values().map(String::as_str).collect();
        ensure!(machines.iter().eq(expected), "{holders:?}");
        Ok(holders)
    })
}

/// Waits until the cluster has settled, both directors hold addresses, and all sessions are replicated.
fn wait_until_steady(lab: &Lab, cluster: &Cluster) -> Result<Holders> {
    for director in cluster.live() {
        lab.wait_until_settled(director, TIMEOUT)?;
    }
    cluster.wait_for_value("holdfast_listener_sessions_unreplicated", &[], 0.0)?;
    wait_for_holders(lab, &[], &["d1", "d2"])
}
