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

/// Opens a connection for a relay, and counts the outcome.
pub(crate) async fn connect_tcp(
    backend: &Backend,
    address: SocketAddr,
    timeout: Duration,
) -> Result<TcpStream, BackendFailure> {
    let result = tokio::time::timeout(timeout, tcp(backend, address)).await;
    result
        .unwrap_or(Err(BackendFailure::Connect))
        .inspect_err(|failure| backend.metrics.failed(*failure))
}

async fn tcp(backend: &Backend, address: SocketAddr) -> Result<TcpStream, BackendFailure> {
    let stream = TcpStream::connect(address).await.and_then(|stream| {
        stream.set_nodelay(true)?;
        Ok(stream)
    });
    let stream = stream.map_err(|error| {
        tracing::debug!("cannot connect to backend {address}: {error}");
        BackendFailure::Connect
    })?;
    backend.metrics.connected();
    Ok(stream)
}

pub(super) async fn stream(to: Destination<'_>) -> Result<Io, BackendFailure> {
    let stream = tcp(to.backend, to.address).await?;
    let Some(tls) = &to.group.tls else { return Ok(TokioIo::new(Box::new(stream))) };
    match tls.connect(to.address.ip(), stream).await {
        Ok(stream) => Ok(TokioIo::new(Box::new(stream))),
        Err(error) => {
            tracing::debug!("the TLS handshake with backend {} failed: {error}", to.address);
            Err(BackendFailure::Tls)
        }
    }
}

pub(super) async fn http1(to: Destination<'_>) -> Result<Http1, BackendFailure> {
    let mut builder = http1::Builder::new();
    builder.max_buf_size(BACKEND_BUFFER).max_header_size(HEADER_BYTES);
    let handshake = builder.handshake(stream(to).await?);
    let (sender, connection) = handshake.await.map_err(|_| BackendFailure::Connect)?;
    let task = tokio::task::spawn_local(connection.with_upgrades()).abort_handle();
    Ok(Http1 { sender, task })
}
