//! Opens connections to backends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Http1, Watched};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES};
use crate::metrics::BackendFailure;
use crate::routing::{Backend, Group};

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    /// The group, whose protocol and TLS settings apply; `None` for a relay.
    pub group: Option<&'a Arc<Group>>,
    pub backend: &'a Arc<Backend>,
    pub address: SocketAddr,
    /// The request's host, if the group uses it as the server name.
    pub host: Option<&'a str>,
    pub timeout: Duration,
    /// The listener's `keep-header-case`.
    pub keeps_case: bool,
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

/// Applies `connect-timeout` to `open`, and records a failure against the backend.
pub(super) async fn attempt<T>(
    to: Destination<'_>,
    open: impl Future<Output = Result<T, Unopened>>,
) -> Result<T, Unopened> {
    within_timeout(to, open)
        .await
        .inspect_err(|Unopened { failure, cause }| to.failed(*failure, cause))
}

pub(super) async fn within_timeout<T>(
    to: Destination<'_>,
    open: impl Future<Output = Result<T, Unopened>>,
) -> Result<T, Unopened> {
    tokio::time::timeout(to.timeout, open).await.unwrap_or_else(|_| {
        Err(Unopened::because("the connection was not ready within `connect-timeout`"))
    })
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
        Ok(stream) => {
            to.host.into_iter().for_each(|host| to.backend.usability.set_accepted_host(host));
            Ok(Box::new(stream))
        }
        Err(error) => {
            let cause = format!("the TLS handshake failed: {error}");
            Err(Unopened { failure: BackendFailure::Tls, cause })
        }
    }
}

pub(super) async fn http1(to: Destination<'_>) -> Result<Http1, Unopened> {
    let mut builder = http1::Builder::new();
    builder.max_buf_size(BACKEND_BUFFER).max_header_size(HEADER_BYTES);
    builder.preserve_header_case(to.keeps_case).title_case_headers(to.keeps_case);
    let handshake = builder.handshake(TokioIo::new(stream(to).await?));
    let (sender, connection) = handshake.await.map_err(Unopened::because)?;
    let task = tokio::task::spawn_local(connection.with_upgrades()).abort_handle();
    Ok(Http1 { sender, task, host: to.host.map(Box::from), had_credentials: false })
}
