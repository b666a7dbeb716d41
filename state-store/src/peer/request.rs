//! Sends and serves requests between directors. Each request uses one bidirectional stream and carries its deadline.

use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use quinn::{RecvStream, SendStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::TrafficClass;
use super::error::{NetError, describe};
use super::metrics::add;
use super::network::Shared;
use super::registry::Entry;
use super::wire::{REQUEST_HEADER_LEN, request_header, status};

/// How long a request waits for the connection to be established.
const CONNECT_GRACE: Duration = Duration::from_millis(250);

/// Maximum time for handling one request, regardless of the requester's deadline.
const MAX_DEADLINE: Duration = Duration::from_secs(120);

/// The size of the largest request that may be decoded directly on the `hf-peers` thread.
const MAX_DIRECT_BYTES: usize = 16 << 10;

pub(super) async fn send(
    shared: &Shared,
    to: DirectorId,
    class: TrafficClass,
    body: Bytes,
    deadline: Duration,
) -> Result<Bytes, NetError> {
    let limit = shared.limits.max_message;
    if body.len() > limit {
        return Err(NetError::TooLarge { item: "a request", bytes: body.len(), limit });
    }
    let peer = shared.peer(to)?;
    let link = peer.link(class);
    let answer = timeout(deadline, async {
        let Some(connection) = link.connected(CONNECT_GRACE).await else {
            let cause = link.error().unwrap_or_else(|| "no connection".to_owned());
            return Err(NetError::NotConnected { peer: to, cause });
        };
        let broken = |e: &dyn std::fmt::Display| NetError::Broken {
            peer: to,
            cause: connection.close_reason().map_or_else(|| e.to_string(), |r| describe(&r)),
        };
        let (mut send, mut recv) = connection.open_bi().await.map_err(|e| broken(&e))?;
        let counters = shared.metrics.class(class.into());
        add(&counters.messages_out, 1);
        add(&counters.bytes_out, body.len() as u64);
        let deadline_ms = deadline.as_millis().try_into().unwrap_or(u32::MAX);
        let header = request_header(deadline_ms, body.len());
        send.write_all_chunks(&mut [header, body]).await.map_err(|e| broken(&e))?;
        send.finish().map_err(|e| broken(&e))?;
        recv.read_to_end(limit + 1).await.map_err(|e| broken(&e))
    });
    let Ok(answer) = answer.await else {
        add(&shared.metrics.request_timeouts, 1);
        return Err(NetError::Timeout { peer: to, operation: "its response", after: deadline });
    };
    let answer = Bytes::from(answer?);
    match answer.first() {
        Some(&status::OK) => Ok(answer.slice(1..)),
        Some(&status::ERROR) => {
            let cause = String::from_utf8_lossy(&answer[1..]).into_owned();
            Err(NetError::Refused { peer: to, cause })
        }
        _ => Err(NetError::Protocol {
            peer: to,
            cause: "the response has no status byte".to_owned(),
        }),
    }
}

/// Answers a request at once if the handler can. Otherwise spawns a task, which is aborted if this future is dropped.
async fn handle(shared: &Shared, from: DirectorId, body: Bytes) -> Option<Bytes> {
    if body.len() <= MAX_DIRECT_BYTES
        && let Some(answer) = shared.handler.try_request(from, &body)
    {
        return Some(answer);
    }
    let (handler, mut task) = (shared.handler.clone(), JoinSet::new());
    task.spawn_on(async move { handler.request(from, body).await }, &shared.handler_runtime);
    task.join_next().await?.ok()
}

pub(super) async fn serve(
    shared: &Shared,
    entry: &Entry,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let limit = shared.limits.max_message;
    let mut header = [0; REQUEST_HEADER_LEN];
    if recv.read_exact(&mut header).await.is_err() {
        return;
    }
    let [a, b, c, d, e, f, g, h] = header;
    let deadline = Duration::from_millis(u32::from_be_bytes([a, b, c, d]).into()).min(MAX_DEADLINE);
    let length = u32::from_be_bytes([e, f, g, h]) as usize;
    let reply = async {
        if length > limit {
            return Err(format!("a request of {length} bytes exceeds the limit of {limit}"));
        }
        let body =
            recv.read_to_end(length).await.map_err(|e| format!("cannot read the request: {e}"))?;
        if body.len() != length {
            return Err("the request is truncated".to_owned());
        }
        let counters = shared.metrics.class(entry.purpose);
        add(&counters.messages_in, 1);
        add(&counters.bytes_in, length as u64);
        let answer =
            handle(shared, entry.peer, body.into()).await.ok_or("the request was aborted")?;
        if answer.len() > limit {
            let bytes = answer.len();
            return Err(format!("a response of {bytes} bytes exceeds the limit of {limit}"));
        }
        Ok(answer)
    };
    let reply = timeout(deadline, reply).await;
    let reply = reply.unwrap_or_else(|_| Err("the request's deadline expired".to_owned()));
    let mut chunks = match reply {
        Ok(answer) => [Bytes::from_static(&[status::OK]), answer],
        Err(cause) => [Bytes::from_static(&[status::ERROR]), cause.into_bytes().into()],
    };
    // Ignore write errors, because they mean that the requester has gone away and needs no response.
    if send.write_all_chunks(&mut chunks).await.is_ok() {
        let _ = send.finish();
    }
}
