//! Defines the handle to the transport, and the state that the transport's tasks share.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use holdfast_schema::cluster::DirectorId;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::{Mutex, RwLock};
use quinn::udp::UdpSocketState;
use quinn::{Endpoint, TokioRuntime};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};

use super::datagram::{self, Channels};
use super::error::{NetError, close};
use super::link::Peer;
use super::metrics::{NetMetrics, add};
use super::pacer::Pacer;
use super::queue::SendQueue;
use super::registry::Registry;
use super::relay::Relay;
use super::tls::Tls;
use super::{
    Inbound, Limits, NetworkConfig, PeerInfo, PeerLiveness, Reader, TrafficClass, accept,
    heartbeat, request, snapshot, tls,
};
use crate::liveness::{CommittedMember, Decision, Liveness};
use crate::pki::{ClusterId, Fingerprint, Identity};

/// How long the transport waits for its last packets to be sent when it stops.
const LINGER: Duration = Duration::from_millis(300);

/// The requested size of the socket's buffers, in bytes.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// How long a shutdown waits for the socket to be closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state shared by all tasks of one transport.
pub(super) struct Shared {
    pub(super) me: DirectorId,
    pub(super) cluster: ClusterId,
    pub(super) limits: Limits,
    /// The QUIC endpoint. `None` after the transport stops, because the endpoint would otherwise keep the socket open.
    endpoint: RwLock<Option<Endpoint>>,
    pub(super) tls: RwLock<Arc<Tls>>,
    pub(super) handler: Arc<dyn Inbound>,
    pub(super) metrics: Arc<NetMetrics>,
    /// The other members, with their pinned keys and the tasks that send to them.
    pub(super) peers: RwLock<HashMap<DirectorId, Arc<Peer>>>,
    pub(super) registry: Registry,
    pub(super) channels: Arc<Channels>,
    /// The socket. The reference is weak, so that the socket closes with the endpoint.
    pub(super) relay: Weak<Relay>,
    pub(super) liveness: Mutex<Liveness>,
    pub(super) incarnation: AtomicU64,
    /// Director IDs below this value have been allocated.
    next_director_id: AtomicU32,
    /// Whether a peer has reported that this director was removed from the cluster.
    removal_reported: AtomicBool,
    /// Makes the heartbeat task flush the control connections.
    pub(super) flush: Notify,
    pub(super) snapshots_out: Semaphore,
    pub(super) snapshots_in: Semaphore,
    pub(super) snapshot_pacer: Mutex<Pacer>,
    /// Limits the messages that the thread `hf-peers` handles itself.
    pub(super) direct_pacer: Mutex<Pacer>,
    pub(super) join_pacer: Mutex<Pacer>,
    pub(super) joins: Semaphore,
    /// The runtime that the handler is called on.
    pub(super) handler_runtime: Handle,
    /// The runtime of the thread `hf-messages`.
    pub(super) message_runtime: Handle,
    /// The runtime of the thread `hf-peers`.
    pub(super) peer_runtime: Handle,
    pub(super) stopping: watch::Sender<bool>,
    pub(super) on_thread_start: fn(),
    started: Instant,
}

impl Shared {
    /// The endpoint, unless the transport has been stopped.
    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        self.endpoint.read().clone()
    }

    /// The monotonic time since the transport started.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now().as_millis() as u64
    }

    pub(super) fn peer(&self, id: DirectorId) -> Result<Arc<Peer>, NetError> {
        self.peers.read().get(&id).cloned().ok_or(NetError::UnknownPeer(id))
    }

    /// The key pinned for a member.
    pub(super) fn pinned(&self, id: DirectorId) -> Option<Fingerprint> {
        self.peers.read().get(&id).map(|peer| peer.info.key_fingerprint)
    }

    fn is_allocated(&self, id: DirectorId) -> bool {
        id.0 < self.next_director_id.load(Ordering::Acquire)
    }

    /// Whether `id` was allocated after the latest cluster state that this director knows.
    pub(super) fn is_allocated_later(&self, id: DirectorId) -> bool {
        let below = self.next_director_id.load(Ordering::Acquire);
        below > 0 && id.0 >= below
    }

    /// Whether the director `id` was once a member and has been removed.
    pub(super) fn was_removed(&self, id: DirectorId) -> bool {
        self.is_allocated(id) && self.pinned(id).is_none()
    }

    /// Handles a peer's report that we were removed from the cluster. The handler is notified only once.
    pub(super) fn report_removal(&self, by: DirectorId) {
        if !self.removal_reported.swap(true, Ordering::Relaxed) {
            let handler = self.handler.clone();
            self.handler_runtime.spawn(async move { handler.removed(by) });
        }
    }

    /// Runs `task` on `runtime` until it ends or the transport stops.
    pub(super) fn spawn(
        self: &Arc<Self>,
        runtime: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> tokio::task::AbortHandle {
        let mut stopping = self.stopping.subscribe();
        runtime
            .spawn(async move {
                tokio::select! {
                    () = task => {}
                    // An error means that the transport was dropped, so the task must stop in that case too.
                    _ = stopping.wait_for(|stop| *stop) => {}
                }
            })
            .abort_handle()
    }
}

/// The transport of one director. Clones share the same transport. It stops when the last clone is dropped, or on
/// [`Network::shutdown`].
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
    stop: Arc<StopOnDrop>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network").field("me", &self.shared.me).finish_non_exhaustive()
    }
}

/// Stops the thread `hf-peers` when the last handle is dropped.
struct StopOnDrop {
    shared: Arc<Shared>,
    address: Option<SocketAddr>,
}

impl StopOnDrop {
    fn stop(&self) {
        let shared = &self.shared;
        if let Some(endpoint) = shared.endpoint.write().take() {
            endpoint.close(close::SHUTDOWN, b"the director is shutting down");
        }
        shared.stopping.send_replace(true);
        if let Some(relay) = shared.relay.upgrade() {
            relay.readers.get().inspect(|sockets| sockets.interrupt());
        }
        // Drop all connections, because any remaining connection would keep the socket open.
        shared.peers.write().clear();
        shared.registry.close_where(|_| true, close::SHUTDOWN, "the director is shutting down");
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Network {
    /// Opens the socket and starts accepting connections. Must be called within a tokio runtime, on which `handler`
    /// will be called. Add peers with [`Network::set_members`].
    pub fn bind(config: NetworkConfig, handler: Arc<dyn Inbound>) -> Result<Network, NetError> {
        let listen = config.listen;
        let failed =
            |cause: &dyn std::fmt::Display| NetError::Bind { listen, cause: cause.to_string() };
        let handler_runtime = Handle::try_current().map_err(|e| failed(&e))?;
        let tls = Tls::new(&config.identity)?;
        let socket = UdpSocket::bind(listen).map_err(|e| failed(&e))?;
        // Larger buffers help while a snapshot arrives. The kernel caps the buffer size (net.core.rmem_max), and
        // smaller buffers still work, so errors are ignored.
        if let Ok(state) = UdpSocketState::new((&socket).into()) {
            let _ = state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
            let _ = state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
        }
        // Also try to override the kernel's cap. Errors are ignored, because these options need CAP_NET_ADMIN, which a
        // tie-breaker lacks.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES);
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES);
        let (stopping, mut stop) = watch::channel(false);
        let message_runtime = super::dispatch::start_thread(config.on_thread_start, stop.clone())
            .map_err(|e| failed(&e))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| failed(&e))?;
        let (me, metrics) = (config.identity.director(), Arc::<NetMetrics>::default());
        let (channels, received) = Channels::new(metrics.clone());
        let relay;
        let endpoint = {
            // The socket is read on the runtime in which the endpoint is created.
            let _guard = runtime.enter();
            let server = Some(tls.server.clone());
            let settings = tls::endpoint(&config.identity);
            let socket = Relay::new(me, socket, channels.clone(), metrics.clone())
                .map_err(|e| failed(&e))?;
            let socket = Arc::new(socket);
            relay = Arc::downgrade(&socket);
            Endpoint::new_with_abstract_socket(settings, server, socket, Arc::new(TokioRuntime))
                .map_err(|e| failed(&e))?
        };
        let limits = config.limits;
        let shared = Arc::new(Shared {
            me,
            cluster: config.identity.cluster(),
            limits,
            endpoint: RwLock::new(Some(endpoint.clone())),
            tls: RwLock::new(Arc::new(tls)),
            handler,
            metrics,
            relay,
            peers: RwLock::default(),
            registry: Registry::default(),
            channels,
            liveness: Mutex::new(Liveness::new(me, config.timing, 0)),
            incarnation: AtomicU64::new(config.incarnation),
            next_director_id: AtomicU32::new(0),
            removal_reported: AtomicBool::new(false),
            flush: Notify::new(),
            snapshots_out: Semaphore::new(limits.snapshots_out),
            snapshots_in: Semaphore::new(limits.snapshots_in),
            snapshot_pacer: Mutex::new(Pacer::new(
                limits.snapshot_bytes_per_s,
                // Allow a burst of a tenth of a second at the full rate.
                limits.snapshot_bytes_per_s / 10,
            )),
            direct_pacer: Mutex::new(super::dispatch::pacer()),
            join_pacer: Mutex::new(Pacer::new(
                limits.joins_per_s.into(),
                limits.joins_per_s.into(),
            )),
            joins: Semaphore::new(limits.max_concurrent_joins),
            handler_runtime: handler_runtime.clone(),
            message_runtime,
            peer_runtime: runtime.handle().clone(),
            stopping,
            on_thread_start: config.on_thread_start,
            started: Instant::now(),
        });
        shared.spawn(&shared.peer_runtime, accept::run(shared.clone(), endpoint.clone()));
        shared.spawn(&shared.peer_runtime, heartbeat::run(shared.clone()));
        shared.spawn(&shared.peer_runtime, datagram::run(shared.clone(), received));
        let address = endpoint.local_addr().ok();
        std::thread::Builder::new()
            .name("hf-peers".to_owned())
            .spawn(move || {
                (config.on_thread_start)();
                runtime.block_on(async {
                    let _ = stop.wait_for(|stop| *stop).await;
                    // Allow time for each connection's close frame to be sent.
                    let _ = tokio::time::timeout(LINGER, endpoint.wait_idle()).await;
                });
            })
            .map_err(|e| failed(&e))?;
        let stop = Arc::new(StopOnDrop { shared: shared.clone(), address });
        Ok(Network { shared, stop })
    }

    /// The bound address, including the port that the kernel chose if port 0 was requested.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.stop.address
    }

    /// Replaces the member list, which may include this director. New members are dialled. Members that were removed
    /// or whose key changed are disconnected before this function returns.
    pub fn set_members(&self, members: &[PeerInfo]) {
        let shared = &self.shared;
        let now_ms = shared.now_ms();
        shared.liveness.lock().set_members(now_ms, members.iter().map(CommittedMember::from));
        let desired: HashMap<DirectorId, &PeerInfo> =
            members.iter().filter(|m| m.id != shared.me).map(|m| (m.id, m)).collect();
        let mut peers = shared.peers.write();
        peers.retain(|id, peer| {
            let is_unchanged = desired.get(id).is_some_and(|new| {
                new.address == peer.info.address && new.key_fingerprint == peer.info.key_fingerprint
            });
            if !is_unchanged {
                if desired.contains_key(id) || !shared.is_allocated(*id) {
                    peer.stop(close::REMOVED, "the member's address or key changed")
                } else {
                    peer.stop(close::GONE, "removed from the cluster")
                }
            }
            is_unchanged
        });
        // Dial no new peers once the transport is stopping.
        if !*shared.stopping.borrow() {
            for (id, info) in desired {
                peers.entry(id).or_insert_with(|| Peer::start(shared, info.clone()));
            }
        }
        let pins: HashMap<DirectorId, Fingerprint> =
            peers.iter().map(|(id, peer)| (*id, peer.info.key_fingerprint)).collect();
        drop(peers);
        let is_removed = |peer| !pins.contains_key(&peer) && shared.is_allocated(peer);
        let removed = shared.registry.close_where(
            |entry| is_removed(entry.peer),
            close::GONE,
            "removed from the cluster",
        );
        let changed = shared.registry.close_where(
            |entry| pins.get(&entry.peer) != Some(&entry.key),
            close::REMOVED,
            "the member's address or key changed",
        );
        add(&shared.metrics.revoked, removed + changed);
    }

    /// Dials a member at `address` instead of its recorded address, until a connection attempt fails. This is needed if
    /// the member's address has changed, but there is no majority to commit the change.
    pub fn suggest_address(&self, director: DirectorId, address: SocketAddr) {
        if let Ok(peer) = self.shared.peer(director) {
            peer.suggest(address);
        }
    }

    /// Declares that director IDs below `below` have been allocated. A peer that has such an ID but is not in the
    /// member list must have been removed, and is notified of its removal. If `below` is 0, no peer is notified.
    ///
    /// Call this function after setting the member list from the same cluster state. If the calls were made in the
    /// opposite order, a new member would be notified that it was removed.
    pub fn set_next_director_id(&self, below: DirectorId) {
        // Release ordering: a thread that sees this value also sees the member list that was set before it.
        self.shared.next_director_id.store(below.0, Ordering::Release);
    }

    /// Sets this director's incarnation (its boot count). Call this function once the incarnation is committed. No
    /// heartbeats are sent until a value above 0 is set.
    pub fn set_incarnation(&self, incarnation: u64) {
        self.shared.incarnation.store(incarnation, Ordering::Relaxed);
    }

    /// Installs a renewed certificate, which must be for the same director, cluster and key. Established connections
    /// keep using the old certificate.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), NetError> {
        if (identity.director(), identity.cluster()) != (self.shared.me, self.shared.cluster) {
            return Err(NetError::Identity(
                "it was issued for a different director or cluster".to_owned(),
            ));
        }
        let tls = Tls::new(identity)?;
        if let Some(endpoint) = self.shared.endpoint() {
            endpoint.set_server_config(Some(tls.server.clone()));
        }
        *self.shared.tls.write() = Arc::new(tls);
        Ok(())
    }

    /// Queues a message for a peer. Never blocks. A full queue drops its oldest message. The new message is dropped if
    /// it exceeds [`Limits::max_message`] or if the peer is unknown. All drops are counted.
    pub fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        self.enqueue(to, class, message, SendQueue::push);
    }

    /// Seals a frame and sends it from the calling thread, best effort. Neither allocates nor waits.
    pub fn send_datagram(&self, to: DirectorId, reader: Reader, frame: &[u8]) {
        datagram::send(&self.shared, to, reader, frame);
    }

    /// Sends one datagram to a machine that is not a member, best effort.
    pub fn send_notice(&self, to: SocketAddr, notice: &[u8]) {
        self.shared.relay.upgrade().inspect(|relay| relay.send_notice(to, notice));
    }

    /// Gives each worker a socket and a witness thread. Until then, `hf-peers` handles all datagrams.
    pub fn start_readers(&self, workers: u16) -> std::io::Result<()> {
        datagram::start_readers(&self.shared, workers)
    }

    /// Passes on the frames for [`Reader::Worker`]. Neither allocates nor waits. Returns the socket to poll for more,
    /// which closes when the transport stops.
    pub fn receive_datagrams(&self, worker: u16, take: &mut dyn FnMut(&[u8])) -> Option<RawFd> {
        datagram::receive(&self.shared, worker, take)
    }

    /// Queues a periodic message for the control connection. The message waits up to 100 ms, so that it can
    /// share a packet with the next message to that peer.
    pub fn send_periodic(&self, to: DirectorId, message: Bytes) {
        self.enqueue(to, TrafficClass::Control, message, SendQueue::push_deferred);
    }

    /// Like [`Network::send_periodic`], but on an idle connection the message waits for the next heartbeat.
    pub fn send_with_next_heartbeat(&self, to: DirectorId, message: Bytes) {
        self.enqueue(to, TrafficClass::Control, message, SendQueue::push_unflushed);
    }

    /// Sends messages on the control connections at once, together with the heartbeat if that is nearly due.
    pub fn send_with_heartbeat(&self, messages: Vec<(DirectorId, Bytes)>) {
        for (to, message) in messages {
            self.enqueue(to, TrafficClass::Control, message, SendQueue::push_unflushed);
        }
        self.shared.flush.notify_one();
    }

    /// See [`crate::liveness::links::Links::failing`].
    pub fn failing_links(&self) -> Vec<(DirectorId, DirectorId)> {
        self.shared.relay.upgrade().map(|relay| relay.failing()).unwrap_or_default()
    }

    fn enqueue(
        &self,
        to: DirectorId,
        class: TrafficClass,
        message: Bytes,
        push: fn(&SendQueue, Bytes) -> u64,
    ) {
        let counters = self.shared.metrics.class(class.into());
        let peer = self.shared.peers.read().get(&to).cloned();
        let Some(peer) = peer.filter(|_| message.len() <= self.shared.limits.max_message) else {
            tracing::debug!(%to, ?class, bytes = message.len(), "message cannot be sent");
            add(&counters.dropped_unsendable, 1);
            return;
        };
        add(&counters.dropped_full, push(&peer.link(class).queue, message));
    }

    /// Whether a peer's queue is so long that non-urgent messages should be held back.
    pub fn is_congested(&self, to: DirectorId, class: TrafficClass) -> bool {
        self.shared.peers.read().get(&to).is_some_and(|peer| peer.link(class).queue.is_congested())
    }

    /// Sends a request to a peer and returns the response. Waits briefly if the peer is not connected yet.
    pub async fn request(
        &self,
        to: DirectorId,
        class: TrafficClass,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, NetError> {
        request::send(&self.shared, to, class, body, deadline).await
    }

    /// Sends a snapshot on a dedicated connection and returns the receiver's result. Chunks may have any size. The rate
    /// and the number of concurrent snapshots are limited, so the transfer may take a long time. It fails when there is
    /// no progress for 30 s.
    pub async fn send_snapshot<S>(
        &self,
        to: DirectorId,
        header: Bytes,
        chunks: S,
    ) -> Result<(), NetError>
    where
        S: Stream<Item = Result<Bytes, String>> + Send,
    {
        let result = snapshot::send(&self.shared, to, header, chunks).await;
        let metrics = &self.shared.metrics;
        add(if result.is_ok() { &metrics.snapshots_out } else { &metrics.snapshots_failed }, 1);
        result
    }

    /// The peers from which no heartbeat has arrived recently.
    pub fn silent_peers(&self) -> Vec<DirectorId> {
        let liveness = self.shared.liveness.lock();
        liveness.silent(self.shared.now_ms())
    }

    /// The current state of every peer, ordered by ID.
    pub fn liveness(&self) -> Vec<PeerLiveness> {
        let mut all: Vec<PeerLiveness> = {
            let peers = self.shared.peers.read();
            let liveness = self.shared.liveness.lock();
            let now_ms = self.shared.now_ms();
            let peer_liveness = |(id, peer): (&DirectorId, &Arc<Peer>)| {
                let connection = peer.link(TrafficClass::Control).connection();
                let last_heartbeat = liveness.last_heartbeat(now_ms, *id);
                PeerLiveness {
                    id: *id,
                    name: peer.info.name.clone(),
                    incarnation: last_heartbeat.map_or(0, |(_, incarnation)| incarnation),
                    heartbeat_age_ms: last_heartbeat.map(|(age_ms, _)| age_ms),
                    rtt_us: connection.as_ref().map(|c| c.rtt().as_micros() as u64),
                    connected: connection.is_some(),
                    error: peer.link(TrafficClass::Control).error(),
                }
            };
            peers.iter().map(peer_liveness).collect()
        };
        all.sort_by_key(|peer| peer.id);
        all
    }

    /// Returns the members that should be declared down or up, based on the heartbeats that the live directors report.
    /// The leader of the control group (the Raft group that stores membership) calls this function about every 100 ms.
    /// Each call returns a decision again until the decision is committed and passed to [`Network::set_members`].
    pub fn evaluate_liveness(&self) -> Vec<Decision> {
        // Read the time under the lock, so that it cannot appear to run backwards between two callers.
        let mut liveness = self.shared.liveness.lock();
        liveness.evaluate(self.shared.now_ms())
    }

    /// The transport's counters.
    pub fn metrics(&self) -> Arc<NetMetrics> {
        self.shared.metrics.clone()
    }

    /// Closes all connections and stops the transport. The port is normally free when this function returns. If another
    /// call still holds a connection after two seconds, this function logs a warning and returns anyway.
    pub async fn shutdown(&self) {
        self.stop.stop();
        let closed = async {
            while self.shared.relay.strong_count() > 0 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!(address = ?self.stop.address, "the peer socket is still in use");
        }
    }
}
