//! Tests that real clients can connect, and that a director can be drained, during a SYN flood from spoofed addresses.
//! The listener issues no cookies, so half-open sessions are evicted.

use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(90);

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
    let vip = lab.front(7);
    lab.listen("flooded", vip, lab.echo(0, 7007)?, "--syn-cookies never")?;
    let long_connection = lab.exchange(vip)?;
    let director = lab.replicated_owner(long_connection.client)?;

    let flood = Background::start(&mut lab.syn_flood(vip, 10_000, 120))?;
    until("half-open sessions are evicted", TIMEOUT, || {
        Ok(director.metric("holdfast_session_events_total", &["event=\"gave_way\""])? > 0.0)
    })?;
    wait_for_text(&["a SYN flood"], TIMEOUT, || director.holdfast("status"))?;
    for thread in ["hf-queries", "hf-sessions"] {
        let niceness = |thread| nice(director.daemon, thread);
        let order = [niceness("hf-worker-0")?, niceness(thread)?, niceness("hf-runtime")?];
        ensure!(order[0] == order[2] || order.is_sorted_by(|a, b| a < b), "{thread}: {order:?}");
    }
    for thread in ["hf-young", "hf-peers", "hf-messages", "hf-witness-0"] {
        let (thread_nice, worker_nice) =
            (nice(director.daemon, thread)?, nice(director.daemon, "hf-worker-0")?);
        ensure!(
            thread_nice == worker_nice,
            "workers (nice {worker_nice}) can delay the thread {thread} (nice {thread_nice})"
        );
    }
    let connect_new_clients =
        || (0..50).try_for_each(|_| Exchange::tcp(lab.client(), vip)?.finish());
    connect_new_clients()?;
    director.holdfast(&format!("node drain {}", director.id))?;
    connect_new_clients()?;
    until("the connection continues on the other director", TIMEOUT, || {
        Ok(lab.replicated_owner(long_connection.client)?.id != director.id)
    })?;
    long_connection.finish()?;
    drop(flood);
    lab.down()
}
