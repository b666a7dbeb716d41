//! Fails each of two directors in every way, under traffic in every forwarding mode and both address families.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_chaos::scenario::failover::FAILED_IN_PAUSES;
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::{Lab, binary, eventually, pauses, run};

use super::traffic::{Traffic, open_all};
use super::{lab, on_switch, sh, wait_for_holders, wait_until_steady};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Hang,
    Drain,
    Kill,
    LoseMachine,
}

#[test]
fn connections_survive_faults_of_only_voter() -> Result<()> {
    survive_faults(true)
}

#[test]
fn connections_survive_faults_of_learner() -> Result<()> {
    survive_faults(false)
}

/// Runs a measurement of `holdfast-chaos`, which must pass, and returns its output.
fn measure(arguments: &str) -> Result<String> {
    let output =
        run(Command::new(binary("holdfast-chaos")).args(arguments.split(' ')), 40 * TIMEOUT)?;
    pauses::classify(output.stdout.contains(FAILED_IN_PAUSES));
    output.ok()
}

/// Runs `holdfast-chaos failover`, and returns the number of surviving connections from each row of its output.
fn survivors(arguments: &str) -> Result<Vec<u32>> {
    let output = measure(&format!("failover --rounds 1 {arguments}"))?;
    println!("{output}");
    let count = |row: &str| row.split_once(" of 280")?.0.rsplit(' ').next()?.parse().ok();
    Ok(output.lines().filter_map(count).collect())
}

#[test]
fn vip_moves_within_bounds() -> Result<()> {
    assert_eq!(survivors("--balancers holdfast")?, [280; 4]);
    Ok(())
}

/// keepalived is the control: if it lost nothing, the comparison could not detect a loss.
#[test]
fn comparison_shows_losses_of_keepalived() -> Result<()> {
    assert!(matches!(survivors("--balancers keepalived --faults drain")?[..], [0..280]));
    Ok(())
}

#[test]
fn connections_survive_failed_link_and_full_disk() -> Result<()> {
    survive_single_failures("--interfaces 2 --failures second-silent,new-mac,disk-full", 6)
}

#[test]
#[ignore = "make test-all: the whole table of single failures"]
fn connections_survive_single_failures() -> Result<()> {
    survive_single_failures("--interfaces 1,2", 26 + 34)
}

fn survive_single_failures(arguments: &str, measurements: usize) -> Result<()> {
    let output = measure(&format!("single-failures --balancers holdfast {arguments}"))?;
    let results = output.lines().filter(|line| line.starts_with("holdfast, "));
    ensure!(results.filter(|line| line.ends_with(" ms")).count() == measurements, "{output}");
    Ok(())
}

fn survive_faults(of_voter: bool) -> Result<()> {
    let lab = lab(&["--modes"])?;
    let mut cluster = Cluster::of(&lab);
    let mut traffic = Traffic::start(open_all(&lab)?);
    // Draining comes last, because it moves the votes.
    for fault in [Fault::Hang, Fault::Kill, Fault::LoseMachine, Fault::Drain] {
        let holders = wait_until_steady(&lab, &cluster)?;
        for director in ["d1", "d2"] {
            let vips =
                holders.iter().filter(|(a, holder)| a.starts_with("10.75.") && *holder == director);
            ensure!(vips.count() >= 2, "the nine IPv4 VIPs are not spread: {holders:?}");
        }
        let status = cluster.holdfast("status")?;
        let voters = status["cluster"]["groups"][0]["voters"].as_array().context("no voters")?;
        ensure!(voters.len() == 1, "{voters:?} vote");
        let (target, other) =
            if (voters[0] == "d1") == of_voter { ("d1", "d2") } else { ("d2", "d1") };
        let addresses: Vec<&str> = holders.keys().map(String::as_str).collect();
        let during = || {
            wait_for_holders(&lab, &addresses, &[other])?;
            // Without the voter, these connections are opened without a quorum. They must survive the repair too.
            traffic.add(open_all(&lab)?)
        };
        inject(&lab, &mut cluster, fault, target, during)
            .with_context(|| format!("{fault:?} of {target}"))?;
        traffic.verify().with_context(|| format!("after {fault:?} of {target}"))?;
    }
    wait_until_steady(&lab, &cluster)?;
    traffic.verify()?;
    drop(cluster);
    lab.down()
}

/// Injects a fault, runs `during`, and repairs the fault.
fn inject(
    lab: &Lab,
    cluster: &mut Cluster,
    fault: Fault,
    target: &str,
    during: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let director =
        cluster.live().iter().find(|d| d.id == target).context("no such director")?.clone();
    match fault {
        Fault::Hang => {
            sh(&format!("kill -STOP {}", director.daemon))?;
            during()?;
            sh(&format!("kill -CONT {}", director.daemon)).map(drop)
        }
        Fault::Drain => {
            cluster.holdfast(&format!("node drain {target}"))?;
            during()?;
            cluster.holdfast(&format!("node undrain {target}")).map(drop)
        }
        Fault::Kill => {
            cluster.kill(target)?;
            during()?;
            cluster.restart(director)
        }
        Fault::LoseMachine => {
            // The port leaves the bridge first, so that the guard cannot report the daemon's death.
            on_switch(lab, &format!("link set {target} nomaster"))?;
            cluster.kill(target)?;
            eventually("no process is left on the machine", TIMEOUT, || {
                let pids = sh(&format!("ip netns pids {}", director.netns))?;
                pids.lines().for_each(|pid| _ = sh(&format!("kill -KILL {pid}")));
                ensure!(pids.is_empty(), "{pids}");
                Ok(())
            })?;
            during()?;
            on_switch(lab, &format!("link set {target} master lan"))?;
            cluster.restart(director)
        }
    }
}
