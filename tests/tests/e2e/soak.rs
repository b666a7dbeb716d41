//! Runs traffic, edits and random faults for a long time. The resources of d1, which never restarts, must level off.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use holdfast_tests::numbered::paced;
use holdfast_tests::prelude::*;
use rand::{Rng, SeedableRng};

const RESOURCES: [&str; 4] = ["descriptors", "threads", "KiB of memory", "KiB on disk"];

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

/// Opens ten connections a second, and keeps each until it is replicated. Returns the total number of connections and
/// the number that failed.
fn run_client(front: std::net::SocketAddr, has_ended: &AtomicBool) -> [u64; 2] {
    let (mut open, mut counts) = (std::collections::VecDeque::new(), [0; 2]);
    for _ in paced(u32::MAX, 10).take_while(|_| !has_ended.load(Relaxed)) {
        open.push_back(std::net::TcpStream::connect_timeout(&front, Duration::from_secs(10)));
        if let Some(stream) = (open.len() > 50).then(|| open.pop_front()).flatten() {
            let works = stream.is_ok_and(|s| {
                s.set_read_timeout(Some(TIMEOUT)).is_ok() && net::echo(&s, 1).is_ok()
            });
            counts = [counts[0] + 1, counts[1] + u64::from(!works)];
        }
    }
    counts
}

/// Injects one fault in each minute, and returns the samples.
fn run_faults(cluster: &mut Cluster, d1: &Director, minutes: u32) -> Result<Vec<[u64; 4]>> {
    let (mut rng, mut samples) = (rand::rngs::StdRng::seed_from_u64(1), Vec::new());
    for (minute, _) in paced(minutes * 60, 1).step_by(60).enumerate() {
        net::filter(&d1.netns, "input", "")?;
        d1.wait_until_settled(TIMEOUT)?;
        samples.push(resources(d1)?);
        println!(
            "minute {minute}: {:?}, {} KiB written",
            samples[minute],
            figure(d1, "io", "write_bytes:")? >> 10
        );
        d1.holdfast(&format!("listener set probe --idle-timeout {}s", 60 + minute % 2))?;
        let name = format!("d{}", rng.random_range(2..=3));
        match rng.random_range(0..4) {
            0 => cluster.kill(&name).and_then(|director| cluster.restart(director))?,
            1 => cluster.stop(&name).and_then(|director| cluster.restart(director))?,
            2 => ["drain", "undrain"]
                .iter()
                .try_for_each(|verb| d1.text(&format!("node {verb} {name}")).map(drop))?,
            _ => net::filter(
                &d1.netns,
                "input",
                &format!("ip saddr {} drop", d1.node(&name)?.address.ip()),
            )?,
        }
    }
    Ok(samples)
}

#[test]
#[ignore = "make test-all: runs for two hours, or for HOLDFAST_SOAK_MINUTES"]
fn resources_level_off() -> Result<()> {
    let minutes = std::env::var("HOLDFAST_SOAK_MINUTES").map_or(Ok(120), |text| text.parse())?;
    let lab = Lab::serving(3, 1, 1, &[])?;
    let (mut cluster, front, has_ended) =
        (Cluster::of(&lab), lab.front(7100), AtomicBool::new(false));
    lab.listen("probe", front, lab.echo(0, 7100)?, "")?;
    cluster.wait_until_applied(&[])?;
    let (d1, netns) = (lab.director("d1")?, lab.client());
    println!("{RESOURCES:?}");
    let (samples, counts) = std::thread::scope(|scope| {
        let clients = [(); 20]
            .map(|()| scope.spawn(|| in_netns(netns, || Ok(run_client(front, &has_ended)))));
        let samples = run_faults(&mut cluster, d1, minutes);
        has_ended.store(true, Relaxed);
        (samples, clients.map(|client| client.join().expect("the client does not panic")))
    });
    let (samples, counts) = (samples?, counts.into_iter().collect::<Result<Vec<_>>>()?);
    let [all, failed] = [0, 1].map(|index| counts.iter().map(|counts| counts[index]).sum::<u64>());
    println!("{failed} of {all} connections failed");
    eventually("all sessions have ended", Duration::from_secs(300), || {
        let left = d1.sessions("")?;
        ensure!(left.is_empty(), "{} remain, such as {:?}", left.len(), left[0]);
        Ok(())
    })?;
    for (index, name) in RESOURCES.iter().enumerate() {
        let (early, late) = samples.split_at(samples.len() / 2);
        let [early, late] =
            [early, late].map(|half| half.iter().map(|sample| sample[index]).max().unwrap_or(0));
        ensure!(late <= early + early / 5, "the peak has grown from {early} to {late} {name}");
    }
    // Permit a few failures, because a crash may lose a session that has not reached a witness yet.
    ensure!(failed <= u64::from(minutes) / 4, "{failed} of {all} connections failed");
    lab.down()
}
