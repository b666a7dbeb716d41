//! Provokes a failover: opens connections through one director, kills that director (the *victim*), and checks that
//! another director continues to forward the connections.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use crate::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A set of connections that all pass through the director that will be killed.
pub struct Failover<'a> {
    lab: &'a Lab,
    victim: Option<String>,
    clients: Vec<SocketAddr>,
}

impl<'a> Failover<'a> {
    /// Creates an empty set.
    pub fn new(lab: &'a Lab) -> Failover<'a> {
        Failover { lab, victim: None, clients: Vec::new() }
    }

    /// Opens a connection through the same director as all earlier connections. The router chooses the director by the
    /// client's port, so this method calls `start` repeatedly until the router chooses that director.
    pub fn open<T>(
        &mut self,
        description: &str,
        mut start: impl FnMut() -> Result<(SocketAddr, T)>,
    ) -> Result<T> {
        eventually(&format!("{description} starts on the victim"), TIMEOUT, || {
            let (client, connection) = start()?;
            let director = self.lab.directors[0].session(client)?.director;
            let victim = self.victim.get_or_insert_with(|| director.clone());
            ensure!(*victim == director, "{client} is carried by {director}");
            self.clients.push(client);
            Ok(connection)
        })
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
        self.lab.settle()?;
        self.clients.iter().try_for_each(|client| self.lab.replicated_owner(*client).map(drop))?;
        let victim = self.victim.context("no connection was opened")?;
        let survivor = self.lab.directors.iter().find(|director| director.id != victim);
        self.lab.director(&victim)?.kill()?;
        Ok(KilledDirector { survivor: survivor.context("the lab has no other director")?, victim })
    }
}

/// A director that was killed.
pub struct KilledDirector<'a> {
    victim: String,
    /// A director that still runs.
    pub survivor: &'a Director,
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
            let director = self.survivor.session(client)?.director;
            ensure!(director != self.victim, "{client} is still at {director}");
            Ok(Ok(()))
        })?
    }

    /// Waits until the named exchanges have continued for a while on other directors, and then stops them.
    pub fn finish(&self, all: impl IntoIterator<Item = (impl Display, Exchange)>) -> Result<()> {
        let named = all.into_iter().map(|(name, exchange)| (name.to_string(), exchange));
        let finish = |(name, exchange): (String, Exchange)| {
            let moved = self.wait_until_moved(exchange.client);
            let continued = moved.and_then(|()| wait_for_rounds([&exchange], 50));
            exchange.finish().and(continued).context(name)
        };
        concurrently(named, finish).map(drop)
    }
}
