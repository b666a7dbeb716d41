//! Fails each of two directors in every way, under traffic in every forwarding mode and both address families.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::{Lab, binary, eventually, run};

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

/// keepalived is the control: if it lost nothing, the comparison could not detect a loss.
#[test]
fn comparison_shows_losses_only_for_keepalived() -> Result<()> {
    let arguments = "failover --faults drain --rounds 1 --balancers holdfast,keepalived";
    let output =
        run(Command::new(binary("holdfast-chaos")).args(arguments.split(' ')), 5 * TIMEOUT)?;
    // A busy machine may exceed the limit on stalls, which results in exit code 1.
    ensure!(matches!(output.code, 0 | 1), "{output:?}");
    let survivors = |balancer: &str| -> Option<u32> {
        let mut rows = output.stdout.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        rows.find(|row| row.starts_with(&["drain", balancer]))?[2].parse().ok()
    };
    ensure!(survivors("holdfast") == Some(280), "{}", output.stdout);
    ensure!(matches!(survivors("keepalived"), Some(0..280)), "{}", output.stdout);
    Ok(())
}

#[test]
fn connections_survive_single_failures_with_one_interface() -> Result<()> {
    survive_single_failures("1", 26)
}

#[test]
fn connections_survive_single_failures_with_two_interfaces() -> Result<()> {
    survive_single_failures("2", 34)
}

fn survive_single_failures(interfaces: &str, measurements: usize) -> Result<()> {
    let arguments = ["single-failures", "--balancers", "holdfast", "--interfaces", interfaces];
    let output = run(Command::new(binary("holdfast-chaos")).args(arguments), 20 * TIMEOUT)?;
    // A busy machine may exceed the limit on gaps, which results in exit code 1.
    ensure!(matches!(output.code, 0 | 1), "{output:?}");
    let results = output.stdout.lines().filter(|line| line.starts_with("holdfast, "));
    ensure!(
        results.filter(|line| line.ends_with(" ms")).count() == measurements,
        "{}",
        output.stdout
    );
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
