//! Opens connections to backends.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Destination, Http1};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES, STREAMS};
use crate::metrics::BackendFailure;
use crate::request::Upload;
use crate::routing::Backend;
use crate::server::LocalExecutor;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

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

async fn stream(to: Destination<'_>) -> Result<TokioIo<Box<dyn Stream>>, BackendFailure> {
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

/// Opens an HTTP/2 connection, which keeps `max_streams` up to date.
pub(super) async fn http2(
    to: Destination<'_>,
    max_streams: &Rc<Cell<usize>>,
) -> Result<http2::SendRequest<Upload>, BackendFailure> {
    let mut builder = http2::Builder::new(LocalExecutor);
    builder
        .initial_max_send_streams(max_streams.get())
        .max_header_list_size(HEADER_BYTES as u32)
        .max_send_buf_size(BACKEND_BUFFER)
        .initial_stream_window_size(BACKEND_BUFFER as u32)
        // Every stream can fill its window, so that slow clients cannot block the others.
        .initial_connection_window_size(2 * STREAMS * BACKEND_BUFFER as u32);
    let handshake = builder.handshake(stream(to).await?);
    let (sender, mut connection) = handshake.await.map_err(|_| BackendFailure::Connect)?;
    let max_streams = max_streams.clone();
    tokio::task::spawn_local(poll_fn(move |cx| {
        max_streams.set(connection.current_max_send_streams().clamp(1, STREAMS as usize));
        Pin::new(&mut connection).poll(cx)
    }));
    Ok(sender)
}
