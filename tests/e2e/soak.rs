//! Runs steady traffic, edits and lasting faults on the README's pair for a long time. The resources of the director
//! that never restarts must level off. A second test injects random faults.
//!
//! The soak lasts two hours (`HOLDFAST_SOAK_MINUTES`). The pair carries the simulation's four kinds of steady traffic
//! at once, each at 750 connections or queries a second (`HOLDFAST_SOAK_RATE`). The VIP's holder is killed, cut off,
//! drained or stopped for four minutes of every five.
//!
//! The second test runs `holdfast-chaos chaos --random 30` with BGP and on a LAN. That injects a seeded sequence of all
//! repeatable faults, each as soon as every director reports protection, and fails if a session is left at the end.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use holdfast_schema::config::limits::LAN_SESSIONS;
use holdfast_tests::numbered::{CLIENT_PREFIX, paced};
use holdfast_tests::prelude::*;
use holdfast_tests::steady::Traffic;
use holdfast_tests::{binary, run};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

const RESOURCES: [&str; 4] = ["descriptors", "threads", "KiB of memory", "KiB on disk"];

/// Each round has one healthy minute. Its fault then lasts twice as long as a finished session can.
const ROUND_MINUTES: u32 = 5;

/// The number that follows `key` in one of the daemon's files in `/proc`.
fn figure(director: &Director, file: &str, key: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", director.daemon))?;
    Ok(text
        .split_whitespace()
        .skip_while(|word| *word != key)
        .nth(1)
        .context("no such key")?
        .parse()?)
}

fn resources(director: &Director) -> Result<[u64; 4]> {
    let files = ["control", "sessions"]
        .into_iter()
        .flat_map(|name| director.file("data").join(name).read_dir());
    let bytes: u64 =
        files.flatten().flatten().flat_map(|file| file.metadata()).map(|file| file.len()).sum();
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", director.daemon))?.count() as u64;
    Ok([
        descriptors,
        figure(director, "status", "Threads:")?,
        figure(director, "status", "RssAnon:")?,
        bytes >> 10,
    ])
}

fn setting(name: &str, default: u32) -> Result<u32> {
    std::env::var(name).map_or(Ok(default), |text| text.parse()).context(name.to_owned())
}

fn port(traffic: Traffic) -> u16 {
    if traffic == Traffic::Dns { 53 } else { 7100 + traffic as u16 }
}

/// Gives the pair the sizes that `setup --lan` and the README choose, and a listener for each kind of traffic. Returns
/// the name of the voter, which holds the VIP.
fn configure(lab: &Lab, cluster: &mut Cluster) -> Result<String> {
    cluster.edit_configuration(|text| {
        text.replace("lips-per-director = 2", "lips-per-director = 1")
    })?;
    let client = lab.client_address(0)?;
    run_in(lab.client(), &format!("ip route add local {CLIENT_PREFIX} dev lo"))?;
    for name in ["d2", "d1"] {
        let director = cluster.stop(name)?;
        let file = director.file("node.toml");
        run_in(&director.netns, &format!("sed -i '/^max-sessions/d' {}", file.display()))?;
        director.add_node_keys(&format!("max-sessions = {LAN_SESSIONS}"))?;
        run_in(&director.netns, &format!("ip route add {CLIENT_PREFIX} via {client}"))?;
        cluster.restart(director)?;
    }
    lab.settle()?;
    let voter = cluster.leader()?;
    let health = format!("--health-port {}", port(Traffic::Short));
    for traffic in Traffic::ALL {
        let (name, port) = (format!("{traffic:?}").to_lowercase(), port(traffic));
        let protocol = if traffic == Traffic::Dns { "udp" } else { "tcp" };
        let options = format!("--protocol {protocol} --preferred-holder {voter} --return-after 0s");
        lab.add_group(&name, &health, &[0, 1].map(|index| lab.server(index, port)))?;
        lab.add_listener(&name, lab.front(port), &options)?;
    }
    cluster.wait_until_applied(&[])?;
    eventually("the VIP is served", TIMEOUT, || {
        net::connect(lab.client(), lab.front(port(Traffic::Short)), Duration::from_secs(1))
    })?;
    Ok(voter)
}

/// Makes `victim` fail once in each round. Returns a sample for each minute.
fn run_faults(
    cluster: &mut Cluster,
    victim: &str,
    survivor: &Director,
    rounds: u32,
) -> Result<Vec<[u64; 4]>> {
    let mut samples = Vec::new();
    let mut observe = |minutes: u32| -> Result<()> {
        for _ in paced(minutes * 60 + 1, 1).step_by(60).skip(1) {
            let (sample, written) = (resources(survivor)?, figure(survivor, "io", "write_bytes:")?);
            samples.push(sample);
            println!("minute {}: {sample:?}, {} KiB written", samples.len(), written >> 10);
        }
        Ok(())
    };
    let cut = format!("ip saddr {} drop", survivor.node(victim)?.address.ip());
    for round in 0..rounds {
        survivor.holdfast(&format!("listener set short --idle-timeout {}s", 901 - round % 2))?;
        observe(1)?;
        // Only the second half has orderly stops, because they hand over the vote.
        match round % if round < rounds / 2 { 3 } else { 4 } {
            0 => {
                let director = cluster.kill(victim)?;
                observe(ROUND_MINUTES - 1)?;
                cluster.restart(director)?;
            }
            1 => {
                let _cut = Filter::add(&survivor.netns, &cut)?;
                observe(ROUND_MINUTES - 1)?;
            }
            2 => {
                survivor.text(&format!("node drain {victim}"))?;
                observe(ROUND_MINUTES - 1)?;
                survivor.text(&format!("node undrain {victim}"))?;
            }
            _ => {
                let director = cluster.stop(victim)?;
                observe(ROUND_MINUTES - 1)?;
                cluster.restart(director)?;
            }
        }
        survivor.wait_until_settled(TIMEOUT)?;
    }
    Ok(samples)
}

#[test]
#[ignore = "make test-all: runs for two hours, or for HOLDFAST_SOAK_MINUTES"]
fn resources_level_off() -> Result<()> {
    let (minutes, rate) =
        (setting("HOLDFAST_SOAK_MINUTES", 120)?, setting("HOLDFAST_SOAK_RATE", 750)?);
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
    let lab = Lab::serving(2, 2, 1, &["--lan"])?;
    let (mut cluster, has_ended, mut servers) =
        (Cluster::of(&lab), AtomicBool::new(false), Vec::new());
    for (index, backend) in lab.backends.iter().enumerate() {
        for traffic in Traffic::ALL {
            servers.push(traffic.serve(&backend.netns, lab.server(index, port(traffic)))?);
        }
    }
    let victim = configure(&lab, &mut cluster)?;
    let survivor = cluster.live().iter().find(|d| d.id != victim).context("no survivor")?.clone();
    println!("{RESOURCES:?}");
    let (faults, tallies) = std::thread::scope(|scope| {
        let run = |traffic: Traffic| {
            traffic.run(lab.client(), lab.front(port(traffic)), rate, &has_ended)
        };
        let clients = scope.spawn(move || concurrently(Traffic::ALL, run));
        let faults = run_faults(&mut cluster, &victim, &survivor, minutes.div_ceil(ROUND_MINUTES));
        has_ended.store(true, Relaxed);
        (faults, clients.join().expect("the clients do not panic"))
    });
    let (samples, mut failed) = (faults?, 0);
    for (traffic, tally) in Traffic::ALL.into_iter().zip(tallies?) {
        println!("{traffic:?}: {} of {} failed", tally.failures.len(), tally.begun);
        for (start, error) in tally.failures.iter().take(5) {
            println!("  begun {:.1?} ago: {error}", start.elapsed());
        }
        failed += tally.failures.len();
    }
    ensure!(failed <= minutes as usize / 4, "{failed} connections failed");
    eventually("all sessions have ended", Duration::from_secs(300), || {
        let left = survivor.sessions("")?;
        ensure!(left.is_empty(), "{} remain, such as {:?}", left.len(), left[0]);
        Ok(())
    })?;
    for (index, name) in RESOURCES.iter().enumerate() {
        let (early, late) = samples.split_at(samples.len() / 2);
        let [early, late] =
            [early, late].map(|half| half.iter().map(|sample| sample[index]).max().unwrap_or(0));
        ensure!(late <= early + early / 5, "the peak has grown from {early} to {late} {name}");
    }
    lab.down()
}

#[test]
#[ignore = "make test-all: runs for about an hour"]
fn random_faults_break_nothing_and_leave_no_session() -> Result<()> {
    let seed = setting("HOLDFAST_SOAK_SEED", 1)?.to_string();
    for network in [None, Some("--lan")] {
        let mut chaos = Command::new(binary("holdfast-chaos"));
        chaos.args(["chaos", "--random", "30", "--young", "420", "--seed", &seed]).args(network);
        let output = run(&mut chaos, Duration::from_secs(7_200))?;
        ensure!(output.code == 0, "{}", output.text());
    }
    Ok(())
}
