//! Opens connections to backends.

use std::net::SocketAddr;
use std::time::Duration;

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Destination, Http1};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES};
use crate::metrics::BackendFailure;
use crate::routing::Backend;

pub(super) type Io = TokioIo<Box<dyn Stream>>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The reason why a connection could not be opened.
pub(super) struct Unopened(BackendFailure, String);

impl Unopened {
    pub fn because(cause: impl ToString) -> Unopened {
        Unopened(BackendFailure::Connect, cause.to_string())
    }
}

/// Applies `connect-timeout`, and reports a failure.
pub(super) async fn within_timeout<T>(
    backend: &Backend,
    timeout: Duration,
    open: impl Future<Output = Result<T, Unopened>>,
) -> Option<T> {
    let result = tokio::time::timeout(timeout, open).await;
    let result = result.unwrap_or_else(|_| {
        Err(Unopened::because("the connection was not ready within `connect-timeout`"))
    });
    result.map_err(|Unopened(failure, cause)| backend.failed(failure, &cause)).ok()
}

/// Opens a connection for a relay.
pub(crate) async fn connect_tcp(
    backend: &Backend,
    address: SocketAddr,
    timeout: Duration,
) -> Option<TcpStream> {
    within_timeout(backend, timeout, tcp(backend, address)).await
}

async fn tcp(backend: &Backend, address: SocketAddr) -> Result<TcpStream, Unopened> {
    let stream = TcpStream::connect(address).await;
    let stream = stream
        .map_err(|error| Unopened::because(format!("cannot connect to {address}: {error}")))?;
    stream.set_nodelay(true).map_err(Unopened::because)?;
    backend.metrics.connected();
    Ok(stream)
}

pub(super) async fn stream(to: Destination<'_>) -> Result<Io, Unopened> {
    let stream = tcp(to.backend, to.address).await?;
    let Some(tls) = &to.group.tls else { return Ok(TokioIo::new(Box::new(stream))) };
    match tls.connect(to.address.ip(), stream).await {
        Ok(stream) => Ok(TokioIo::new(Box::new(stream))),
        Err(error) => {
            Err(Unopened(BackendFailure::Tls, format!("the TLS handshake failed: {error}")))
        }
    }
}

pub(super) async fn http1(to: Destination<'_>) -> Result<Http1, Unopened> {
    let mut builder = http1::Builder::new();
    builder.max_buf_size(BACKEND_BUFFER).max_header_size(HEADER_BYTES);
    let handshake = builder.handshake(stream(to).await?);
    let (sender, connection) = handshake.await.map_err(Unopened::because)?;
    let task = tokio::task::spawn_local(connection.with_upgrades()).abort_handle();
    Ok(Http1 { sender, task })
}
