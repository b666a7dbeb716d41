//! Tests LAN mode with two directors, of which only one votes. The holder of an address is always determined on the
//! wire, by ARP requests and neighbour solicitations.

mod addresses;
mod egress_programs;
mod extra_interfaces;
mod failover;
mod filters;
mod local_programs;
mod survivor;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use holdfast_tests::prelude::*;

/// For each address, the machines that answer for it, separated by spaces. `-` stands for none.
type Holders = BTreeMap<String, String>;

fn lab(options: &[&str]) -> Result<Lab> {
    Lab::serving(2, 2, 1, &[&["--lan", "--families=both"], options].concat())
}

/// Runs a command whose arguments are separated by spaces.
fn sh(command: &str) -> Result<String> {
    let words: Vec<&str> = command.split(' ').collect();
    stdout_of(Command::new(words[0]).args(&words[1..]))
}

/// Runs `ip` in the bridge's namespace.
fn on_switch(lab: &Lab, arguments: &str) -> Result<()> {
    run_in(lab.switch.as_ref().context("the lab has no bridge")?, &format!("ip {arguments}"))
        .map(drop)
}

/// Queries the holders of `addresses`, or of all VIPs and LIPs if there are none.
fn holders(lab: &Lab, addresses: &[&str]) -> Result<Holders> {
    let text = stdout_of(lab.chaos("lab holders").args(addresses))?;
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

/// Waits until the cluster is protected and settled, both directors hold addresses, and all sessions are replicated.
fn wait_until_steady(lab: &Lab, cluster: &Cluster) -> Result<Holders> {
    cluster.wait_until_protected()?;
    lab.settle()?;
    for director in cluster.live() {
        director.wait_until_settled(TIMEOUT)?;
    }
    until("all sessions are replicated", TIMEOUT, || {
        Ok(cluster.live()[0].sessions("--state established")?.iter().all(|s| s.replicated))
    })?;
    wait_for_holders(lab, &[], &["d1", "d2"])
}
