//! Handles the messages that a PostgreSQL client sends before, or instead of, a TLS handshake.
//!
//! With `alpn = "postgresql"`, the proxy answers the request for TLS, and passes an unencrypted cancel request to up to
//! 16 backends. Newer clients encrypt their cancel requests, which then go to only one backend. Channel binding works
//! only if the server itself terminates TLS.

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::socket::Rewind;
use super::{Client, proxy_header};
use crate::pool::{self, Destination};
use crate::routing::Listener;

const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
/// The start of a cancel request. A process ID and its secret key follow.
const CANCEL_REQUEST: [u8; 8] = [0, 0, 0, 16, 0x04, 0xd2, 0x16, 0x2e];
/// The maximum number of backends that receive a cancel request.
const CANCELLED_BACKENDS: usize = 16;

/// Declines GSSAPI and accepts TLS. Returns `None` if no handshake follows.
pub(super) async fn negotiate(
    stream: &mut Rewind<TcpStream>,
    listener: &Listener,
    client: &Client,
) -> Option<()> {
    if stream.begins_with(&CANCEL_REQUEST).await? {
        let mut request = [0; 16];
        stream.read_exact(&mut request).await.ok()?;
        let header =
            proxy_header::build(listener.client_address, client.address, client.front).ok()?;
        cancel([&header[..], &request].concat().into(), listener, client).await;
        return None;
    }
    for (request, answer) in [(GSSENC_REQUEST, b"N"), (SSL_REQUEST, b"S")] {
        if stream.begins_with(&request).await? {
            stream.unread.advance(request.len());
            stream.write_all(answer).await.ok()?;
        }
    }
    Some(())
}

/// Sends a cancel request to every backend, because the request has no server name to route by. Only the backend that
/// issued the request's secret key acts on it.
async fn cancel(request: Bytes, listener: &Listener, client: &Client) {
    let backends = listener.backends_open_to(client.address.ip());
    let deliveries = backends.iter().take(CANCELLED_BACKENDS).map(async |backend| {
        let (address, timeout) =
            (listener.address_of(backend, client.front), listener.default.connect_timeout);
        let mut stream = pool::connect_tcp(Destination {
            group: None,
            backend,
            address,
            host: None,
            timeout,
            keeps_case: false,
        })
        .await
        .ok()?;
        stream.write_all(&request).await.ok()?;
        // Wait until the backend closes its connection. Closing the client's connection signals that the cancel request
        // was processed. If that happened too early, the request could cancel the client's next query.
        stream.read_u8().await.ok()
    });
    join_all(deliveries).await;
}
