//! Accepts connections from other directors, authenticates them and dispatches their streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use holdfast_schema::cluster::DirectorId;
use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::dispatch::Dispatcher;
use super::error::{close, describe, reports_removal};
use super::link::Failure;
use super::metrics::{HandshakeFailure, add};
use super::network::Shared;
use super::registry::Entry;
use super::wire::{ALPN_JOIN, ALPN_PEER, HELLO_LEN, Hello, Purpose, kind, take_frame};
use super::{TrafficClass, heartbeat, join, request, snapshot, tls};
use crate::pki::{Fingerprint, inspect};

/// The maximum number of concurrent handshakes. When more than half of this number are in progress, a connecting peer
/// must first validate its address through a QUIC Retry.
const MAX_HANDSHAKES: usize = 64;

/// The timeout for the TLS handshake. The exchange of hello messages has a separate timeout of the same length.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of bytes read from a stream at once.
const READ_BYTES: usize = 256 << 10;

/// Accepts connections until the endpoint closes.
pub(super) async fn run(shared: Arc<Shared>, endpoint: Endpoint) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let log_throttle = Arc::new(Throttle::default());
    while let Some(incoming) = endpoint.accept().await {
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            shared.metrics.failed(HandshakeFailure::Busy);
            incoming.refuse();
            continue;
        };
        let busy = handshakes.available_permits() < MAX_HANDSHAKES / 2;
        if busy && !incoming.remote_address_validated() && incoming.may_retry() {
            // `retry` cannot fail here, because the peer's address has not been validated yet.
            let _ = incoming.retry();
            continue;
        }
        let task = {
            let (shared, log_throttle) = (shared.clone(), log_throttle.clone());
            async move {
                let from = incoming.remote_address();
                let result = admit(&shared, incoming).await;
                drop(permit);
                match result {
                    Ok(Admitted::Peer(entry)) => serve(shared, entry).await,
                    Ok(Admitted::Joiner(connection)) => join::serve(shared, connection).await,
                    Err(failure) => {
                        shared.metrics.failed(failure.reason);
                        if log_throttle.may_log(shared.now_ms()) {
                            tracing::warn!(%from, reason = failure.text, "refused a connection");
                        }
                    }
                }
            }
        };
        shared.spawn(&shared.peer_runtime, task);
    }
}

/// Limits the rate of log lines about refused connections to one per second, so that remote hosts cannot flood the log.
#[derive(Default)]
struct Throttle {
    next_ms: AtomicU64,
}

impl Throttle {
    fn may_log(&self, now_ms: u64) -> bool {
        let next_ms = self.next_ms.load(Ordering::Relaxed);
        now_ms >= next_ms
            && self
                .next_ms
                .compare_exchange(next_ms, now_ms + 1_000, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}

enum Admitted {
    Peer(Entry),
    Joiner(Connection),
}

/// Refuses a director that is not in the member list. The refusal is permanent only if the director was removed. If the
/// local cluster state does not show the director's ID as allocated yet, the director may be a new member that other
/// directors have already added.
fn refuse_unlisted(shared: &Shared, connection: &Connection, peer: DirectorId) -> Failure {
    let (code, text) = if shared.was_removed(peer) {
        shared.handler.former_member(peer);
        (close::GONE, format!("director {peer} was removed from the cluster"))
    } else {
        let text = format!("director {peer} is not in the member list of {}", shared.me);
        (close::NOT_ALLOWED, text)
    };
    connection.close(code, text.as_bytes());
    Failure { reason: HandshakeFailure::NotAMember, text }
}

/// Closes a connection with a reason, and returns the corresponding failure.
fn refuse(connection: &Connection, reason: HandshakeFailure, text: &str) -> Failure {
    let code = match reason {
        HandshakeFailure::Protocol => close::PROTOCOL,
        HandshakeFailure::Duplicate => close::DUPLICATE,
        _ => close::NOT_ALLOWED,
    };
    connection.close(code, text.as_bytes());
    Failure { reason, text: text.to_owned() }
}

async fn admit(shared: &Shared, incoming: Incoming) -> Result<Admitted, Failure> {
    let timed_out = || Failure {
        reason: HandshakeFailure::Timeout,
        text: "the handshake timed out".to_owned(),
    };
    let connecting = incoming.accept().map_err(|e| Failure::from_connection_error(&e))?;
    let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
        .await
        .map_err(|_| timed_out())?
        .map_err(|e| Failure::from_connection_error(&e))?;
    match tls::alpn(&connection).as_deref() {
        Some(ALPN_JOIN) => return Ok(Admitted::Joiner(connection)),
        Some(ALPN_PEER) => {}
        // TLS negotiates one of the two protocols or fails. This arm guards against a change in that behaviour.
        _ => {
            let text = "no application protocol was negotiated";
            return Err(refuse(&connection, HandshakeFailure::Protocol, text));
        }
    }
    let (peer, key) = identify(shared, &connection)?;
    if let Some(origin) =
        shared.registry.origin(peer).filter(|at| *at != connection.remote_address())
        && shared.liveness.lock().is_running(shared.now_ms(), peer)
    {
        let text = format!("the same director is already running at {origin}");
        return Err(refuse(&connection, HandshakeFailure::Duplicate, &text));
    }
    let hello = timeout(HANDSHAKE_TIMEOUT, exchange_hello(shared, &connection, peer));
    let purpose = hello.await.map_err(|_| {
        connection.close(close::PROTOCOL, b"timed out waiting for the hello");
        timed_out()
    })??;
    let entry = Entry { peer, key, purpose, accepted: true, connection };
    // Check the peer's key again, because the member list may have changed since `identify` read it.
    if !shared.registry.add(entry.clone(), || shared.pinned(peer) == Some(key)) {
        return Err(refuse_unlisted(shared, &entry.connection, peer));
    }
    Ok(Admitted::Peer(entry))
}

/// Identifies the peer by its certificate, and checks that its key is the key pinned for that director.
fn identify(
    shared: &Shared,
    connection: &Connection,
) -> Result<(DirectorId, Fingerprint), Failure> {
    let refuse = |reason, text: &str| refuse(connection, reason, text);
    let Some(certificate) = tls::certificate(connection) else {
        return Err(refuse(HandshakeFailure::NoCertificate, "the client presented no certificate"));
    };
    let facts = inspect(&certificate);
    let named = facts.as_ref().ok().and_then(|facts| facts.director);
    let (Ok(facts), Some((peer, cluster))) = (&facts, named) else {
        return Err(refuse(
            HandshakeFailure::WrongName,
            "the client certificate does not name a director",
        ));
    };
    if cluster != shared.cluster {
        let text =
            format!("the client certificate is for cluster {cluster}, not {}", shared.cluster);
        return Err(refuse(HandshakeFailure::WrongName, &text));
    }
    match shared.pinned(peer) {
        None => Err(refuse_unlisted(shared, connection, peer)),
        Some(pinned) if pinned != facts.key_fingerprint => {
            let text = format!("the client's key is not the one pinned for director {peer}");
            Err(refuse(HandshakeFailure::KeyNotPinned, &text))
        }
        Some(pinned) => Ok((peer, pinned)),
    }
}

/// Reads the peer's hello message and replies with this director's hello.
async fn exchange_hello(
    shared: &Shared,
    connection: &Connection,
    peer: DirectorId,
) -> Result<Purpose, Failure> {
    let lost = |e: quinn::ConnectionError| Failure::from_connection_error(&e);
    let (mut send, mut recv) = connection.accept_bi().await.map_err(lost)?;
    let bytes = recv.read_to_end(1 + HELLO_LEN).await.unwrap_or_default();
    let hello = match bytes.split_first() {
        Some((&kind::HELLO, hello)) => Hello::decode(hello).map_err(|e| e.to_string()),
        _ => Err("the stream does not start with a hello".to_owned()),
    };
    let purpose = match hello {
        Ok(hello) if hello.director == peer => hello.purpose,
        Ok(_) => {
            let text = "the hello and the client certificate name different directors";
            return Err(refuse(connection, HandshakeFailure::Protocol, text));
        }
        Err(cause) => {
            let text = format!("malformed hello: {cause}");
            return Err(refuse(connection, HandshakeFailure::Protocol, &text));
        }
    };
    let reply = Hello { director: shared.me, purpose }.encode();
    // A failed write means that the connection has ended, which the next read will report.
    let _ = send.write_all(&reply).await;
    let _ = send.finish();
    Ok(purpose)
}

/// Accepts the streams of an admitted peer until its connection ends.
async fn serve(shared: Arc<Shared>, entry: Entry) {
    let (peer, purpose, connection) = (entry.peer, entry.purpose, &entry.connection);
    add(&shared.metrics.accepted, 1);
    tracing::debug!(%peer, class = purpose.name(), "accepted a peer");
    if purpose != Purpose::Snapshot {
        shared.handler.connected();
    }
    if purpose == Purpose::Control {
        shared.liveness.lock().reconnected(peer);
        if let Ok(peer) = shared.peer(peer) {
            if peer.link(TrafficClass::Control).connection().is_none() {
                peer.suggest(connection.remote_address());
            }
            peer.redial_now();
        }
    }
    let channel =
        (purpose == Purpose::Control).then(|| shared.channels.open(peer, connection)).flatten();
    let close_reason = loop {
        tokio::select! {
            stream = connection.accept_uni() => match stream {
                Ok(stream) => {
                    channel.as_ref().inspect(|channel| channel.confirm());
                    let task = serve_uni_stream(shared.clone(), entry.clone(), stream);
                    shared.spawn(&shared.peer_runtime, task);
                }
                Err(close_reason) => break close_reason,
            },
            stream = connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    let task = serve_bi_stream(shared.clone(), entry.clone(), send, recv);
                    match purpose {
                        Purpose::Control => shared.spawn(&shared.peer_runtime, task),
                        _ => shared.spawn(&shared.handler_runtime, task),
                    };
                }
                Err(close_reason) => break close_reason,
            },
        }
    };
    shared.registry.remove(connection);
    if reports_removal(&close_reason) {
        shared.report_removal(peer);
    }
    tracing::debug!(%peer, class = purpose.name(), reason = describe(&close_reason), "a peer's connection ended");
}

/// Closes a connection after a protocol violation.
fn protocol_violation(shared: &Shared, entry: &Entry, reason: &str) {
    add(&shared.metrics.protocol_violations, 1);
    tracing::warn!(peer = %entry.peer, class = entry.purpose.name(), reason, "a peer violated the protocol");
    entry.connection.close(close::PROTOCOL, reason.as_bytes());
}

async fn serve_uni_stream(shared: Arc<Shared>, entry: Entry, mut stream: RecvStream) {
    let mut first = [0];
    if stream.read_exact(&mut first).await.is_err() {
        return;
    }
    let class = match entry.purpose {
        Purpose::Control => Some(TrafficClass::Control),
        Purpose::Log => Some(TrafficClass::Log),
        Purpose::Snapshot => None,
    };
    match (first[0], class) {
        (kind::HEARTBEAT, Some(TrafficClass::Control)) => {
            heartbeat::receive(&shared, &entry, stream).await
        }
        (kind::MESSAGES, Some(class)) => receive_messages(shared, entry, class, stream).await,
        (other, _) => protocol_violation(
            &shared,
            &entry,
            &format!("unexpected unidirectional stream of kind {other}"),
        ),
    }
}

async fn serve_bi_stream(
    shared: Arc<Shared>,
    entry: Entry,
    send: SendStream,
    mut recv: RecvStream,
) {
    let mut first = [0];
    if recv.read_exact(&mut first).await.is_err() {
        return;
    }
    match (first[0], entry.purpose) {
        (kind::REQUEST, Purpose::Control | Purpose::Log) => {
            request::serve(&shared, &entry, send, recv).await;
        }
        (kind::SNAPSHOT, Purpose::Snapshot) => {
            snapshot::receive(&shared, &entry, send, recv).await;
        }
        (other, _) => protocol_violation(
            &shared,
            &entry,
            &format!("unexpected bidirectional stream of kind {other}"),
        ),
    }
}

/// Reads the messages on a stream and passes them to the message handler, in order.
async fn receive_messages(
    shared: Arc<Shared>,
    entry: Entry,
    class: TrafficClass,
    mut stream: RecvStream,
) {
    let counters = shared.metrics.class(entry.purpose);
    let dispatcher = Dispatcher::start(&shared, entry.peer, class);
    let mut buffer = BytesMut::new();
    // A read error means that the connection has ended. The `serve` task reports the end of the connection.
    while let Ok(Some(chunk)) = stream.read_chunk(READ_BYTES, true).await {
        buffer.extend_from_slice(&chunk.bytes);
        loop {
            match take_frame(&mut buffer, shared.limits.max_message) {
                Ok(Some(message)) => {
                    add(&counters.messages_in, 1);
                    add(&counters.bytes_in, message.len() as u64);
                    dispatcher.dispatch(message).await;
                }
                Ok(None) => break,
                Err(malformed) => {
                    return protocol_violation(
                        &shared,
                        &entry,
                        &format!("malformed message: {malformed}"),
                    );
                }
            }
        }
    }
}
