//! Tests that real clients can connect, and that a director can be drained, during a SYN flood from spoofed addresses.
//! The listener issues no cookies, so half-open sessions are evicted.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::flood::syn_flood;
use holdfast_tests::service::{counter_value, listen_with, session_owner};
use holdfast_tests::{Background, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(90);

const EVICTED_SERIES: &str = r#"holdfast_session_events_total{event="gave_way"}"#;

/// Returns the nice value (scheduling priority) of one of a daemon's threads.
fn nice(daemon: u32, thread: &str) -> Result<i32> {
    let tasks = std::fs::read_dir(format!("/proc/{daemon}/task"))?;
    let parse_nice = |stat: String| {
        let (_, fields) = stat.split_once(&format!("({thread}) "))?;
        fields.split(' ').nth(16)?.parse().ok()
    };
    let found = tasks
        .flatten()
        .find_map(|task| parse_nice(std::fs::read_to_string(task.path().join("stat")).ok()?));
    found.with_context(|| format!("the daemon has no thread {thread}"))
}

#[test]
fn clients_connect_and_director_drains_during_syn_flood() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let vip = SocketAddr::new(lab.text("/spare_vips/0")?.parse()?, 7);
    let server = SocketAddr::new(lab.text("/backends/0/addr")?.parse()?, 7007);
    let _echo = Echo::start(&backend, server)?;
    let options = ["--syn-cookies", "never"];
    listen_with(&lab, "flooded", &vip.ip().to_string(), "7", &server.to_string(), &options)?;
    let router = lab.text("/routers/0/netns")?;
    let connect = || Exchange::tcp(&client, vip);
    let long_connection = eventually("the client connects", TIMEOUT, connect)?;
    let current_owner = || session_owner(&lab, &long_connection.client.to_string());
    let director = eventually("the session is replicated", TIMEOUT, current_owner)?;

    let flood = Background::start(&mut syn_flood(&lab, vip, 10_000, 120))?;
    eventually("there is no more room for half-open sessions", TIMEOUT, || {
        ensure!(
            counter_value(&lab, &router, &director.metrics, EVICTED_SERIES)? > 0,
            "no half-open session was evicted"
        );
        let status = lab.query(&director, &["status"])?;
        ensure!(status.to_string().contains("a SYN flood"), "{}", status["warnings"]);
        Ok(())
    })?;
    for thread in ["hf-queries", "hf-sessions"] {
        let niceness = |thread| nice(director.daemon, thread);
        let order = [niceness("hf-worker-0")?, niceness(thread)?, niceness("hf-runtime")?];
        ensure!(order[0] == order[2] || order.is_sorted_by(|a, b| a < b), "{thread}: {order:?}");
    }
    for thread in ["hf-young", "hf-peers", "hf-messages"] {
        let (thread_nice, worker_nice) =
            (nice(director.daemon, thread)?, nice(director.daemon, "hf-worker-0")?);
        ensure!(
            thread_nice == worker_nice,
            "workers (nice {worker_nice}) can delay the thread {thread} (nice {thread_nice})"
        );
    }
    let connect_new_clients = || (0..50).try_for_each(|_| connect()?.finish());
    connect_new_clients()?;
    lab.holdfast(&director, &["node", "drain", &director.id])?.ok()?;
    connect_new_clients()?;
    eventually("the connection continues on the other director", TIMEOUT, || {
        ensure!(current_owner()?.id != director.id, "the session has not moved");
        Ok(())
    })?;
    long_connection.finish()?;
    drop(flood);
    lab.down()
}
