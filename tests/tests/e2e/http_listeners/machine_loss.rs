//! Keeps connections open while a machine, with its director and its proxy, is lost.

use std::net::{IpAddr, TcpStream};
use std::process::Command;

use holdfast_tests::http::field;
use holdfast_tests::prelude::*;

use super::clients::PLAIN_PORT;

const CONNECTIONS: usize = 30;

/// Sends a request, and returns the address of the proxy that passed it to the backend.
fn request(connection: &TcpStream) -> Result<IpAddr> {
    Ok(field(&http::get(connection, "/")?.head, "x-peer")?.parse()?)
}

/// Disconnects a machine, so that its connections are not closed, and kills its processes.
fn lose(machine: &Director) -> Result<()> {
    let ip = |args: &[&str]| stdout_of(Command::new("ip").args(args));
    ip(&["-n", &machine.netns, "link", "set", holdfast_chaos::DATA_INTERFACE, "down"])?;
    let pids = ip(&["netns", "pids", &machine.netns])?;
    run(Command::new("kill").arg("-KILL").args(pids.split_whitespace()), TIMEOUT).map(drop)
}

pub fn connections_of_other_proxies_survive(lab: &Lab, cluster: &Cluster) -> Result<()> {
    lab.settle()?;
    let open = || net::connect(lab.client(), lab.front(PLAIN_PORT), TIMEOUT / 3);
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let connection = open()?;
        connections.push((request(&connection)?, connection));
    }
    cluster.wait_until_replicated("plain")?;
    // Lose a director that forwards a connection to another machine's proxy.
    let mut victim = None;
    for (proxy, connection) in &connections {
        let owner = lab.replicated_owner(connection.local_addr()?)?;
        if owner.addr != *proxy {
            victim = Some(owner);
            break;
        }
    }
    let victim = victim.context("every director uses only its own proxy")?;
    lose(victim)?;
    for (proxy, connection) in connections.iter().filter(|(proxy, _)| *proxy != victim.addr) {
        assert_eq!(request(connection).context("a connection was lost")?, *proxy);
    }
    eventually("all new connections reach the remaining proxies", TIMEOUT, || {
        (0..CONNECTIONS).try_for_each(|_| request(&open()?).map(drop))
    })
}
