//! Provokes a takeover: opens connections through one director, kills that director (the *victim*), and checks that
//! another director continues to forward the connections.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::exchange::Exchange;
use crate::lab::{Director, Lab};
use crate::run::{eventually, run};
use crate::service::session_owner;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A set of connections that all pass through the director that will be killed.
pub struct Takeover<'a> {
    lab: &'a Lab,
    victim: Option<String>,
    clients: Vec<SocketAddr>,
}

impl<'a> Takeover<'a> {
    /// Creates an empty set.
    pub fn new(lab: &'a Lab) -> Takeover<'a> {
        Takeover { lab, victim: None, clients: Vec::new() }
    }

    /// Opens a connection through the same director as all earlier connections. The router chooses the director by the
    /// client's port, so this method calls `start` repeatedly until the router chooses that director.
    pub fn open<T>(
        &mut self,
        description: &str,
        mut start: impl FnMut() -> Result<(SocketAddr, T)>,
    ) -> Result<T> {
        eventually(
            &format!("{description} starts on the same director as the other connections"),
            TIMEOUT,
            || {
                let (client, connection) = start()?;
                let director = owner_name(self.lab, &self.lab.directors()?[0], client)?;
                match &self.victim {
                    Some(victim) if *victim != director => {
                        bail!("{client} is carried by {director}")
                    }
                    _ => self.victim = Some(director),
                }
                self.clients.push(client);
                Ok(connection)
            },
        )
    }

    /// Like `open`, but the connection is an exchange.
    pub fn exchange(
        &mut self,
        description: &str,
        mut start: impl FnMut() -> Result<Exchange>,
    ) -> Result<Exchange> {
        self.open(description, || start().map(|exchange| (exchange.client, exchange)))
    }

    /// Kills the victim once the sessions of all opened connections are replicated.
    pub fn kill(self) -> Result<KilledDirector<'a>> {
        for client in &self.clients {
            eventually("the session is replicated", TIMEOUT, || {
                session_owner(self.lab, &client.to_string()).map(|_| ())
            })?;
        }
        let name = self.victim.context("no connection was opened")?;
        let directors = self.lab.directors()?;
        let victim =
            directors.iter().find(|d| d.id == name).context("the victim is not in the lab")?;
        let survivor =
            directors.iter().find(|d| d.id != name).context("the lab has no other director")?;
        run(Command::new("kill").args(["-KILL", &victim.daemon.to_string()]), TIMEOUT)?.ok()?;
        Ok(KilledDirector { lab: self.lab, victim: name, survivor: survivor.clone() })
    }
}

/// A director that was killed.
pub struct KilledDirector<'a> {
    lab: &'a Lab,
    victim: String,
    survivor: Director,
}

impl KilledDirector<'_> {
    /// Waits until another director forwards the session of `client`.
    pub fn wait_until_moved(&self, client: SocketAddr) -> Result<()> {
        self.repeat_until_moved(client, || Ok(()))
    }

    /// Repeats a request until another director forwards its session, and fails at the first failed request. A single
    /// request may not move the session, because the killed director's fast lane forwards until the routes are gone.
    pub fn repeat_until_moved(
        &self,
        client: SocketAddr,
        mut request: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        eventually("the session continues on another director", TIMEOUT, || {
            if let Err(error) = request() {
                return Ok(Err(error));
            }
            let director = owner_name(self.lab, &self.survivor, client)?;
            ensure!(director != self.victim, "{client} is still at {director}");
            Ok(Ok(()))
        })?
    }

    /// Waits until an exchange has continued for a while on another director, and then stops the exchange.
    pub fn finish(&self, description: &str, exchange: Exchange) -> Result<()> {
        let before = exchange.rounds();
        eventually(&format!("{description} continues"), TIMEOUT, || {
            let since = exchange.rounds() - before;
            ensure!(since >= 50, "{since} rounds since the crash");
            Ok(())
        })?;
        self.wait_until_moved(exchange.client).with_context(|| description.to_owned())?;
        exchange.finish().with_context(|| description.to_owned())
    }
}

fn owner_name(lab: &Lab, queried: &Director, client: SocketAddr) -> Result<String> {
    let list = lab.query(queried, &["session", "list", "--client", &client.to_string()])?;
    let director = list["sessions"][0]["director"].as_str();
    Ok(director.with_context(|| format!("no director forwards {client}"))?.to_owned())
}
