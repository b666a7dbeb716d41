//! Measures how sessions are spread over the directors. Also measures a failover in which the surviving directors must
//! query for many sessions.
//!
//! With eight directors and 8,000 sessions, the largest share was 67 % with 5 copies and 46 % with 3.
//!
//! In the failover, 20,000 UDP flows each send one datagram a second through six directors with 3 copies, and one
//! director is killed. About half of the flows move, and cause about 6,200 fetches. In a run on two cores (Intel Xeon
//! at 2.0 GHz), no flow or datagram was lost. The 99th percentile of the flows' longest round trips was 11 ms and the
//! maximum 20 ms, by the kernel's timestamps. The load saturates two cores, so the client sends up to 2 s late.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use holdfast_tests::prelude::*;

use super::flows::{self, Datagram};
use super::{BACKENDS, listen, set_copies, wait_for_shares};

#[test]
#[ignore = "make test-all: runs eight directors"]
fn share_of_eight_directors_follows_copies() -> Result<()> {
    const FLOWS: usize = 8_000;
    let lab = Lab::up(8, BACKENDS.into(), 1)?;
    let cluster = Cluster::of(&lab);
    listen(&lab, &cluster, "udp", "")?;
    flows::run(&lab, FLOWS, 12, |_| wait_for_shares(&cluster, 5, FLOWS, 64.0..=70.0))?;
    set_copies(&cluster, "3")?;
    wait_for_shares(&cluster, 3, FLOWS, 40.0..=50.0)?;
    lab.down()
}

/// Returns the longest delay of a flow's datagrams after the crash. An answered datagram's delay is its round-trip
/// time, minus the time that it spent on the backend. A lost datagram's delay is the time from the crash until it was
/// sent.
fn delay(flow: &[&Datagram], crash: SystemTime) -> Duration {
    let delays = flow.iter().filter_map(|datagram| {
        let sent = *datagram.sent.get().filter(|sent| **sent >= crash)?;
        match datagram.answered.get().zip(datagram.held.get()) {
            Some((answered, held)) => answered.duration_since(sent + *held).ok(),
            None => sent.duration_since(crash).ok(),
        }
    });
    delays.max().unwrap_or_default()
}

#[test]
#[ignore = "needs an idle machine"]
fn failover_of_many_flows_is_complete_and_quick() -> Result<()> {
    const FLOWS: usize = 20_000;
    const OBSERVED: Duration = Duration::from_secs(8);
    let lab = Lab::up_with(6, BACKENDS.into(), 1, &["--session-copies", "3"])?;
    let mut cluster = Cluster::of(&lab);
    listen(&lab, &cluster, "udp", "")?;
    let (log, (crash, lag)) = flows::run(&lab, FLOWS, 90, |sender| {
        wait_for_shares(&cluster, 3, FLOWS, 50.0..=65.0)?;
        cluster.wait_until_replicated("copies-udp")?;
        // Wait until the client is on schedule. Opening the flows can overload a small machine, and the client exceeds
        // its intended rate while it catches up.
        eventually("the client is on schedule", TIMEOUT, || {
            ensure!(sender.lag() < Duration::from_millis(10), "it lags by {:?}", sender.lag());
            Ok(())
        })?;
        let (crash, mut lag) = (SystemTime::now(), Duration::ZERO);
        // Kill d1, because the router moves half of all flows when it loses its first next hop.
        cluster.kill("d1")?;
        while crash.elapsed()? < OBSERVED {
            std::thread::sleep(Duration::from_millis(50));
            lag = lag.max(sender.lag());
        }
        sender.stop();
        Ok((crash, lag))
    })?;

    let sent = |flow| Vec::from_iter(<[Datagram]>::iter(flow).filter(|d| d.sent.get().is_some()));
    let log = Vec::from_iter(log.iter().map(Vec::as_slice).map(sent));
    let is_after = |datagram: &&&Datagram| datagram.sent.get().is_some_and(|sent| *sent >= crash);
    let is_unanswered = |datagram: &&Datagram| datagram.answered.get().is_none();
    let continues = |flow: &Vec<&Datagram>| flow.iter().filter(is_after).count() >= 4;
    ensure!(log.iter().all(continues), "the traffic ended too soon after the crash");
    let lost = log
        .iter()
        .filter(|flow| {
            let paths = BTreeSet::from_iter(flow.iter().filter_map(|datagram| datagram.path.get()));
            paths.len() != 1 || flow.iter().rev().take(2).all(is_unanswered)
        })
        .count();
    let gaps = log.iter().filter(|flow| flow.iter().filter(is_after).any(is_unanswered)).count();
    let mut delays = Vec::from_iter(log.iter().map(|flow| delay(flow, crash)));
    delays.sort();
    let (p99, longest) = (delays[FLOWS * 99 / 100], delays[FLOWS - 1]);
    let fetched = cluster.total("holdfast_misses_total", &["result=\"found\""])?;
    let held = log.iter().flatten().filter(is_after).filter_map(|d| d.held.get()).max();
    println!(
        "{lost} of {FLOWS} flows were lost, {gaps} missed a datagram, and {fetched} queries found a session; \
         delay: p99 {p99:.0?}, longest {longest:.0?}; the client lagged by up to {lag:.0?}, and a backend by {:.0?}",
        held.copied().unwrap_or_default()
    );
    ensure!(lost == 0, "{lost} flows have ended, or have another backend or local port");
    ensure!(fetched >= (FLOWS / 20) as f64, "too few flows needed a query");
    ensure!(p99 <= Duration::from_millis(300), "the failover was too slow");
    lab.down()
}
