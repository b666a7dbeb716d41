//! Provides the fixtures for tests of the transport. The transports of several directors run in one process, on real
//! loopback sockets whose ports the kernel chooses.

mod admission;
mod datagrams;
mod delivery;
mod joining;
mod lifecycle;
mod snapshots;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;

use super::*;
use crate::pki::{Authority, ClusterId, DirectorKey};

const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A generous timeout that allows for a heavily loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until `done` returns true.
pub(crate) async fn wait_until(description: &str, done: impl FnMut() -> bool) {
    holdfast_test_support::poll::until_async(TIMEOUT, description, done).await;
}

fn id(n: u32) -> DirectorId {
    DirectorId(n)
}

/// A cluster's CA, which issues test identities. An identity is a director's private key and certificate.
struct TestCa {
    authority: Authority,
}

impl TestCa {
    fn new() -> TestCa {
        TestCa::for_cluster(ClusterId::random())
    }

    fn for_cluster(cluster: ClusterId) -> TestCa {
        TestCa { authority: Authority::create(cluster, SystemTime::now()).unwrap() }
    }

    fn identity(&self, director: u32) -> Identity {
        self.identity_issued_at(director, SystemTime::now())
    }

    /// An identity whose certificate was issued at `issued_at`.
    fn identity_issued_at(&self, director: u32, issued_at: SystemTime) -> Identity {
        let key = DirectorKey::generate().unwrap();
        let request = key.request().unwrap();
        let issued = self.authority.sign(&request, id(director), issued_at).unwrap();
        Identity::new(&key, &issued.chain_pem).unwrap()
    }
}

/// Selects whether a `Recorder` accepts or refuses incoming snapshots.
#[derive(Clone, Copy, PartialEq, Debug)]
enum OnSnapshot {
    Accept,
    Refuse,
}

/// A received snapshot: its sender, its header, and either its data or the error that interrupted the transfer.
type Snapshot = (DirectorId, Bytes, Result<Vec<u8>, String>);

/// Records everything that a test director receives.
struct Recorder {
    messages: Mutex<Vec<(DirectorId, TrafficClass, Bytes)>>,
    /// The number of messages that the thread `hf-peers` has handled itself.
    direct: Mutex<usize>,
    datagrams: Mutex<Vec<(DirectorId, Vec<u8>)>>,
    steady: Mutex<bool>,
    snapshots: Mutex<Vec<Snapshot>>,
    joins: Mutex<Vec<Bytes>>,
    /// The peers that reported our removal.
    removed: Mutex<Vec<DirectorId>>,
    on_snapshot: OnSnapshot,
}

impl Recorder {
    fn new() -> Arc<Recorder> {
        Recorder::with(OnSnapshot::Accept)
    }

    fn with(on_snapshot: OnSnapshot) -> Arc<Recorder> {
        Arc::new(Recorder {
            messages: Mutex::default(),
            direct: Mutex::default(),
            datagrams: Mutex::default(),
            steady: Mutex::default(),
            snapshots: Mutex::default(),
            joins: Mutex::default(),
            removed: Mutex::default(),
            on_snapshot,
        })
    }
}

/// The handler that stores incoming traffic in a `Recorder`. It echoes each request with the prefix `re`. The exception
/// is a request with the text `never`, which gets no response.
struct RecordingHandler(Arc<Recorder>);

impl Inbound for RecordingHandler {
    fn message(&self, from: DirectorId, class: TrafficClass, message: Bytes) {
        self.0.messages.lock().push((from, class, message));
    }

    /// Accepts every message of 20 bytes, so that the tests use both paths.
    fn try_message(&self, from: DirectorId, class: TrafficClass, message: &Bytes) -> bool {
        if message.len() == 20 {
            self.message(from, class, message.clone());
            *self.0.direct.lock() += 1;
        }
        message.len() == 20
    }

    /// Answers a frame that begins with `ask` with the rest of that frame. Answers `thread` and a worker's number with
    /// the name of the current thread, which it sends to that worker.
    fn datagram(&self, from: DirectorId, frame: &[u8], reply: &mut Reply<'_>) {
        self.0.datagrams.lock().push((from, frame.to_vec()));
        if let Some(rest) = frame.strip_prefix(b"ask") {
            reply(Reader::Transport, rest);
        } else if let Some([worker]) = frame.strip_prefix(b"thread") {
            reply(
                Reader::Worker((*worker).into()),
                std::thread::current().name().unwrap().as_bytes(),
            );
        }
    }

    fn try_request(&self, _: DirectorId, request: &[u8]) -> Option<Bytes> {
        let thread = std::thread::current();
        thread.name().filter(|_| request == b"thread").map(|name| name.to_owned().into())
    }

    fn request(&self, from: DirectorId, request: Bytes) -> BoxFuture<'static, Bytes> {
        async move {
            if request == "never" {
                std::future::pending::<()>().await;
            }
            let mut answer = format!("re {from}: ").into_bytes();
            answer.extend_from_slice(&request);
            answer.into()
        }
        .boxed()
    }

    fn snapshot(
        &self,
        from: DirectorId,
        header: Bytes,
        mut reader: SnapshotReader,
    ) -> BoxFuture<'static, Result<(), String>> {
        let recorder = self.0.clone();
        async move {
            if recorder.on_snapshot == OnSnapshot::Refuse {
                return Err("no room for it".to_owned());
            }
            let mut all = Vec::new();
            let result = loop {
                match reader.next().await {
                    Ok(Some(chunk)) => all.extend_from_slice(&chunk),
                    Ok(None) => break Ok(all),
                    Err(error) => break Err(error.to_string()),
                }
            };
            let outcome = result.as_ref().map(|_| ()).map_err(String::clone);
            recorder.snapshots.lock().push((from, header, result));
            outcome
        }
        .boxed()
    }

    fn join(&self, _from: SocketAddr, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.0.joins.lock().push(request.clone());
        async move { Bytes::from([b"welcome ".as_slice(), &request].concat()) }.boxed()
    }

    fn removed(&self, by: DirectorId) {
        self.0.removed.lock().push(by);
    }

    fn steady(&self, steady: bool) {
        *self.0.steady.lock() = steady;
    }
}

/// A test director: its transport, its recorder, and its entry for the member lists of other directors.
struct Node {
    network: Network,
    recorder: Arc<Recorder>,
    info: PeerInfo,
}

impl Node {
    fn start(identity: Identity) -> Node {
        Node::start_with(identity, LOOPBACK, Recorder::new(), |_| {})
    }

    fn start_with(
        identity: Identity,
        listen: SocketAddr,
        recorder: Arc<Recorder>,
        adjust: impl FnOnce(&mut NetworkConfig),
    ) -> Node {
        let (director, key_fingerprint) = (identity.director(), identity.fingerprint());
        let mut config = NetworkConfig::new(listen, identity);
        config.incarnation = 1;
        adjust(&mut config);
        let incarnation = config.incarnation;
        let network = Network::bind(config, Arc::new(RecordingHandler(recorder.clone()))).unwrap();
        let info = PeerInfo {
            id: director,
            name: format!("d{director}"),
            address: network.local_addr().unwrap(),
            key_fingerprint,
            incarnation,
            down: false,
        };
        Node { network, recorder, info }
    }

    fn connected_to(&self, other: u32) -> bool {
        self.network.liveness().iter().any(|peer| peer.id == id(other) && peer.connected)
    }

    fn error_to(&self, other: u32) -> String {
        let all = self.network.liveness();
        all.iter().find(|p| p.id == id(other)).and_then(|p| p.error.clone()).unwrap_or_default()
    }

    fn failures(&self, reason: HandshakeFailure) -> u64 {
        self.network.metrics().handshake_failures(reason)
    }

    fn is_steady(&self) -> bool {
        *self.recorder.steady.lock()
    }

    fn heartbeats(&self) -> u64 {
        self.network.metrics().heartbeats_in.load(std::sync::atomic::Ordering::Relaxed)
    }
}

/// Gives every node a member list that contains all nodes.
fn introduce(nodes: &[&Node]) {
    let infos: Vec<PeerInfo> = nodes.iter().map(|node| node.info.clone()).collect();
    for node in nodes.iter() {
        node.network.set_members(&infos);
    }
}

/// Starts `count` nodes, numbered from 1, and waits until they are connected.
async fn connected(count: u32) -> (TestCa, Vec<Node>) {
    let ca = TestCa::new();
    let nodes: Vec<Node> = (1..=count).map(|n| Node::start(ca.identity(n))).collect();
    introduce(&nodes.iter().collect::<Vec<_>>());
    all_connected(&nodes.iter().collect::<Vec<_>>()).await;
    (ca, nodes)
}

async fn all_connected(nodes: &[&Node]) {
    wait_until("all connections", || {
        nodes.iter().all(|node| {
            nodes.iter().all(|to| to.info.id == node.info.id || node.connected_to(to.info.id.0))
        })
    })
    .await;
}
