//! Tests how long new connections wait when a witness fails, and how unprotected connections are reported.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use holdfast_chaos::check_protection;
use holdfast_tests::numbered::paced;
use holdfast_tests::prelude::*;

const PORT: u16 = 9_200;
const CONNECTIONS: u32 = 20;

/// Adds a listener whose sessions have no copies but those of their witnesses.
fn listen(lab: &Lab, cluster: &Cluster) -> Result<SocketAddr> {
    let front = lab.front(PORT);
    lab.listen("young", front, lab.echo(0, PORT)?, "--replicate-after 1h --idle-timeout 2h")?;
    cluster.wait_until_served().map(|()| front)
}

fn route(lab: &Lab, front: SocketAddr, via: &Director) -> Result<()> {
    let command = format!("ip route replace {} via {} metric 1", front.ip(), via.addr);
    run_in(lab.router(), &command).map(drop)
}

/// Opens connections independently of each other. Also returns the longest time that `connect()` took.
fn open(lab: &Lab, front: SocketAddr, per_second: u32) -> Result<(Vec<TcpStream>, Duration)> {
    let client = lab.client();
    let opened = concurrently(paced(CONNECTIONS, per_second), |_| {
        in_netns(client, || {
            let began = Instant::now();
            let stream = TcpStream::connect_timeout(&front, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            Ok((stream, began.elapsed()))
        })
    })?;
    let (streams, times): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
    Ok((streams, times.into_iter().max().unwrap_or_default()))
}

fn echo_all(streams: &[TcpStream]) -> Result<()> {
    streams.iter().try_for_each(|stream| net::echo(stream, 1))
}

/// Repeats a trial until its time is within `limit`, because a busy machine can add to any time. An error ends the test.
fn best_trial(limit: Duration, mut trial: impl FnMut() -> Result<Duration>) -> Result<()> {
    eventually("a trial has no slow connect()", 2 * TIMEOUT, || match trial() {
        Ok(slowest) if slowest > limit => bail!("it took {slowest:?}, and the limit is {limit:?}"),
        result => Ok(result.map(drop)),
    })?
}

/// The voter dies, because only then does the survivor also pause for its routes.
#[test]
fn survivor_of_a_pair_serves_and_reports_unprotected_connections() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let front = listen(&lab, &cluster)?;
    best_trial(Duration::from_millis(1_200), || {
        cluster.wait_until_protected()?;
        lab.settle()?;
        let voter = lab.director(&cluster.leader()?)?;
        let survivor = lab.directors.iter().find(|d| d.id != voter.id).context("no partner")?;
        route(&lab, front, voter)?;
        let (protected, _) = open(&lab, front, 1_000)?;
        if check_protection(&voter.node(&voter.id)?).is_err() {
            // A busy machine has made the partner seem silent, so the trial does not count.
            return Ok(Duration::MAX);
        }
        let killed = cluster.kill(&voter.id)?;
        route(&lab, front, survivor)?;
        let (unprotected, slowest) = open(&lab, front, 15)?;
        echo_all(&protected)?;
        echo_all(&unprotected)?;
        check_reports(survivor, unprotected.last().context("no connection")?)?;

        cluster.restart(killed)?;
        cluster.wait_for_value("holdfast_unprotected", &[], 0.0)?;
        cluster.wait_for_value("holdfast_sessions_unprotected", &[], 0.0)?;
        route(&lab, front, voter)?;
        echo_all(&unprotected).map(|()| slowest)
    })?;
    drop(cluster);
    lab.down()
}

/// A drain that waits for protection must also wait for the routes of the partner, which return a moment later.
#[test]
fn drain_outlasts_the_partners_isolation() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let voter = lab.director(&cluster.leader()?)?;
    let partner = lab.directors.iter().find(|d| d.id != voter.id).context("no partner")?;
    let is_isolated = |seen_by: &Director| {
        Ok(seen_by.node(&partner.id)?.protection.is_some_and(|p| p.is_isolated))
    };
    // A stall of the machine can prolong the isolation beyond the drain's patience. Only then is the trial repeated.
    best_trial(Duration::from_secs(10), || {
        cluster.wait_until_protected()?;
        signal(voter.daemon, "STOP")?;
        let isolated = until("the partner is isolated", TIMEOUT, || is_isolated(partner));
        signal(voter.daemon, "CONT")?;
        isolated?;
        until("the voter knows of the isolation", TIMEOUT, || is_isolated(voter))?;
        let began = Instant::now();
        match voter.holdfast(&format!("node drain {}", voter.id)) {
            Err(_) if began.elapsed() > Duration::from_secs(10) => Ok(Duration::MAX),
            result => result.map(|_| Duration::ZERO),
        }
    })?;
    drop(cluster);
    lab.down()
}

#[test]
fn long_pause_is_not_blamed_on_the_backend() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let (front, voter) = (listen(&lab, &cluster)?, cluster.leader()?);
    let partner = lab.directors.iter().find(|d| d.id != voter).context("no partner")?;
    let (stopped, file) = (cluster.stop(&partner.id)?, partner.file("node.toml"));
    let keys = "[announce]\nisolation-pause = \"15s\"";
    std::fs::write(&file, std::fs::read_to_string(&file)?.replace("[announce]", keys))?;
    cluster.restart(stopped)?;
    cluster.wait_until_protected()?;
    cluster.kill(&voter)?;
    let mut reports = String::new();
    eventually("the pause ends", TIMEOUT, || {
        reports += &partner.text("status")?;
        net::connect(lab.client(), front, Duration::from_millis(100))
    })?;
    ensure_contains(&reports, &["may have only one copy", "isolation-pause"])?;
    ensure!(!reports.contains("unanswered at"), "{reports}");
    drop(cluster);
    lab.down()
}

fn check_reports(survivor: &Director, stream: &TcpStream) -> Result<()> {
    let explain = format!("explain {} {}", stream.local_addr()?, stream.peer_addr()?);
    eventually("the survivor reports its connections as unprotected", TIMEOUT, || {
        ensure_contains(survivor.text("status")?, &["sessions UNPROTECTED", "are unprotected: "])?;
        ensure_contains(survivor.text(&explain)?, &["That connection is unprotected"])?;
        ensure!(survivor.metric("holdfast_unprotected", &["reason=\"silent\""])? == 1.0);
        ensure!(survivor.metric("holdfast_sessions_unprotected", &[])? > 0.0);
        ensure!(survivor.node(&survivor.id)?.unprotected_sessions > 0);
        Ok(())
    })
}

/// Runs in another test's lab of three directors, and leaves all of them serving.
pub fn frozen_witness_delays_no_connection(lab: &Lab) -> Result<()> {
    let cluster = Cluster::of(lab);
    let (front, owner, witness) = (listen(lab, &cluster)?, &lab.directors[0], &lab.directors[2]);
    let committed = || owner.metric("holdfast_core_events_total", &["event=\"committed\""]);
    route(lab, front, owner)?;
    let limit = Duration::from_millis(50);
    best_trial(limit, || {
        cluster.wait_until_protected()?;
        owner.wait_until_serving()?;
        let expected = committed()? + f64::from(CONNECTIONS);
        signal(witness.daemon, "STOP")?;
        let opened = open(lab, front, 40);
        signal(witness.daemon, "CONT")?;
        let (streams, slowest) = opened?;
        echo_all(&streams)?;
        // In a slow trial, the other witness may have been silent too, which leaves sessions unprotected.
        if slowest <= limit {
            until("the sessions count as committed", TIMEOUT, || Ok(committed()? >= expected))?;
        }
        Ok(slowest)
    })?;
    run_in(lab.router(), &format!("ip route delete {} metric 1", front.ip()))?;
    witness.wait_until_serving()?;
    cluster.wait_until_served()?;
    wait_for_text(&["sessions protected"], TIMEOUT, || owner.text("status"))
}
