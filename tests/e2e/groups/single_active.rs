//! Switches the active backend, called the writer, among three Redis servers. All three accept writes at all times, so
//! nothing but the directors stops clients from writing to a former writer. Each write stores the time of its
//! execution, and the servers share one clock.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;

use holdfast_tests::numbered::paced;
use holdfast_tests::prelude::*;

use super::{FAST_CHECKS, apply, backends, front, service};

const PORT: u16 = 6379;

/// Appends the time in microseconds to the list `writes`, and returns the server's number.
const WRITE: &str = "EVAL \"local t = redis.call('TIME'); \
    redis.call('RPUSH', 'writes', string.format('%d%06d', t[1], t[2])); \
    return tonumber(redis.call('GET', 'number'))\" 0\r\n";

fn redis(lab: &Lab, number: u8, command: &str) -> Result<String> {
    let netns = &lab.backends[usize::from(number - 1)].netns;
    Ok(run_in(netns, &format!("redis-cli {command}"))?.trim().to_owned())
}

/// Starts the servers and adds their listener. Server 1 is the writer.
fn start(lab: &Lab, cluster: &Cluster) -> Result<Vec<Background>> {
    let mut servers = Vec::new();
    for (number, machine) in (1..).zip(&lab.backends) {
        let mut server = command_in(&machine.netns, "redis-server");
        server.args(["--protected-mode", "no", "--save", ""]).current_dir(lab.dir());
        servers.push(Background::start(&mut server)?);
        eventually("Redis has started", TIMEOUT, || {
            redis(lab, number, &format!("SET number {number}"))
        })?;
    }
    redis(lab, 1, "SET role writer")?;
    let group = format!(
        "single-active = true\nhealth = {{ type = 'tcp', send = \"GET role\\r\\n\", expect = 'writer', {FAST_CHECKS} }}"
    );
    apply(
        cluster,
        &(service("db", PORT, "", &group) + &backends(lab, PORT, "")),
        &["db/b2", "db/b3"],
    )?;
    Ok(servers)
}

fn connect(lab: &Lab) -> Result<TcpStream> {
    net::connect(lab.client(), front(PORT), TIMEOUT)
}

/// Writes once, and returns the number of the server.
fn write(mut stream: &TcpStream) -> Result<u8> {
    let mut reply = String::new();
    stream.write_all(WRITE.as_bytes())?;
    BufReader::new(stream).read_line(&mut reply)?;
    reply.trim_matches([':', '\r', '\n']).parse().context(reply)
}

/// Starts a client that keeps writing, and reconnects after errors, until the returned value is dropped. That value
/// holds the number of the server that executed the last write.
fn keep_writing(netns: String) -> Arc<AtomicU8> {
    let last = Arc::new(AtomicU8::new(0));
    let (shared, limit) = (Arc::downgrade(&last), Duration::from_millis(500));
    std::thread::spawn(move || {
        let session = || -> Result<()> {
            let stream = TcpStream::connect_timeout(&front(PORT), limit)?;
            stream.set_read_timeout(Some(2 * limit))?;
            paced(u32::MAX, 50).try_for_each(|_| {
                shared.upgrade().context("the test has ended")?.store(write(&stream)?, Relaxed);
                Ok(())
            })
        };
        for _ in paced(u32::MAX, 10).take_while(|_| shared.strong_count() > 0) {
            in_netns(&netns, session).ok();
        }
    });
    last
}

fn wait_for_status(director: &Director, text: &str) -> Result<()> {
    wait_for_text(&[text], TIMEOUT, || Ok(json!(director.cluster()?.listeners)))
}

fn wait_until_active(cluster: &Cluster, number: usize) -> Result<()> {
    eventually(&format!("b{number} is active on all directors"), TIMEOUT, || {
        cluster.live().iter().try_for_each(|director| {
            let list = director.holdfast("backend list db")?;
            ensure!(list["backends"][number - 1]["active"] == true, "{}: {list}", director.id);
            Ok(())
        })
    })
}

fn wait_until_blocked(lab: &Lab, clients: u32) -> Result<()> {
    wait_for_text(&[&format!("blocked_clients:{clients}")], TIMEOUT, || {
        redis(lab, 1, "INFO clients")
    })
}

/// Cuts the leader off from the other directors. First copies the router's BGP routes to static routes, so that the
/// router keeps sending traffic to the leader.
fn isolate_leader(lab: &Lab, cluster: &Cluster) -> Result<Director> {
    lab.settle()?;
    let ip = |command: &str| run_in(lab.router(), &format!("ip {command}"));
    for route in ip("-oneline route show proto bird")?.lines() {
        ip(&format!("route add {}", route.replace('\\', " ").replace("metric 32", "metric 1")))?;
    }
    cut_off_leader(lab, cluster)
}

fn cut_off_leader(lab: &Lab, cluster: &Cluster) -> Result<Director> {
    let leader = lab.director(&cluster.leader()?)?;
    for director in &lab.directors {
        let cut =
            lab.directors.iter().filter(|d| (d.id == leader.id) != (director.id == leader.id));
        let rules = Vec::from_iter(cut.map(|peer| format!("ip saddr {} drop", peer.addr)));
        net::filter(&director.netns, "input", &rules.join(";"))?;
    }
    Ok(leader.clone())
}

#[test]
fn no_write_reaches_a_former_writer() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let _servers = start(&lab, &cluster)?;
    wait_until_active(&cluster, 1)?;
    let writers = [(); 16].map(|()| keep_writing(lab.client().to_owned()));
    let wait_for_writes = |number: u8| {
        eventually(&format!("all clients write to b{number}"), TIMEOUT, || {
            ensure!(writers.iter().all(|last| last.load(Relaxed) == number), "{writers:?}");
            Ok(())
        })
    };
    wait_for_writes(1)?;
    let mut idle = connect(&lab)?;
    idle.write_all(b"BLPOP nothing 0\r\n")?;
    wait_until_blocked(&lab, 1)?;

    redis(&lab, 2, "SET role writer")?;
    redis(&lab, 1, "DEL role")?;
    wait_for_writes(2)?;
    net::expect_end(&idle, ErrorKind::ConnectionReset)?;
    wait_until_blocked(&lab, 0)?;

    let isolated = isolate_leader(&lab, &cluster)?;
    redis(&lab, 3, "SET role writer")?;
    redis(&lab, 2, "DEL role")?;
    wait_for_writes(3)?;
    wait_for_status(&isolated, "a majority of the directors")?;
    let stopped = isolated.metric("holdfast_dropped_packets_total", &["reason=\"no_lease\""])?;
    ensure!(stopped > 0.0, "no client has used the isolated director");
    cluster.live().iter().try_for_each(|director| net::filter(&director.netns, "input", ""))?;
    wait_until_active(&cluster, 3)?;

    let time = |number, index: i8| -> Result<i64> {
        Ok(redis(&lab, number, &format!("LINDEX writes {index}"))?.parse()?)
    };
    for former in 1..=2 {
        let gap_us = time(former + 1, 0)? - time(former, -1)?;
        println!(
            "the first write to b{} followed the last write to b{former} by {gap_us} us",
            former + 1
        );
        ensure!(gap_us > 0, "a write has reached the former writer b{former}");
    }
    drop(writers);
    lab.down()
}

#[test]
fn pair_keeps_its_writer_without_a_leader() -> Result<()> {
    let lab = Lab::serving(2, 3, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let _servers = start(&lab, &cluster)?;
    redis(&lab, 2, "SET role writer")?;
    cluster.holdfast("backend drain db b1")?;
    wait_until_active(&cluster, 2)?;
    cluster.holdfast("backend undrain db b1")?;
    let stream = connect(&lab)?;
    ensure!(write(&stream)? == 2);
    cluster.wait_until_replicated("db")?;

    let leader = cluster.kill(&cluster.leader()?)?;
    // Check that writes continue without the leader. Write for long enough that, in a larger cluster, the lease on the
    // active backend would have expired.
    for _ in paced(40, 10) {
        ensure!(write(&stream)? == 2);
    }
    cluster.restart(leader)?;
    wait_until_active(&cluster, 2)?;
    ensure!(write(&stream)? == 2);

    lab.settle()?;
    let other = if cluster.leader()? == "d1" { "d2" } else { "d1" };
    let other = cluster.kill(other)?;
    redis(&lab, 2, "DEL role")?;
    wait_for_status(&cluster.live()[0], "without the second director")?;
    eventually("the take-over", TIMEOUT, || cluster.holdfast("cluster take-over"))?;
    wait_until_active(&cluster, 1)?;
    ensure!(write(&stream).is_err() && write(&connect(&lab)?)? == 1);

    cluster.restart(other)?;
    wait_until_active(&cluster, 1)?;
    let stopped = cluster.stop(&cluster.leader()?)?;
    promote(&lab, 1, 3)?;
    wait_until_active(&cluster, 3)?;

    cluster.restart(stopped.clone())?;
    wait_until_active(&cluster, 3)?;
    cluster.kill(&stopped.id)?;
    promote(&lab, 3, 1)?;
    wait_for_status(&cluster.live()[0], "without the second director")?;
    cluster.holdfast(&format!("node remove {} --force stopped", stopped.id))?;
    wait_until_active(&cluster, 1)?;
    lab.down()
}

fn promote(lab: &Lab, old: u8, new: u8) -> Result<()> {
    redis(lab, old, "DEL role")?;
    redis(lab, new, "SET role writer").map(drop)
}

#[test]
fn tie_breaker_lets_either_director_continue() -> Result<()> {
    let lab = Lab::serving(2, 3, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let _servers = start(&lab, &cluster)?;
    let added = cluster.holdfast("node add third --tie-breaker")?;
    let mut command = command_in(lab.client(), "setpriv");
    command
        .args(["--bounding-set=-all", "--"])
        .arg(binary("holdfastd"))
        .arg("--tie-breaker")
        .arg(lab.dir().join("third"));
    let _tie_breaker =
        Background::start(command.args(["--join", added["token"].as_str().context("no token")?]))?;
    for (old, new) in [(1, 2), (2, 3)] {
        let voter = eventually("three members vote", TIMEOUT, || {
            let status = cluster.status()?;
            ensure!(status.settled && status.groups[0].voters.len() == 3, "{:?}", status.unsettled);
            Ok(status.groups[1].voters[0].clone())
        })?;
        let dead = cluster.kill(&voter)?;
        promote(&lab, old, new)?;
        wait_until_active(&cluster, new.into())?;
        cluster.holdfast(&format!("backend set db b{old} --weight 7"))?;
        let stream = connect(&lab)?;
        ensure!(write(&stream)? == new);
        until("the session is replicated", TIMEOUT, || {
            Ok(cluster.live()[0].session(stream.local_addr()?)?.replicated)
        })?;
        cluster.restart(dead)?;
        wait_until_active(&cluster, new.into())?;
        ensure!(write(&stream)? == new);
    }
    cluster.holdfast("node remove third")?;
    lab.settle()?;
    lab.down()
}

#[test]
fn connections_leave_a_director_without_a_lease() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let _servers = start(&lab, &cluster)?;
    wait_until_active(&cluster, 1)?;
    lab.settle()?;
    let streams = (0..30).map(|_| connect(&lab)).collect::<Result<Vec<_>>>()?;
    cluster.wait_until_replicated("db")?;
    wait_for_status(&cut_off_leader(&lab, &cluster)?, "a majority of the directors")?;
    streams.iter().try_for_each(|stream| write(stream).map(drop))?;
    lab.down()
}
