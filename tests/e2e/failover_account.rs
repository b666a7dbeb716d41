//! Compares the account of a failover with the clients' own count, and tests the events around it.

use std::net::TcpStream;
use std::time::Duration;

use holdfast_admin::EventList;
use holdfast_tests::prelude::*;

const COPIED_PORT: u16 = 9_300;
const NEVER_PORT: u16 = 9_301;

/// The time after which a client gives up on a connection that the account calls lost.
const PATIENCE: Duration = Duration::from_secs(2);

/// The connections that one director forwards.
struct Clients {
    busy: Vec<TcpStream>,
    idle: Vec<TcpStream>,
    never: Vec<TcpStream>,
}

/// Adds the listeners. The sessions of `copied` have only their witnesses' copies, which are the harder ones to count.
fn listen(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let server = lab.echo(0, COPIED_PORT)?;
    lab.listen("copied", lab.front(COPIED_PORT), server, "--replicate-after 1h --idle-timeout 2h")?;
    lab.listen("never", lab.front(NEVER_PORT), server, "--replicate-after never")?;
    cluster.wait_until_served()?;
    lab.settle()?;
    cluster.wait_until_protected()
}

fn route(lab: &Lab, via: &[&Director]) -> Result<()> {
    let hops = String::from_iter(via.iter().map(|d| format!(" nexthop via {}", d.addr)));
    let command = format!("ip route replace {} metric 1{hops}", lab.front(COPIED_PORT).ip());
    run_in(lab.router(), &command).map(drop)
}

impl Clients {
    /// Opens connections through `owner`, and waits until it has reported them to `observer`.
    fn open(lab: &Lab, owner: &Director, observer: &Director, counts: [usize; 3]) -> Result<Self> {
        route(lab, &[owner])?;
        let open = |port, count| -> Result<Vec<_>> {
            (0..count).map(|_| net::connect_echo(lab.client(), lab.front(port), TIMEOUT)).collect()
        };
        let clients = Clients {
            busy: open(COPIED_PORT, counts[0])?,
            idle: open(COPIED_PORT, counts[1])?,
            never: open(NEVER_PORT, counts[2])?,
        };
        let total = counts.iter().sum::<usize>() as u64;
        until("the owner has reported its sessions", TIMEOUT, || {
            Ok(observer.node(&owner.id)?.sessions == Some(total))
        })?;
        Ok(clients)
    }

    fn send_on_busy(&self) -> Result<()> {
        concurrently(&self.busy, |stream| net::echo(stream, 1)).map(drop)
    }

    /// Tries the connections that were silent during the failover, and compares the results with its account.
    fn check(&self, observer: &Director, lost: &str) -> Result<()> {
        let (text, account) = account(observer, lost)?;
        concurrently(&self.idle, |stream| net::echo(stream, 2))?;
        let results = concurrently(&self.never, |stream| {
            stream.set_read_timeout(Some(PATIENCE))?;
            Ok(net::echo(stream, 3))
        })?;
        let failed = results.iter().filter(|result| result.is_err()).count();
        let (moved, idle) = (self.busy.len(), self.idle.len());
        let had = moved + idle + self.never.len();
        assert_eq!((account.lost, account.possibly_lost), (failed as u64, 0), "{text}");
        let figures = format!("it had {had} sessions: {moved} moved, {idle} idle and safe");
        ensure_contains(text, &[&format!("failover of director {lost}: {failed} lost"), &figures])
    }
}

fn events(observer: &Director, options: &str) -> Result<EventList> {
    Ok(serde_json::from_value(observer.holdfast(&format!("events {options}"))?)?)
}

/// Waits for the account of a director's loss, and returns its text and its figures.
pub fn account(observer: &Director, lost: &str) -> Result<(String, holdfast_admin::Failover)> {
    eventually("the failover has an account", TIMEOUT, || {
        let event = events(observer, "--limit 1")?.failovers.remove(lost).context("it has none")?;
        let text = format!("{}; {}", event.text, event.reason.unwrap_or_default());
        Ok((text, event.failover.context("it has no figures")?))
    })
}

/// Waits until the events that begin with `director NAME is` report these states, in this order.
fn wait_for_states(observer: &Director, name: &str, expected: &[&str]) -> Result<()> {
    eventually("each change is listed once", TIMEOUT, || {
        let (events, prefix) =
            (events(observer, "--since 30m")?.events, format!("director {name} is "));
        let states =
            Vec::from_iter(events.iter().rev().filter_map(|e| e.text.strip_prefix(&prefix)));
        ensure!(states == expected, "{states:?}");
        Ok(())
    })
}

#[test]
fn account_agrees_with_the_clients() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--clocks"])?;
    let mut cluster = Cluster::of(&lab);
    let [d1, d2, d3] = &lab.directors[..] else { bail!("the lab has three directors") };
    // The daemon has mapped this file, so it must not be truncated.
    let mut clock = std::fs::OpenOptions::new().write(true).open(d3.file("clock"))?;
    std::io::Write::write_all(&mut clock, &3_600_i64.to_ne_bytes())?;
    listen(&lab, &cluster)?;
    let clients = Clients::open(&lab, d2, d1, [12, 7, 5])?;
    let killed = cluster.kill("d2")?;
    route(&lab, &[d1, d3])?;
    clients.send_on_busy()?;
    clients.check(d3, "d2")?;

    cluster.restart(killed)?;
    ensure_contains(d2.text("events")?, &["failover of director d2: 5 lost"])?;
    // The director that knows the drain's author is then switched off.
    d2.holdfast("node drain d2")?;
    cluster.live().iter().find(|d| d.id == "d2").context("d2 runs")?.stop()?;
    wait_for_states(d3, "d2", &["down", "up", "draining", "stopped"])?;
    let listed = d3.text("events --since 30m")?;
    ensure_contains(listed, &["director d2 is draining root", "was applied root", "no failover"])?;
    ensure!(events(d1, "--since 2100-01-01T00:00:00Z")?.events.is_empty());
    drop(cluster);
    lab.down()
}

#[test]
#[ignore = "make test-all: waits for further accounts"]
fn directors_that_fail_together_have_separate_accounts() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let [d1, d2, d3] = &lab.directors[..] else { bail!("the lab has three directors") };
    listen(&lab, &cluster)?;
    let of_d2 = Clients::open(&lab, d2, d1, [6, 5, 13])?;
    let of_d3 = Clients::open(&lab, d3, d1, [4, 9, 0])?;
    let killed = [cluster.kill("d2")?, cluster.kill("d3")?];
    route(&lab, &[d1])?;
    of_d2.send_on_busy()?;
    of_d3.send_on_busy()?;
    account(d1, "d3")?;
    of_d2.check(d1, "d2")?;
    of_d3.check(d1, "d3")?;
    cluster.restart_all(killed)?;
    wait_for_states(d2, "d3", &["down", "up"])?;
    drop(cluster);
    lab.down()
}

#[test]
#[ignore = "make test-all: waits for further accounts"]
fn director_that_returns_at_once_has_no_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let [d1, d2, d3] = &lab.directors[..] else { bail!("the lab has three directors") };
    listen(&lab, &cluster)?;
    let _of_d2 = Clients::open(&lab, d2, d1, [0, 3, 0])?;
    let _of_d3 = Clients::open(&lab, d3, d1, [0, 2, 4])?;
    signal(d2.daemon, "STOP")?;
    let noticed = until("d2 is declared down", TIMEOUT, || {
        Ok(events(d1, "")?.missing.get("d2").is_some_and(|reason| reason == "it is down"))
    });
    signal(d2.daemon, "CONT")?;
    noticed?;
    let expected = ["pause or partition of director d2: 0 lost", "it had 3 sessions"];
    ensure_contains(account(d1, "d2")?.0, &expected)?;
    let killed = cluster.kill("d3")?;
    cluster.restart(killed)?;
    ensure_contains(account(d1, "d3")?.0, &["restart of director d3: at most 4 lost"])?;
    ensure!(!events(d2, "")?.failovers.contains_key("d1"), "the paused director blames d1");
    drop(cluster);
    lab.down()
}
