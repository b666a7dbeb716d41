//! Keeps connections open while a machine, with its director and its proxy, is lost.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::service::session_owner;
use holdfast_tests::{Director, Lab, eventually, in_netns, run};

use super::clients::PLAIN_PORT;
use super::field;

const CONNECTIONS: usize = 30;

/// A keep-alive connection.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(lab: &Lab) -> Result<Connection> {
        let address = SocketAddr::new(lab.text("/spare_vips/0")?.parse()?, PLAIN_PORT);
        let connect = || Ok(TcpStream::connect_timeout(&address, TIMEOUT / 3)?);
        let stream = in_netns(&lab.text("/clients/0/netns")?, connect)?;
        stream.set_read_timeout(Some(TIMEOUT / 3))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Sends a request, and returns the address of the proxy that passed it to the backend.
    fn request(&mut self) -> Result<String> {
        self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: lab.test\r\n\r\n")?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head)? > 0, "the connection was closed");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
        self.0.read_exact(&mut vec![0; field(&head, "content-length")?.parse()?])?;
        Ok(field(&head, "x-peer")?.to_owned())
    }
}

fn address(lab: &Lab, director: &Director) -> Result<String> {
    let index = lab.directors()?.iter().position(|other| other.id == director.id);
    lab.text(&format!("/directors/{}/addr", index.context("the director is not in the lab")?))
}

/// Disconnects a machine, so that its connections are not closed, and kills its processes.
fn lose(machine: &Director, interface: &str) -> Result<()> {
    let ip = |args: &[&str]| run(Command::new("ip").args(args), TIMEOUT)?.ok();
    ip(&["-n", &machine.netns, "link", "set", interface, "down"])?;
    let pids = ip(&["netns", "pids", &machine.netns])?;
    run(Command::new("kill").arg("-KILL").args(pids.split_whitespace()), TIMEOUT).map(drop)
}

pub fn connections_of_other_proxies_survive(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut connection = Connection::open(lab)?;
        connections.push((connection.request()?, connection));
    }
    cluster.wait_until_replicated("plain")?;
    // Lose a director that forwards a connection to another machine's proxy.
    let mut victim = None;
    for (proxy, connection) in &connections {
        let client = connection.0.get_ref().local_addr()?.to_string();
        let owner =
            eventually("the session is replicated", TIMEOUT, || session_owner(lab, &client))?;
        if address(lab, &owner)? != *proxy {
            victim = Some(owner);
            break;
        }
    }
    let victim = victim.context("every director uses only its own proxy")?;
    let lost_proxy = address(lab, &victim)?;
    lose(&victim, &lab.interface(&victim.netns)?)?;

    for (proxy, connection) in connections.iter_mut().filter(|(proxy, _)| *proxy != lost_proxy) {
        assert_eq!(connection.request().context("a connection was lost")?, *proxy);
    }
    eventually("all new connections reach the remaining proxies", TIMEOUT, || {
        (0..CONNECTIONS).try_for_each(|_| Connection::open(lab)?.request().map(drop))
    })
}
