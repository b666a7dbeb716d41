//! Generates the traffic that passes through proxies: HTTPS requests, gRPC calls and WebSocket messages.
//!
//! A client repeats a request only if a GOAWAY frame shows that the request was not processed. It logs every other
//! failure, and then opens a new connection.

mod connection;
pub mod log;
pub mod server;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::record::LOST_AFTER_MS;
use crate::clock::now_ms;
use connection::{Connection, Observed, Outcome, WrongAnswer};
use log::{Cause, ClientState, Exchange, Failure, WebKind, WebLog};

/// The response header that names the backend.
pub const BACKEND_HEADER: &str = "x-backend";
/// The response header with the address from which the backend received the request. It identifies the proxy.
pub const PEER_HEADER: &str = "x-peer";
/// The request header with the number of milliseconds for which the backend delays its response.
pub const DELAY_HEADER: &str = "x-delay-ms";
/// The response header in which a listener reports the generation of its configuration.
pub const GENERATION_HEADER: &str = "x-generation";
/// The path prefix of the gRPC calls.
pub const GRPC_SERVICE: &str = "/lab.Echo";

/// The number of clients of each kind.
const CLIENTS_PER_KIND: usize = 6;
/// Every second client that sends requests opens a new connection after this number of them.
const REQUESTS_PER_SHORT_CONNECTION: u64 = 8;
/// The longest pause between two exchanges, in milliseconds.
const MAX_PAUSE_MS: u64 = 150;

/// The web clients of a client process.
#[derive(Default)]
pub struct WebClients {
    log: RefCell<WebLog>,
    states: RefCell<Vec<ClientState>>,
    timeout_ms: Cell<Option<u64>>,
}

impl WebClients {
    /// Starts clients of every kind, which trust the CA in the file `ca`. Must run in a `LocalSet`.
    pub fn start(self: &Rc<Self>, targets: &[SocketAddr], ca: &Path) -> Result<()> {
        let tls = tls_config(ca)?;
        let kinds = WebKind::ALL.into_iter().flat_map(|kind| [kind; CLIENTS_PER_KIND]);
        for (number, kind) in kinds.enumerate() {
            // Use each target twice in a row, so that it gets both short and long connections.
            let target = *targets.iter().cycle().nth(number / 2).context("no target is given")?;
            let is_short = !kind.is_stream() && number % 2 == 1;
            let requests = if is_short { REQUESTS_PER_SHORT_CONNECTION } else { u64::MAX };
            self.start_client(kind, target, tls.clone(), requests);
        }
        Ok(())
    }

    /// Sets the time after which an exchange fails.
    pub fn set_timeout(&self, ms: u64) {
        self.timeout_ms.set(Some(ms));
    }

    /// The exchanges and failures so far.
    pub fn log(&self) -> WebLog {
        self.log.borrow().clone()
    }

    /// The current state of each client.
    pub fn states(&self) -> Vec<ClientState> {
        self.states.borrow().clone()
    }

    fn start_client(
        self: &Rc<Self>,
        kind: WebKind,
        target: SocketAddr,
        tls: ClientConfig,
        requests: u64,
    ) {
        let index = self.states.borrow().len();
        self.states.borrow_mut().push(ClientState { kind, succeeded_ms: None, generation: None });
        let tls = Arc::new(connection::with_alpn(tls, kind));
        spawn_local(Client { all: self.clone(), index, kind, target, tls, requests }.run());
    }
}

fn tls_config(ca: &Path) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).with_context(|| ca.display().to_string())?)?;
    Ok(holdfast_common::tls::client_builder().with_root_certificates(roots).with_no_client_auth())
}

/// A client, which has one connection and one exchange at a time.
struct Client {
    all: Rc<WebClients>,
    index: usize,
    kind: WebKind,
    target: SocketAddr,
    tls: Arc<ClientConfig>,
    /// The number of exchanges after which the client closes a connection.
    requests: u64,
}

impl Client {
    async fn run(self) {
        loop {
            let (opened_ms, mut observed) = (now_ms(), Observed::default());
            if let Err(error) = self.use_connection(&mut observed).await {
                let cause = if error.is::<tokio::time::error::Elapsed>() {
                    Cause::Timeout
                } else if error.is::<WrongAnswer>() {
                    Cause::WrongAnswer
                } else {
                    Cause::Closed
                };
                self.all.log.borrow_mut().failures.push(Failure {
                    kind: self.kind,
                    opened_ms,
                    at_ms: now_ms(),
                    proxy: observed.proxy,
                    cause,
                    error: format!("{error:#}"),
                });
            }
            pause().await;
        }
    }

    /// Opens a connection, and uses it until it fails or either side closes it in an orderly way.
    async fn use_connection(&self, observed: &mut Observed) -> Result<()> {
        let limit = || Duration::from_millis(self.all.timeout_ms.get().unwrap_or(LOST_AFTER_MS));
        let mut began_ms = now_ms();
        let open = Connection::open(self.kind, self.target, self.tls.clone(), observed);
        let Some(mut connection) = timeout(limit(), open).await?.context("connecting")? else {
            self.all.log.borrow_mut().repeated.push((self.kind, now_ms()));
            return Ok(());
        };
        for _ in 0..self.requests {
            let outcome = timeout(limit(), connection.exchange(observed)).await??;
            if outcome == Outcome::NotProcessed {
                self.all.log.borrow_mut().repeated.push((self.kind, now_ms()));
                break;
            }
            self.record_success(began_ms, observed);
            if outcome == Outcome::Last {
                break;
            }
            pause().await;
            began_ms = now_ms();
        }
        Ok(())
    }

    fn record_success(&self, began_ms: u64, observed: &Observed) {
        let exchange = Exchange { kind: self.kind, began_ms, proxy: observed.proxy };
        self.all.log.borrow_mut().exchanges.push(exchange);
        let state = &mut self.all.states.borrow_mut()[self.index];
        (state.succeeded_ms, state.generation) = (Some(began_ms), observed.generation);
    }
}

async fn pause() {
    sleep(Duration::from_millis(rand::random_range(MAX_PAUSE_MS / 5..=MAX_PAUSE_MS))).await;
}
