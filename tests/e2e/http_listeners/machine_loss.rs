//! Keeps connections open while a machine, with its director and its proxy, is lost.

use std::io::ErrorKind;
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

#[test]
fn waiting_clients_are_reset_when_the_voter_dies() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &["--proxies"])?;
    let cluster = Cluster::of(&lab);
    let (vip, server) = (lab.front(PLAIN_PORT).ip(), lab.server(0, 8081));
    cluster.extend_configuration(&format!(
        "[[listener]]\nname = 'plain'\nvip = '{vip}'\nport = {PLAIN_PORT}\nprotocol = 'http'\ngroup = 'plain'\n\
         [[group]]\nname = 'plain'\nbackend = [{{ name = 'b1', address = '{server}' }}]\n"
    ))?;
    cluster.wait_until_applied(&[])?;
    lab.settle()?;
    let open = || -> Result<_> {
        let connection = net::connect(lab.client(), lab.front(PLAIN_PORT), TIMEOUT / 3)?;
        Ok((request(&connection)?, connection))
    };
    let connections: Vec<_> =
        eventually("both proxies serve", TIMEOUT, || (0..CONNECTIONS).map(|_| open()).collect())?;
    cluster.wait_until_replicated("plain")?;
    let voter = lab.director(&cluster.leader()?)?;
    let (lost, kept): (Vec<_>, _) = connections.iter().partition(|(proxy, _)| *proxy == voter.addr);
    ensure!(!lost.is_empty(), "no connection uses the voter's proxy");
    lose(voter)?;
    lost.iter().try_for_each(|(_, stream)| net::expect_end(stream, ErrorKind::ConnectionReset))?;
    kept.iter().try_for_each(|(_, stream)| request(stream).map(drop))?;
    let survivor = lab.directors.iter().find(|d| d.id != voter.id).context("no partner")?;
    let (text, account) = crate::failover_account::account(survivor, &voter.id)?;
    assert_eq!((account.proxied, account.lost), (lost.len() as u64, lost.len() as u64), "{text}");
    lab.down()
}
