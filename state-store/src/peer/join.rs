//! Sends and serves requests to join the cluster. A join request is the only request that a peer without a certificate
//! may send.
//!
//! A QUIC connection with the protocol `hf-join/1` has one bidirectional stream, which carries the join request and the
//! cluster's answer. This module does not interpret their contents. It only limits their size, rate and concurrency.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, Endpoint, VarInt};
use tokio::time::{Instant, timeout, timeout_at};

use super::error::{JoinError, close, describe};
use super::metrics::{HandshakeFailure, add};
use super::network::Shared;
use super::verify::{any_director, pinned_key};
use super::{PeerInfo, tls};
use crate::pki::{JoinToken, director_name};

/// The maximum size of a join request, in bytes.
pub const MAX_REQUEST_BYTES: usize = 64 << 10;

/// The maximum size of the answer to a join request, which holds the cluster's state.
const MAX_RESPONSE_BYTES: usize = holdfast_schema::config::limits::STATE_BYTES;

/// How long a joining director may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the cluster may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the close frame to be sent before dropping the socket.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Serves the connection of one joining director.
pub(super) async fn serve(shared: Arc<Shared>, connection: Connection) {
    let from = connection.remote_address();
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(1));
    let within_rate = shared.join_pacer.lock().try_take(shared.now(), 1);
    let (true, Ok(_permit)) = (within_rate, shared.joins.try_acquire()) else {
        shared.metrics.failed(HandshakeFailure::Busy);
        connection.close(close::BUSY, b"too many join requests; try again in a moment");
        return;
    };
    let request = timeout(REQUEST_TIMEOUT, async {
        let (send, mut recv) = connection.accept_bi().await.ok()?;
        let request = recv.read_to_end(MAX_REQUEST_BYTES).await.ok()?;
        Some((send, request))
    });
    let Ok(Some((mut send, request))) = request.await else {
        shared.metrics.failed(HandshakeFailure::Protocol);
        connection.close(close::PROTOCOL, b"the join request was too large or timed out");
        return;
    };
    tracing::info!(%from, "received a join request");
    // The handler may take locks and wait for the cluster, so it must not run on this thread.
    let handler = shared.handler.clone();
    let answer =
        shared.handler_runtime.spawn(async move { handler.join(from, request.into()).await });
    let Ok(Ok(answer)) = timeout(RESPONSE_TIMEOUT, answer).await else {
        connection.close(close::BUSY, b"the cluster did not answer in time; try again");
        return;
    };
    add(&shared.metrics.joins, 1);
    if send.write_all(&answer).await.is_ok() && send.finish().is_ok() {
        // The joining director closes the connection when it has read the whole answer.
        let _ = timeout(REQUEST_TIMEOUT, connection.closed()).await;
    }
    connection.close(close::DONE, b"");
}

/// Sends the join request to each member that `token` lists until one answers, and returns that answer. A member is
/// trusted only if it presents the CA that the token names. This function must be called within a tokio runtime.
pub async fn join(
    token: &JoinToken,
    request: Bytes,
    deadline: Duration,
) -> Result<Bytes, JoinError> {
    if request.len() > MAX_REQUEST_BYTES {
        return Err(JoinError::TooLarge { bytes: request.len(), limit: MAX_REQUEST_BYTES });
    }
    let until = Instant::now() + deadline;
    let mut failures = Vec::new();
    for &address in &token.addresses {
        let attempt = timeout_at(until, send_request(token, address, &request)).await;
        match attempt.unwrap_or_else(|_| Err("timed out".to_owned())) {
            Ok(answer) => return Ok(answer),
            Err(cause) => {
                tracing::warn!(%address, cause, "the join request to a member failed");
                failures.push((address, cause));
            }
        }
    }
    Err(JoinError::Unreachable(failures))
}

/// Whether a server with the member's key is running at the member's address.
pub async fn is_running(member: &PeerInfo) -> bool {
    let dial = async {
        let endpoint = socket(member.address).ok()?;
        let config =
            tls::anonymous_client(pinned_key(member.key_fingerprint, Arc::default())).ok()?;
        // The TLS server name is irrelevant, because the verifier identifies the member by its known public key.
        let connection =
            endpoint.connect_with(config, member.address, "director").ok()?.await.ok()?;
        connection.close(close::DONE, b"");
        let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        Some(())
    };
    matches!(timeout(CONNECT_TIMEOUT, dial).await, Ok(Some(())))
}

/// Opens a client endpoint in the address family of `to`.
fn socket(to: SocketAddr) -> std::io::Result<Endpoint> {
    let any: SocketAddr = match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    Endpoint::client(any)
}

async fn send_request(
    token: &JoinToken,
    address: SocketAddr,
    request: &[u8],
) -> Result<Bytes, String> {
    let endpoint = socket(address).map_err(|e| format!("cannot create a socket: {e}"))?;
    let verifier = any_director(token.cluster, token.authority);
    let config = tls::anonymous_client(verifier).map_err(|e| e.to_string())?;
    // The ID of the director at this address is unknown, so the verifier accepts any director of the cluster.
    let name = director_name(Default::default(), token.cluster);
    let connecting = endpoint.connect_with(config, address, &name).map_err(|e| e.to_string())?;
    let connection = timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(|_| "no response from this address".to_owned())?
        .map_err(|e| describe(&e))?;
    let describe_error = |e: &dyn std::fmt::Display| {
        connection.close_reason().map_or_else(|| e.to_string(), |reason| describe(&reason))
    };
    let answer = async {
        let (mut send, mut recv) = connection.open_bi().await.map_err(|e| describe_error(&e))?;
        send.write_all(request).await.map_err(|e| describe_error(&e))?;
        send.finish().map_err(|e| describe_error(&e))?;
        recv.read_to_end(MAX_RESPONSE_BYTES).await.map_err(|e| describe_error(&e))
    };
    let answer = answer.await;
    connection.close(close::DONE, b"");
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    answer.map(Bytes::from)
}
