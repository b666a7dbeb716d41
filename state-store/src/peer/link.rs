//! Sends messages to other directors. For each peer and traffic class there is a *link*: a message queue, and a task
//! that keeps the connection up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, VarInt};
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::error::{NetError, close, close_code, describe, failed_in_tls, reports_removal};
use super::metrics::{HandshakeFailure, add};
use super::network::Shared;
use super::queue::SendQueue;
use super::registry::Entry;
use super::verify::pinned_key;
use super::wire::{HELLO_LEN, Hello, Purpose, kind};
use super::{PeerInfo, TrafficClass, successor};
use crate::pki::director_name;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long one attempt to connect may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The minimum duration of a connection attempt. After this time, an incoming connection from the peer makes us
/// abandon the attempt and start a new one.
const ATTEMPT_MIN: Duration = Duration::from_millis(200);
/// If a connection lasted this long, the backoff between connection attempts is reset to its minimum.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Messages that have waited longer than this for a connection are dropped.
const STALE_AFTER: Duration = Duration::from_secs(2);
/// The approximate number of bytes written to a stream at once.
const BATCH_BYTES: usize = 256 << 10;
/// Messages of up to this many bytes are copied into one buffer instead of being written one by one.
const SMALL_MESSAGE_BYTES: usize = 8 << 10;

impl From<TrafficClass> for Purpose {
    fn from(class: TrafficClass) -> Purpose {
        match class {
            TrafficClass::Control => Purpose::Control,
            TrafficClass::Log => Purpose::Log,
        }
    }
}

/// A member and our two persistent connections to it.
pub(super) struct Peer {
    pub(super) info: PeerInfo,
    /// The address at which the member was seen, if it differs from the recorded one.
    suggested: Mutex<Option<SocketAddr>>,
    links: [Arc<Link>; 2],
    tasks: [AbortHandle; 2],
}

impl Peer {
    pub(super) fn start(shared: &Arc<Shared>, info: PeerInfo) -> Arc<Peer> {
        let start = |class: TrafficClass| {
            let (limits, runtime) = match class {
                TrafficClass::Control => (shared.limits.control_queue, &shared.peer_runtime),
                TrafficClass::Log => (shared.limits.log_queue, &shared.handler_runtime),
            };
            let link = Arc::new(Link {
                class,
                queue: SendQueue::new(limits),
                connection: watch::Sender::new(None),
                error: Mutex::new(Some("not dialled yet".to_owned())),
                redial: Notify::new(),
                stopped: AtomicBool::new(false),
            });
            let task = shared.spawn(runtime, run(shared.clone(), link.clone(), info.clone()));
            (link, task)
        };
        let ((control, control_task), (log, log_task)) =
            (start(TrafficClass::Control), start(TrafficClass::Log));
        Arc::new(Peer {
            info,
            suggested: Mutex::new(None),
            links: [control, log],
            tasks: [control_task, log_task],
        })
    }

    pub(super) fn link(&self, class: TrafficClass) -> &Arc<Link> {
        &self.links[class as usize]
    }

    /// The address at which the member is dialled.
    pub(super) fn address(&self) -> SocketAddr {
        self.suggested.lock().unwrap_or(self.info.address)
    }

    /// Dials at once. Called when the peer has connected to us, which shows that it is reachable.
    pub(super) fn redial_now(&self) {
        self.links.iter().for_each(|link| link.redial.notify_one());
    }

    /// Dials the peer at `address` instead of its recorded address, until a connection attempt fails.
    pub(super) fn suggest(&self, address: SocketAddr) {
        let new = Some(address).filter(|address| *address != self.info.address);
        if std::mem::replace(&mut *self.suggested.lock(), new) != new {
            self.redial_now();
        }
    }

    /// Closes both connections and stops dialling.
    pub(super) fn stop(&self, code: VarInt, reason: &str) {
        self.tasks.iter().for_each(AbortHandle::abort);
        for link in &self.links {
            link.stopped.store(true, Ordering::SeqCst);
            if let Some(connection) = link.connection.send_replace(None) {
                connection.close(code, reason.as_bytes());
            }
        }
    }
}

/// One persistent connection to a peer, and the messages queued for it.
pub(super) struct Link {
    pub(super) class: TrafficClass,
    pub(super) queue: SendQueue,
    connection: watch::Sender<Option<Connection>>,
    error: Mutex<Option<String>>,
    redial: Notify,
    stopped: AtomicBool,
}

impl Link {
    /// The connection, if it is established.
    pub(super) fn connection(&self) -> Option<Connection> {
        self.connection.borrow().clone()
    }

    /// The latest failure, if the connection is down.
    pub(super) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Returns the connection, waiting up to `grace` for it to be established.
    pub(super) async fn connected(&self, grace: Duration) -> Option<Connection> {
        let mut watch = self.connection.subscribe();
        let waited = timeout(grace, watch.wait_for(Option::is_some)).await;
        waited.ok()?.ok()?.clone()
    }

    fn publish(&self, connection: Connection) {
        *self.error.lock() = None;
        self.connection.send_replace(Some(connection.clone()));
        // Another thread may have called `Peer::stop` before the connection was stored, and then missed the connection.
        if self.stopped.load(Ordering::SeqCst) {
            self.connection.send_replace(None);
            connection.close(close::REMOVED, b"removed from the cluster");
        }
    }

    fn set_disconnected(&self, error: String) {
        self.connection.send_replace(None);
        *self.error.lock() = Some(error);
    }
}

/// The reason why a connection attempt failed, as a metric label and as a description.
pub(super) struct Failure {
    pub(super) reason: HandshakeFailure,
    pub(super) text: String,
}

impl Failure {
    fn new(reason: HandshakeFailure, text: impl Into<String>) -> Failure {
        Failure { reason, text: text.into() }
    }

    /// Classifies an error that ended a connection before it was established.
    pub(super) fn from_connection_error(error: &ConnectionError) -> Failure {
        let reason = match error {
            ConnectionError::TimedOut => HandshakeFailure::Timeout,
            ConnectionError::TransportError(_) if failed_in_tls(error) => {
                HandshakeFailure::Certificate
            }
            ConnectionError::ConnectionClosed(_) if failed_in_tls(error) => {
                HandshakeFailure::Refused
            }
            _ => match close_code(error) {
                Some(close::SHUTDOWN) | None => HandshakeFailure::Other,
                Some(close::BUSY) => HandshakeFailure::Busy,
                Some(close::DUPLICATE) => HandshakeFailure::Duplicate,
                Some(close::GONE) => HandshakeFailure::Removed,
                Some(_) => HandshakeFailure::Refused,
            },
        };
        Failure::new(reason, describe(error))
    }
}

/// Dials a peer for `purpose`: completes TLS, checks the pinned key, sends our hello and reads the reply. Sets
/// `has_responded` once the TLS handshake is complete.
pub(super) async fn dial(
    shared: &Shared,
    info: &PeerInfo,
    purpose: Purpose,
    has_responded: &AtomicBool,
) -> Result<Connection, Failure> {
    let peer = shared.peer(info.id).ok();
    let address = peer.as_ref().and_then(|peer| *peer.suggested.lock()).unwrap_or(info.address);
    let attempt = async {
        let other =
            |e: &dyn std::fmt::Display| Failure::new(HandshakeFailure::Other, e.to_string());
        let refused = Arc::new(AtomicBool::new(false));
        let pinned = pinned_key(info.key_fingerprint, refused.clone());
        let config = shared.tls.read().client(purpose, pinned).map_err(|e| other(&e))?;
        let name = director_name(info.id, shared.cluster);
        let endpoint = shared.endpoint().ok_or_else(|| other(&"this director is shutting down"))?;
        let connecting = endpoint.connect_with(config, address, &name).map_err(|e| other(&e))?;
        let connection = connecting.await.map_err(|e| {
            if refused.load(Ordering::Relaxed) {
                Failure::new(
                    HandshakeFailure::KeyNotPinned,
                    format!("the key at {address} is not the one pinned for {}", info.name),
                )
            } else {
                Failure::from_connection_error(&e)
            }
        })?;
        has_responded.store(true, Ordering::Relaxed);
        // A stream can fail before the connection's close reason is known, so wait for that reason.
        let ended = async || Failure::from_connection_error(&connection.closed().await);
        let exchange = async {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            let hello = Hello { director: shared.me, purpose }.encode();
            send.write_all(&[kind::HELLO]).await.ok()?;
            send.write_all(&hello).await.ok()?;
            send.finish().ok()?;
            recv.read_to_end(HELLO_LEN).await.ok()
        };
        let Some(answer) = exchange.await else { return Err(ended().await) };
        match Hello::decode(&answer) {
            Ok(reply) if reply == (Hello { director: info.id, purpose }) => Ok(connection),
            Ok(_) => {
                connection.close(close::PROTOCOL, b"the hello reply does not match the request");
                let text = "the hello reply does not match the request";
                Err(Failure::new(HandshakeFailure::Protocol, text))
            }
            Err(_) if connection.close_reason().is_some() => Err(ended().await),
            Err(malformed) => {
                connection.close(close::PROTOCOL, b"malformed hello reply");
                let text = format!("malformed hello reply: {malformed}");
                Err(Failure::new(HandshakeFailure::Protocol, text))
            }
        }
    };
    let result = timeout(ATTEMPT_TIMEOUT, attempt).await.unwrap_or_else(|_| {
        Err(Failure::new(HandshakeFailure::Timeout, "the connection attempt timed out"))
    });
    if let Some(peer) = peer.filter(|_| result.is_err()) {
        peer.suggested.lock().take_if(|suggested| *suggested == address);
    }
    result
}

/// Keeps one link up until its task is aborted.
async fn run(shared: Arc<Shared>, link: Arc<Link>, info: PeerInfo) {
    let (peer, class) = (info.name.as_str(), Purpose::from(link.class).name());
    let (mut backoff, mut connected_before) = (BACKOFF_MIN, false);
    let mut duplicate_since = None;
    loop {
        match attempt(&shared, &link, &info).await {
            None => continue,
            Some(Err(failure)) => {
                shared.metrics.failed(failure.reason);
                if failure.reason == HandshakeFailure::Removed {
                    shared.report_removal(info.id);
                } else if failure.reason == HandshakeFailure::KeyNotPinned
                    && let Some(successor) = successor::query_removal(&shared, &info).await
                {
                    shared.report_removal(successor);
                }
                // Report a duplicate identity only if the peer keeps refusing the handshake for `STABLE_AFTER`. If this
                // director has just restarted at another address, the peer needs a moment to notice that the old
                // process has ended.
                if failure.reason != HandshakeFailure::Duplicate
                    || link.class != TrafficClass::Control
                {
                    duplicate_since = None;
                } else if duplicate_since.get_or_insert_with(Instant::now).elapsed() > STABLE_AFTER
                {
                    let (handler, cause) =
                        (shared.handler.clone(), format!("{peer}: {}", failure.text));
                    shared.handler_runtime.spawn_blocking(move || handler.duplicated(cause));
                }
                // Log each new failure once, not on every attempt.
                if link.error().as_ref() != Some(&failure.text) {
                    tracing::warn!(peer, class, address = %info.address, reason = failure.text,
                        "cannot connect to peer");
                }
                link.set_disconnected(failure.text);
            }
            Some(Ok(connection)) => {
                add(&shared.metrics.connects, 1);
                add(&shared.metrics.reconnects, u64::from(connected_before));
                (connected_before, duplicate_since) = (true, None);
                let stale = link.queue.drop_stale(STALE_AFTER);
                add(&shared.metrics.class(link.class.into()).dropped_stale, stale);
                tracing::info!(peer, class, address = %info.address, "connected to peer");
                let since = Instant::now();
                let is_control = link.class == TrafficClass::Control;
                let _channel = is_control.then(|| shared.channels.open(info.id, &connection));
                link.publish(connection.clone());
                let error = serve(&shared, &link, &connection).await;
                if connection.close_reason().is_some_and(|reason| reports_removal(&reason)) {
                    shared.report_removal(info.id);
                }
                tracing::info!(peer, class, reason = error, "connection to peer ended");
                link.set_disconnected(error);
                if since.elapsed() > STABLE_AFTER {
                    backoff = BACKOFF_MIN;
                }
            }
        }
        let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        let _ = timeout(jittered, link.redial.notified()).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Makes one connection attempt. Returns `None` if the peer connected to us in the meantime, so that the caller retries
/// at once. A new attempt is faster than waiting for the current one: our first packets may have been lost while the
/// peer was down, and QUIC retransmits them only at growing intervals.
///
/// An attempt is never abandoned once the peer has responded. Otherwise two directors with a long round-trip time could
/// interrupt each other for ever, because each director's hello would restart the other's attempt.
async fn attempt(
    shared: &Shared,
    link: &Link,
    info: &PeerInfo,
) -> Option<Result<Connection, Failure>> {
    let has_responded = AtomicBool::new(false);
    let interrupted = async {
        tokio::time::sleep(ATTEMPT_MIN).await;
        link.redial.notified().await;
        !has_responded.load(Ordering::Relaxed)
    };
    tokio::select! {
        result = dial(shared, info, link.class.into(), &has_responded) => Some(result),
        true = interrupted => None,
    }
}

/// Writes the queued messages to the connection until the connection ends. Returns the reason why it ended.
async fn serve(shared: &Shared, link: &Link, connection: &Connection) -> String {
    let counters = shared.metrics.class(link.class.into());
    let write = async {
        let mut stream = connection.open_uni().await.ok()?;
        stream.write_all(&[kind::MESSAGES]).await.ok()?;
        loop {
            let messages = link.queue.take(BATCH_BYTES).await;
            let (count, mut bytes) = (messages.len() as u64, 0);
            let mut chunks = frames(messages, &mut bytes);
            stream.write_all_chunks(&mut chunks).await.ok()?;
            add(&counters.messages_out, count);
            add(&counters.bytes_out, bytes);
        }
    };
    let never: Option<()> = tokio::select! {
        ended = write => ended,
        _ = connection.closed() => None,
    };
    debug_assert!(never.is_none());
    match connection.close_reason() {
        Some(reason) => describe(&reason),
        None => {
            // The peer stopped the stream but kept the connection open, which a conforming peer never does.
            connection.close(close::PROTOCOL, b"the message stream was stopped");
            "the peer stopped the message stream".to_owned()
        }
    }
}

/// Prefixes each message with its length. Small messages are copied into a shared buffer.
fn frames(messages: Vec<Bytes>, bytes: &mut u64) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    let mut small = BytesMut::new();
    for message in messages {
        *bytes += message.len() as u64;
        small.put_u32(message.len() as u32);
        if message.len() <= SMALL_MESSAGE_BYTES {
            small.put_slice(&message);
        } else {
            chunks.push(small.split().freeze());
            chunks.push(message);
        }
    }
    if !small.is_empty() {
        chunks.push(small.freeze());
    }
    chunks
}

/// Opens a dedicated connection for a snapshot. The connection is closed if the peer is removed.
pub(super) async fn dial_once(
    shared: &Shared,
    info: &PeerInfo,
    purpose: Purpose,
) -> Result<Connection, NetError> {
    let connection =
        dial(shared, info, purpose, &AtomicBool::default()).await.map_err(|failure| {
            shared.metrics.failed(failure.reason);
            NetError::NotConnected { peer: info.id, cause: failure.text }
        })?;
    let entry = Entry {
        peer: info.id,
        key: info.key_fingerprint,
        purpose,
        accepted: false,
        connection: connection.clone(),
    };
    let pinned = || shared.pinned(info.id) == Some(info.key_fingerprint);
    if !shared.registry.add(entry, pinned) {
        connection.close(close::REMOVED, b"removed from the cluster");
        return Err(NetError::UnknownPeer(info.id));
    }
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::wire::take_frame;

    #[test]
    fn frames_of_all_sizes_round_trip_in_order() {
        let sizes = [0, 1, SMALL_MESSAGE_BYTES, SMALL_MESSAGE_BYTES + 1, 5, 100_000, 2];
        let messages: Vec<Bytes> =
            sizes.iter().enumerate().map(|(i, &n)| vec![i as u8; n].into()).collect();
        let mut bytes = 0;
        let mut stream = BytesMut::new();
        for chunk in frames(messages.clone(), &mut bytes) {
            stream.extend_from_slice(&chunk);
        }
        assert_eq!(bytes as usize, sizes.iter().sum::<usize>());
        for message in messages {
            assert_eq!(take_frame(&mut stream, 1 << 20), Ok(Some(message)));
        }
        assert!(stream.is_empty());
    }
}
