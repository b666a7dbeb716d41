//! Opens connections to backends, and probes a backend that has refused a connection until it accepts one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::config::BackendProtocol;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Http1, Watched, http2};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES};
use crate::metrics::BackendFailure;
use crate::routing::{Backend, Group};

/// The time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The backend to connect to.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    /// The group, whose protocol and TLS settings apply. A relay has none.
    pub group: Option<&'a Arc<Group>>,
    pub backend: &'a Arc<Backend>,
    pub address: SocketAddr,
    /// The request's host, if the group uses it as the server name.
    pub host: Option<&'a str>,
    pub timeout: Duration,
}

/// The reason why a connection could not be opened.
pub(crate) struct Unopened {
    failure: BackendFailure,
    pub cause: String,
}

impl Unopened {
    pub(super) fn because(cause: impl ToString) -> Unopened {
        Unopened { failure: BackendFailure::Connect, cause: cause.to_string() }
    }
}

/// Applies `connect-timeout` to `open`, and reports a failure.
pub(super) async fn attempt<T>(
    to: Destination<'_>,
    open: impl Future<Output = Result<T, Unopened>>,
) -> Result<T, Unopened> {
    within_timeout(to, open).await.inspect_err(|Unopened { failure, cause }| {
        to.backend.failed(*failure, cause);
        start_probing(to);
    })
}

async fn within_timeout<T>(
    to: Destination<'_>,
    open: impl Future<Output = Result<T, Unopened>>,
) -> Result<T, Unopened> {
    tokio::time::timeout(to.timeout, open).await.unwrap_or_else(|_| {
        Err(Unopened::because("the connection was not ready within `connect-timeout`"))
    })
}

/// Keeps the backend's usability current while no requests arrive.
fn start_probing(to: Destination<'_>) {
    if !to.backend.usability.begin_probing() {
        return;
    }
    // A client chooses its host, so a handshake that fails with this name does not show that the backend is unusable.
    let group = to.group.filter(|_| to.host.is_none()).cloned();
    let (backend, address, timeout) = (to.backend.clone(), to.address, to.timeout);
    tokio::task::spawn_local(async move {
        let to =
            Destination { group: group.as_ref(), backend: &backend, address, host: None, timeout };
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if !backend.usability.continue_probing() {
                return;
            }
            let opened = match to.group.map(|group| group.protocol) {
                Some(BackendProtocol::Http2) => {
                    within_timeout(to, http2::Open::connect(to)).await.map(drop)
                }
                _ => within_timeout(to, stream(to)).await.map(drop),
            };
            backend.usability.record_probe(opened.err().map(|unopened| unopened.cause));
        }
    });
}

/// Opens a connection for a relay.
pub(crate) async fn connect_tcp(to: Destination<'_>) -> Result<Watched, Unopened> {
    attempt(to, tcp(to)).await
}

async fn tcp(to: Destination<'_>) -> Result<Watched, Unopened> {
    let stream = TcpStream::connect(to.address).await.and_then(Watched::new);
    let stream = stream
        .map_err(|error| Unopened::because(format!("cannot connect to {}: {error}", to.address)))?;
    to.backend.metrics.connected();
    Ok(stream)
}

pub(super) async fn stream(to: Destination<'_>) -> Result<Box<dyn Stream>, Unopened> {
    let stream = tcp(to).await?;
    let Some(tls) = to.group.and_then(|group| group.tls.as_ref()) else {
        return Ok(Box::new(stream));
    };
    match tls.connect(to.address.ip(), to.host, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => {
            let cause = format!("the TLS handshake failed: {error}");
            Err(Unopened { failure: BackendFailure::Tls, cause })
        }
    }
}

pub(super) async fn http1(to: Destination<'_>) -> Result<Http1, Unopened> {
    let mut builder = http1::Builder::new();
    builder.max_buf_size(BACKEND_BUFFER).max_header_size(HEADER_BYTES);
    let handshake = builder.handshake(TokioIo::new(stream(to).await?));
    let (sender, connection) = handshake.await.map_err(Unopened::because)?;
    let task = tokio::task::spawn_local(connection.with_upgrades()).abort_handle();
    Ok(Http1 { sender, task, host: to.host.map(Box::from) })
}
