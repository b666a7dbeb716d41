//! Tests the connection limits of listeners and backends, and the retry of a refused SYN, with three directors.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use holdfast_tests::numbered::{Clients, Held, Server, Target, paced};
use holdfast_tests::prelude::*;

const VIP: [u8; 4] = [203, 0, 113, 100];
/// The limit on open connections.
const LIMIT: usize = 30;
/// The limit on new connections per second.
const RATE: f64 = 20.0;

/// A listener with a limit on open connections.
struct Limited {
    name: &'static str,
    port: u16,
    /// The drop reason of a refused connection.
    reason: &'static str,
}

const LIMITED: [Limited; 3] = [
    Limited { name: "total", port: 80, reason: "connection_limit" },
    Limited { name: "per-client", port: 81, reason: "client_connection_limit" },
    Limited { name: "backends", port: 82, reason: "backend_limit" },
];

fn tcp(port: u16) -> Target {
    Target::Tcp(SocketAddr::from((VIP, port)))
}

/// An address of the /24 that the limits per client count as one client.
fn host(number: usize) -> IpAddr {
    [10, 80, 255, 100 + number as u8].into()
}

/// Checks that a limit refuses connections. There are enough of them to reach every director.
fn ensure_full(cluster: &Cluster, clients: &Clients, limited: &Limited) -> Result<()> {
    let from = Vec::from_iter((0..20).map(host));
    clients.ensure_dropped(cluster, &from, tcp(limited.port), limited.reason)
}

/// Offers 100 connections a second for three seconds, and compares the number of admitted ones with the limit.
fn check_rate(cluster: &Cluster, clients: &Clients, port: u16, reason: &str) -> Result<()> {
    let (start, mut attempts) = (Instant::now(), Vec::new());
    for number in paced(300, 100) {
        attempts.extend(clients.begin(&[host(number as usize % 100)], tcp(port))?);
    }
    let admitted = attempts.iter().filter(|attempt| attempt.is_connected()).count() as f64;
    let allowed = RATE * (start.elapsed().as_secs_f64() + 1.0);
    println!("{reason}: {admitted} of 300 connections admitted; the limit allows {allowed:.0}");
    ensure!(
        (0.75 * allowed..=1.25 * allowed).contains(&admitted),
        "{admitted} admitted, {allowed} allowed"
    );
    ensure!(cluster.drops(reason)? > 0.0, "no drop has the reason {reason}");
    Ok(())
}

/// The group `refusing` has no health check, and one of its two backends has a closed port.
fn check_retries(cluster: &Cluster, clients: &Clients) -> Result<()> {
    let refused = || {
        let is_refusal = |error: &anyhow::Error| {
            error
                .downcast_ref::<std::io::Error>()
                .is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        };
        (0..60).try_fold(0, |count, _| match clients.backend_of(clients.new_address(), tcp(85)) {
            Ok(_) => Ok(count),
            Err(error) if is_refusal(&error) => Ok(count + 1),
            Err(error) => Err(error),
        })
    };
    let with = refused()?;
    cluster.holdfast("listener set refusing --retries 0")?;
    cluster.wait_until_applied(&[])?;
    let without = refused()?;
    ensure!(without > 0 && with == 0, "{without} refused without a retry, {with} by default");
    until("the retries are counted", TIMEOUT, || {
        Ok(cluster.total("holdfast_core_events_total", &["event=\"syns_retried\""])? > 0.0)
    })
}

/// Waits until the listener `short` has no open session.
fn wait_until_all_closed(cluster: &Cluster) -> Result<()> {
    // Check the session list before the gauges, because the gauges may not include the newest sessions yet.
    until("the sessions are closed", TIMEOUT, || {
        Ok(cluster.live()[0].sessions("--state established")?.iter().all(|s| s.listener != "short"))
    })?;
    let names =
        ["holdfast_listener_sessions_replicated", "holdfast_listener_sessions_unreplicated"];
    names.iter().try_for_each(|name| cluster.wait_for_value(name, &["listener=\"short\""], 0.0))
}

#[test]
fn limits_hold_across_directors_and_spare_failovers() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &[])?;
    let (mut cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let servers = [Server::start(&lab, 1, 9000)?, Server::start(&lab, 2, 9000)?];
    let (b1, b2, vip) = (servers[0].address, servers[1].address, IpAddr::from(VIP));
    let listener = |options: String| format!("listener add {options} --vip {vip}");
    // The counts are exact before and after the replication, but not during it.
    let limited = |options: String| listener(options + " --replicate-after 10s");
    for command in [
        "group add default".to_owned(),
        format!("backend add default b1 {b1}"),
        "group add small".to_owned(),
        format!("backend add small b1 {b1} --max-connections 10"),
        format!("backend add small b2 {b2} --max-connections {}", LIMIT - 10),
        "group add refusing --health none".to_owned(),
        format!("backend add refusing b1 {b1}"),
        format!("backend add refusing b2 {}:9", b2.ip()),
        limited(format!("total --port 80 --max-connections {LIMIT}")),
        limited(format!(
            "per-client --port 81 --max-connections-per-client {LIMIT} --client-prefix 24"
        )),
        limited("backends --port 82 --group small".into()),
        listener(format!("rate --port 83 --max-new-connections {RATE}")),
        listener(format!(
            "client-rate --port 84 --max-new-connections-per-client {RATE} --client-prefix 24"
        )),
        listener("short --port 86 --max-connections 1000".into()),
        listener("refusing --port 85 --group refusing".into()),
    ] {
        cluster.holdfast(&command)?;
    }
    cluster.wait_until_served()?;

    // Wait until no new session can be replicated at once, to test that the limits also count young sessions.
    lab.settle()?;
    let mut held: [Held; 3] = Default::default();
    for number in paced(LIMIT as u32, 10) {
        for (limited, held) in LIMITED.iter().zip(&mut held) {
            held.0.push(clients.open(host(number as usize), tcp(limited.port))?);
        }
        // A backend's limit can be exceeded until every director knows that it has been reached.
        let backend = held[2].0[number as usize].1;
        if held[2].on(backend) == if backend == 1 { 10 } else { LIMIT - 10 } {
            let label = format!("backend=\"b{backend}\"");
            cluster.wait_for_value("holdfast_backend_limit_used_ratio", &[&label], 1.0)?;
        }
    }
    println!("backend limits 10 and {}: {:?}", LIMIT - 10, held[2].counts());
    ensure!(held[2].on(1) == 10, "{:?}", held[2].counts());
    cluster.wait_for_value("holdfast_backend_limit_used_ratio", &[], 2.0)?;
    LIMITED.iter().try_for_each(|limited| ensure_full(&cluster, &clients, limited))?;
    clients.backend_of([10, 80, 1, 200].into(), tcp(81))?;

    check_rate(&cluster, &clients, 83, "rate_limit")?;
    check_rate(&cluster, &clients, 84, "client_rate_limit")?;
    // Open other connections before reading the drop counter. Workers handle packets in order, so the last refused SYNs
    // have been counted once these connections complete.
    clients.sample(tcp(86), 30)?;
    let before = cluster.drops("client_rate_limit")?;
    clients.sample(tcp(84), 3 * RATE as usize)?;
    ensure!(
        cluster.drops("client_rate_limit")? == before,
        "the limit of one client has refused other clients"
    );
    check_retries(&cluster, &clients)?;

    LIMITED.iter().try_for_each(|limited| cluster.wait_until_replicated(limited.name))?;
    // A failover must succeed even if the listener is far above its limits.
    cluster.holdfast("listener set total --max-connections 1 --max-new-connections 1")?;
    cluster.wait_until_applied(&[])?;
    // Connections that have closed shortly before the crash must not return as open sessions.
    clients.sample(tcp(86), 60)?;
    wait_until_all_closed(&cluster)?;
    cluster.kill("d3")?;
    held.iter().try_for_each(Held::ensure_unmoved)?;
    cluster.holdfast(&format!(
        "listener set total --max-connections {LIMIT} --unset max-new-connections"
    ))?;
    cluster.wait_until_applied(&[])?;
    for (limited, held) in LIMITED.iter().zip(&mut held) {
        ensure_full(&cluster, &clients, limited)?;
        held.0.clear();
        for number in 0..LIMIT {
            held.0.push(clients.open(host(number), tcp(limited.port))?);
        }
    }
    wait_until_all_closed(&cluster)?;
    lab.down()
}
