//! Transfers Raft snapshots between directors. Each transfer uses its own connection, is rate-limited, and ends with a
//! response from the receiver.
//!
//! A transfer uses one bidirectional stream. The sender writes one byte that marks the stream as a snapshot, then the
//! header and the chunks, and finally [`SNAPSHOT_END`] in place of a chunk length. The header and each chunk are
//! prefixed with their length. The response is a status byte, followed by a message if the status is an error.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use holdfast_schema::cluster::DirectorId;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use super::error::{NetError, close, describe};
use super::link::dial_once;
use super::metrics::{NetMetrics, add};
use super::network::Shared;
use super::registry::Entry;
use super::wire::{Purpose, SNAPSHOT_END, kind, status};

/// The maximum chunk size on the wire, in bytes. Larger chunks are split.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A transfer fails when it makes no progress for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the receiver may take to answer after the last chunk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum size of the response, in bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 10;

pub(super) async fn send<S>(
    shared: &Shared,
    to: DirectorId,
    header: Bytes,
    chunks: S,
) -> Result<(), NetError>
where
    S: Stream<Item = Result<Bytes, String>> + Send,
{
    let limit = shared.limits.max_message;
    if header.len() > limit {
        let bytes = header.len();
        return Err(NetError::TooLarge { item: "a snapshot's header", bytes, limit });
    }
    let info = shared.peer(to)?.info.clone();
    // The semaphore is never closed, so this cannot fail.
    let _permit = shared.snapshots_out.acquire().await;
    let connection = dial_once(shared, &info, Purpose::Snapshot).await?;
    let result = transfer(shared, to, &connection, header, chunks).await;
    shared.registry.remove(&connection);
    connection.close(close::DONE, b"");
    result
}

async fn transfer<S>(
    shared: &Shared,
    to: DirectorId,
    connection: &Connection,
    header: Bytes,
    chunks: S,
) -> Result<(), NetError>
where
    S: Stream<Item = Result<Bytes, String>> + Send,
{
    let broken = |e: &dyn std::fmt::Display| NetError::Broken {
        peer: to,
        cause: connection.close_reason().map_or_else(|| e.to_string(), |r| describe(&r)),
    };
    let (mut send, mut recv) = connection.open_bi().await.map_err(|e| broken(&e))?;
    let written = write(shared, to, &mut send, header, chunks).await;
    match written {
        Ok(()) => {}
        // The receiver stopped the stream. The receiver's response gives the reason.
        Err(WriteFailure::StoppedByReceiver) => {}
        Err(WriteFailure::Other(error)) => {
            // Reset the stream so that a partial snapshot is not mistaken for a complete one.
            let _ = send.reset(VarInt::from_u32(0));
            return Err(error);
        }
    }
    let answer = timeout(RESPONSE_TIMEOUT, recv.read_to_end(MAX_RESPONSE_BYTES + 1));
    let timed_out = |_| NetError::Timeout {
        peer: to,
        operation: "installing a snapshot",
        after: RESPONSE_TIMEOUT,
    };
    let answer = answer.await.map_err(timed_out)?.map_err(|e| broken(&e))?;
    match answer.split_first() {
        Some((&status::OK, [])) => Ok(()),
        Some((&status::ERROR, cause)) => {
            let cause = String::from_utf8_lossy(cause).into_owned();
            Err(NetError::Refused { peer: to, cause })
        }
        _ => {
            let cause = "the snapshot response has no status byte".to_owned();
            Err(NetError::Protocol { peer: to, cause })
        }
    }
}

enum WriteFailure {
    StoppedByReceiver,
    Other(NetError),
}

async fn write<S>(
    shared: &Shared,
    to: DirectorId,
    send: &mut SendStream,
    header: Bytes,
    chunks: S,
) -> Result<(), WriteFailure>
where
    S: Stream<Item = Result<Bytes, String>> + Send,
{
    let counters = shared.metrics.class(Purpose::Snapshot);
    let mut first = BytesMut::with_capacity(5);
    first.put_u8(kind::SNAPSHOT);
    first.put_u32(header.len() as u32);
    write_chunks(to, send, &mut [first.freeze(), header]).await?;
    let mut chunks = pin!(chunks);
    while let Some(chunk) = chunks.next().await {
        let mut chunk = chunk.map_err(|cause| WriteFailure::Other(NetError::Source(cause)))?;
        while !chunk.is_empty() {
            let fragment = chunk.split_to(chunk.len().min(MAX_CHUNK_BYTES));
            let length = fragment.len();
            let wait = shared.snapshot_pacer.lock().reserve(shared.now(), length as u64);
            tokio::time::sleep(wait).await;
            let length_prefix = Bytes::copy_from_slice(&(length as u32).to_be_bytes());
            write_chunks(to, send, &mut [length_prefix, fragment]).await?;
            add(&counters.messages_out, 1);
            add(&counters.bytes_out, length as u64);
        }
    }
    let end = Bytes::copy_from_slice(&SNAPSHOT_END.to_be_bytes());
    write_chunks(to, send, &mut [end]).await?;
    // `finish` fails only if the receiver stopped the stream. The receiver's response then gives the reason.
    let _ = send.finish();
    Ok(())
}

async fn write_chunks(
    to: DirectorId,
    send: &mut SendStream,
    chunks: &mut [Bytes],
) -> Result<(), WriteFailure> {
    let timed_out = || NetError::Timeout {
        peer: to,
        operation: "receiving a snapshot chunk",
        after: PROGRESS_TIMEOUT,
    };
    match timeout(PROGRESS_TIMEOUT, send.write_all_chunks(chunks)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(quinn::WriteError::Stopped(_))) => Err(WriteFailure::StoppedByReceiver),
        Ok(Err(quinn::WriteError::ConnectionLost(lost))) => {
            Err(WriteFailure::Other(NetError::Broken { peer: to, cause: describe(&lost) }))
        }
        Ok(Err(other)) => {
            Err(WriteFailure::Other(NetError::Broken { peer: to, cause: other.to_string() }))
        }
        Err(_) => Err(WriteFailure::Other(timed_out())),
    }
}

/// Reads the chunks of an incoming snapshot.
#[derive(Debug)]
pub struct SnapshotReader {
    from: DirectorId,
    stream: RecvStream,
    metrics: Arc<NetMetrics>,
    complete: bool,
}

impl SnapshotReader {
    /// Returns the next chunk, which is never empty, or `None` after the last chunk. A truncated snapshot results in an
    /// error, never in `None`. The data may be split into chunks differently than the sender split it.
    pub async fn next(&mut self) -> Result<Option<Bytes>, NetError> {
        if self.complete {
            return Ok(None);
        }
        let from = self.from;
        let timed_out = NetError::Timeout {
            peer: from,
            operation: "sending the next snapshot chunk",
            after: PROGRESS_TIMEOUT,
        };
        let chunk = timeout(PROGRESS_TIMEOUT, self.chunk()).await.map_err(|_| timed_out)??;
        match &chunk {
            None => self.complete = true,
            Some(chunk) => {
                let counters = self.metrics.class(Purpose::Snapshot);
                add(&counters.messages_in, 1);
                add(&counters.bytes_in, chunk.len() as u64);
            }
        }
        Ok(chunk)
    }

    async fn chunk(&mut self) -> Result<Option<Bytes>, NetError> {
        let peer = self.from;
        let length = match read_u32(&mut self.stream, peer).await? {
            SNAPSHOT_END => return Ok(None),
            length => length as usize,
        };
        if length == 0 || length > MAX_CHUNK_BYTES {
            let cause = format!("invalid snapshot chunk size of {length} bytes");
            return Err(NetError::Protocol { peer, cause });
        }
        read_bytes(&mut self.stream, length, peer).await.map(Some)
    }
}

fn read_error(peer: DirectorId, error: &quinn::ReadExactError) -> NetError {
    let cause = match error {
        quinn::ReadExactError::FinishedEarly(_) => "the snapshot is truncated".to_owned(),
        quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(lost)) => describe(lost),
        other => other.to_string(),
    };
    NetError::Broken { peer, cause }
}

async fn read_u32(stream: &mut RecvStream, peer: DirectorId) -> Result<u32, NetError> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes).await.map_err(|e| read_error(peer, &e))?;
    Ok(u32::from_be_bytes(bytes))
}

async fn read_bytes(
    stream: &mut RecvStream,
    length: usize,
    peer: DirectorId,
) -> Result<Bytes, NetError> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.map_err(|e| read_error(peer, &e))?;
    Ok(bytes.into())
}

pub(super) async fn receive(
    shared: &Shared,
    entry: &Entry,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let (from, limit) = (entry.peer, shared.limits.max_message);
    let result = async {
        let _permit = shared.snapshots_in.acquire().await;
        let header = async {
            let length = read_u32(&mut recv, from).await? as usize;
            if length > limit {
                let item = "a snapshot's header";
                return Err(NetError::TooLarge { item, bytes: length, limit });
            }
            read_bytes(&mut recv, length, from).await
        };
        let header = timeout(PROGRESS_TIMEOUT, header).await;
        let header = header
            .map_err(|_| "timed out waiting for the header".to_owned())?
            .map_err(|e| e.to_string())?;
        let metrics = shared.metrics.clone();
        let reader = SnapshotReader { from, stream: recv, metrics, complete: false };
        shared.handler.snapshot(from, header, reader).await
    };
    let result = result.await;
    let answer = match result {
        Ok(()) => {
            add(&shared.metrics.snapshots_in, 1);
            vec![status::OK]
        }
        Err(cause) => {
            tracing::warn!(%from, reason = cause, "a snapshot was not installed");
            let mut answer = vec![status::ERROR];
            answer.extend_from_slice(&cause.as_bytes()[..cause.len().min(MAX_RESPONSE_BYTES)]);
            answer
        }
    };
    if send.write_all(&answer).await.is_ok() {
        let _ = send.finish();
    }
}
