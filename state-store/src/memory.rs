//! Implements an in-memory network that connects the state stores of several directors in one process, for tests and
//! benchmarks. Tests can cut the links between directors.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::StoreError;
use crate::codec::disk::Identity;
use crate::liveness::{CommittedMember, Decision, Liveness, Timing};
use crate::peer::{PeerInfo, PeerLiveness, Reader, TrafficClass};
use crate::pki::JoinToken;
use crate::transport::{Connector, Receiver, Transport};

/// Maximum number of messages in flight between two directors.
const MAX_MESSAGES_IN_FLIGHT: usize = 16_384;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// A handle to the network. Clones share the same network.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    nodes: Mutex<HashMap<DirectorId, Arc<Node>>>,
    cut: Mutex<HashSet<(DirectorId, DirectorId)>>,
    loss_percent: AtomicU8,
}

struct Node {
    id: DirectorId,
    listen: SocketAddr,
    receiver: Arc<dyn Receiver>,
    liveness: Mutex<Liveness>,
    incarnation: AtomicU64,
    sequence: AtomicU64,
    members: Mutex<HashSet<DirectorId>>,
    next_director_id: AtomicU32,
    queues: Mutex<HashMap<(DirectorId, TrafficClass), mpsc::Sender<Bytes>>>,
    closed: AtomicBool,
    started: Instant,
    /// A handle to the tokio runtime, which is needed because senders may be plain threads outside the runtime.
    runtime: tokio::runtime::Handle,
}

impl Node {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

impl MemoryNetwork {
    /// Creates an empty network.
    pub fn new() -> MemoryNetwork {
        MemoryNetwork::default()
    }

    /// Cuts the link between two directors, in both directions.
    pub fn cut(&self, a: DirectorId, b: DirectorId) {
        self.inner.cut.lock().extend([(a, b), (b, a)]);
    }

    /// Cuts all links of a director.
    pub fn isolate(&self, director: DirectorId) {
        let others: Vec<DirectorId> = self.inner.nodes.lock().keys().copied().collect();
        others.into_iter().filter(|o| *o != director).for_each(|o| self.cut(director, o));
    }

    /// Drops this percentage of messages from now on.
    pub fn set_loss(&self, percent: u8) {
        self.inner.loss_percent.store(percent, Ordering::Relaxed);
    }

    /// Restores all links and stops dropping messages.
    pub fn heal(&self) {
        self.inner.reconnect();
        self.inner.cut.lock().clear();
        self.set_loss(0);
    }
}

impl Inner {
    fn reconnect(&self) {
        let nodes: Vec<Arc<Node>> = self.nodes.lock().values().cloned().collect();
        for node in nodes.iter() {
            node.receiver.connected();
        }
    }

    fn loses_message(&self) -> bool {
        rand::random::<u8>() % 100 < self.loss_percent.load(Ordering::Relaxed)
    }

    /// Delivers a datagram and its replies on the calling thread.
    fn send_datagram(&self, from: &Node, to: DirectorId, frame: &[u8]) {
        if let Some(peer) = self.reach(from, to).filter(|_| !self.loses_message()) {
            peer.receiver.datagram(from.id, frame, &mut |_, reply| {
                self.send_datagram(&peer, from.id, reply)
            });
        }
    }

    /// The destination node, if it is reachable.
    fn reach(&self, from: &Node, to: DirectorId) -> Option<Arc<Node>> {
        if from.closed.load(Ordering::Relaxed) || self.cut.lock().contains(&(from.id, to)) {
            return None;
        }
        let node = self.nodes.lock().get(&to).cloned()?;
        let mutual = from.members.lock().contains(&to) && node.members.lock().contains(&from.id);
        (mutual && !node.closed.load(Ordering::Relaxed)).then_some(node)
    }
}

impl Inner {
    /// Returns a reachable peer that has removed `node` from its member list, if there is one.
    fn removed_by(&self, node: &Node) -> Option<DirectorId> {
        let members: Vec<DirectorId> = node.members.lock().iter().copied().collect();
        members.into_iter().find(|to| {
            let peer = self.nodes.lock().get(to).cloned();
            let cut = self.cut.lock().contains(&(node.id, *to));
            peer.is_some_and(|peer| {
                !cut && !peer.closed.load(Ordering::Relaxed)
                    && node.id.0 < peer.next_director_id.load(Ordering::Relaxed)
                    && !peer.members.lock().contains(&node.id)
            })
        })
    }
}

impl Connector for MemoryNetwork {
    fn bind(
        &self,
        listen: SocketAddr,
        identity: &Identity,
        receiver: Arc<dyn Receiver>,
    ) -> Result<Arc<dyn Transport>, StoreError> {
        let id = identity.director;
        let node = Arc::new(Node {
            id,
            listen,
            receiver,
            liveness: Mutex::new(Liveness::new(id, Timing::default(), 0)),
            incarnation: AtomicU64::new(0),
            sequence: AtomicU64::new(0),
            members: Mutex::default(),
            next_director_id: AtomicU32::new(0),
            queues: Mutex::default(),
            closed: AtomicBool::new(false),
            started: Instant::now(),
            runtime: tokio::runtime::Handle::current(),
        });
        self.inner.nodes.lock().insert(id, node.clone());
        tokio::spawn(send_heartbeats(Arc::downgrade(&self.inner), Arc::downgrade(&node)));
        Ok(Arc::new(MemoryTransport { inner: self.inner.clone(), node }))
    }

    fn request_join(
        &self,
        token: JoinToken,
        body: Bytes,
        _deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let nodes: Vec<Arc<Node>> = self.inner.nodes.lock().values().cloned().collect();
        let node = nodes
            .into_iter()
            .find(|n| token.addresses.contains(&n.listen) && !n.closed.load(Ordering::Relaxed));
        Box::pin(async move {
            match node {
                Some(node) => Ok(node.receiver.join(body).await),
                None => Err("no director responds at the token's addresses".to_owned()),
            }
        })
    }

    fn is_alive(&self, member: PeerInfo) -> BoxFuture<'static, bool> {
        let node = self.inner.nodes.lock().get(&member.id).cloned();
        let alive =
            node.is_some_and(|n| n.listen == member.address && !n.closed.load(Ordering::Relaxed));
        Box::pin(std::future::ready(alive))
    }
}

/// Sends this node's heartbeats to all reachable members.
async fn send_heartbeats(inner: Weak<Inner>, node: Weak<Node>) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let (Some(inner), Some(node)) = (inner.upgrade(), node.upgrade()) else { return };
        if node.closed.load(Ordering::Relaxed) {
            return;
        }
        if let Some(by) = inner.removed_by(&node) {
            node.receiver.removed(by);
        }
        let now_ms = node.now_ms();
        node.liveness.lock().advance(now_ms);
        let steady = node.liveness.lock().is_steady(now_ms);
        node.receiver.steady(steady);
        let incarnation = node.incarnation.load(Ordering::Relaxed);
        if incarnation == 0 {
            continue;
        }
        let views = node.liveness.lock().views(now_ms);
        let sequence = node.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        let members: Vec<DirectorId> = node.members.lock().iter().copied().collect();
        for peer in members.into_iter().filter_map(|m| inner.reach(&node, m)) {
            let at = peer.now_ms();
            peer.liveness.lock().on_heartbeat(at, node.id, incarnation, sequence, &views);
        }
    }
}

struct MemoryTransport {
    inner: Arc<Inner>,
    node: Arc<Node>,
}

impl Transport for MemoryTransport {
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        let Some(peer) = self.inner.reach(&self.node, to) else { return };
        if self.inner.loses_message() {
            return;
        }
        let from = self.node.id;
        let mut queues = self.node.queues.lock();
        let queue = queues.entry((to, class)).or_insert_with(|| deliver(from, peer.clone()));
        // Delivery is best effort: the message is dropped if the queue is full.
        if let Err(mpsc::error::TrySendError::Closed(message)) = queue.try_send(message) {
            *queue = deliver(from, peer);
            let _ = queue.try_send(message);
        }
    }

    fn send_datagram(&self, to: DirectorId, _reader: Reader, frame: &[u8]) {
        self.inner.send_datagram(&self.node, to, frame);
    }

    fn is_congested(&self, to: DirectorId, class: TrafficClass) -> bool {
        let queues = self.node.queues.lock();
        queues.get(&(to, class)).is_some_and(|q| q.capacity() < q.max_capacity() / 8 * 7)
    }

    fn request(
        &self,
        to: DirectorId,
        _class: TrafficClass,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let peer = self.inner.reach(&self.node, to);
        let from = self.node.id;
        Box::pin(async move {
            let peer = peer.ok_or("not connected")?;
            let answer = tokio::time::timeout(deadline, peer.receiver.request(from, body)).await;
            answer.map_err(|_| "the request timed out".to_owned())
        })
    }

    fn send_snapshot(
        &self,
        to: DirectorId,
        header: Bytes,
        image: Bytes,
    ) -> BoxFuture<'static, Result<(), String>> {
        let peer = self.inner.reach(&self.node, to);
        let from = self.node.id;
        Box::pin(async move { peer.ok_or("not connected")?.receiver.snapshot(from, header, image) })
    }

    fn set_members(&self, members: &[PeerInfo]) {
        let node = &self.node;
        if node.members.lock().is_empty() {
            self.inner.reconnect();
        }
        *node.members.lock() = members.iter().map(|m| m.id).filter(|id| *id != node.id).collect();
        let now_ms = node.now_ms();
        node.liveness.lock().set_members(now_ms, members.iter().map(CommittedMember::from));
    }

    fn set_next_director_id(&self, below: DirectorId) {
        self.node.next_director_id.store(below.0, Ordering::Relaxed);
    }

    fn set_incarnation(&self, incarnation: u64) {
        self.node.incarnation.store(incarnation, Ordering::Relaxed);
    }

    fn silent(&self) -> Vec<DirectorId> {
        let now_ms = self.node.now_ms();
        self.node.liveness.lock().silent(now_ms)
    }

    fn liveness(&self) -> Vec<PeerLiveness> {
        let node = &self.node;
        let now_ms = node.now_ms();
        let members: Vec<DirectorId> = node.members.lock().iter().copied().collect();
        let liveness = node.liveness.lock();
        let peer_liveness = |id: DirectorId| {
            let last_heartbeat = liveness.last_heartbeat(now_ms, id);
            PeerLiveness {
                id,
                name: String::new(),
                incarnation: last_heartbeat.map_or(0, |(_, incarnation)| incarnation),
                heartbeat_age_ms: last_heartbeat.map(|(ms, _)| ms),
                rtt_us: None,
                connected: last_heartbeat.is_some(),
                error: None,
            }
        };
        members.into_iter().map(peer_liveness).collect()
    }

    fn evaluate_liveness(&self) -> Vec<Decision> {
        self.node.liveness.lock().evaluate(self.node.now_ms())
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        self.node.closed.store(true, Ordering::Relaxed);
        self.node.queues.lock().clear();
        Box::pin(std::future::ready(()))
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.node.closed.store(true, Ordering::Relaxed);
    }
}

fn deliver(from: DirectorId, peer: Arc<Node>) -> mpsc::Sender<Bytes> {
    let (queue, mut arriving) = mpsc::channel::<Bytes>(MAX_MESSAGES_IN_FLIGHT);
    let runtime = peer.runtime.clone();
    runtime.spawn(async move {
        while let Some(message) = arriving.recv().await {
            if peer.closed.load(Ordering::Relaxed) {
                return;
            }
            peer.receiver.message(from, message);
        }
    });
    queue
}
