//! Provides the fixture for the Raft tests: replicas whose disks can stall and crash, connected by an in-memory
//! network.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;

use crate::codec;
use crate::codec::wire::{RaftBatch, SnapshotHeader};
use crate::liveness::Decision;
use crate::membership::MemberView;
use crate::metrics::Metrics;
use crate::peer::{PeerInfo, PeerLiveness, TrafficClass};
use crate::raft::machine::{Dirty, Loader, Machine, Records};
use crate::raft::{
    DriverConfig, DriverThread, Environment, Group, Handle, Input, ReplicaKey, Routes,
};
use crate::raft::{bootstrap, create_empty, inputs, start, stored_replica};
use crate::storage::Database;
use crate::storage::gate::Gate;
use crate::store::types::Limits;
use crate::transport::Transport;

pub const GROUP: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The data of each applied entry, by index. The state machine shares it with the test.
pub type Applied = Arc<Mutex<BTreeMap<u64, Vec<u8>>>>;

/// A state machine that stores every entry.
#[derive(Default)]
pub struct MemoryMachine {
    pub applied: Applied,
    pub members: Arc<Mutex<Vec<MemberView>>>,
    pub attached: Arc<AtomicBool>,
    /// The value that `Machine::target_generation` returns: the generation (re-creation count) that the group should be
    /// in, and the replica that creates that generation.
    pub target_generation: Arc<Mutex<Option<(u32, u64)>>>,
    pub dirty: Vec<u64>,
    pub replaced: bool,
    /// Whether the group is placed on other directors, so that this one subscribes to it.
    pub is_outside: bool,
    /// A simulated clock, in milliseconds. It advances whenever the state machine performs a slow task: building a
    /// snapshot, or sending its whole state in `sync_sink`.
    pub slow: Option<Arc<AtomicU64>>,
}

/// The number of milliseconds by which each slow task advances the `slow` clock.
pub const SLOW_MS: u64 = 300;

impl MemoryMachine {
    fn simulate_delay(&self) {
        if let Some(clock) = &self.slow {
            clock.fetch_add(SLOW_MS, Ordering::Relaxed);
        }
    }
}

impl Machine for MemoryMachine {
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String> {
        self.applied.lock().insert(index, data.to_vec());
        self.dirty.push(index);
        Ok(())
    }
    fn take_dirty(&mut self) -> Dirty {
        let applied = self.applied.lock();
        let records = std::mem::take(&mut self.dirty)
            .into_iter()
            .map(|i| (i.to_be_bytes().to_vec(), applied.get(&i).cloned()));
        Dirty { replaced: std::mem::take(&mut self.replaced), records: records.collect() }
    }
    fn image(&self) -> Records {
        self.simulate_delay();
        self.applied.lock().iter().map(|(i, d)| (i.to_be_bytes().to_vec(), d.clone())).collect()
    }
    fn install(&mut self, records: Records) -> Result<(), String> {
        let key = |k: &[u8]| u64::from_be_bytes(k.try_into().unwrap());
        *self.applied.lock() = records.iter().map(|(k, d)| (key(k), d.clone())).collect();
        self.dirty = self.applied.lock().keys().copied().collect();
        self.replaced = true;
        Ok(())
    }
    fn sessions(&self) -> u64 {
        self.applied.lock().len() as u64
    }
    fn loader(&self) -> Option<Loader<Self>> {
        Some(Box::new(|records| {
            let records = records.iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
            Ok(Box::new(|machine: &mut MemoryMachine| {
                machine.install(records).unwrap();
                machine.take_dirty();
            }))
        }))
    }
    fn sync_sink(&mut self) -> bool {
        self.simulate_delay();
        self.attached.store(true, Ordering::Relaxed);
        true
    }
    fn leader_proposals(&mut self, _: u64) -> Vec<Vec<u8>> {
        Vec::new()
    }
    fn build_entry(&mut self, _: u64, batches: Vec<Vec<u8>>) -> Vec<u8> {
        let mut entry = b"no-op".to_vec();
        entry.extend(batches.concat());
        entry
    }
    fn is_valid_batch(&self, _: &[u8]) -> bool {
        true
    }
    fn role_changed(&mut self) {}
    fn target_generation(&self) -> Option<(u32, u64)> {
        *self.target_generation.lock()
    }
    fn carry_over(&mut self) {
        self.applied.lock().clear();
    }
    fn is_placed(&self, _: u64) -> bool {
        !self.is_outside
    }
    fn members(&self) -> Vec<MemberView> {
        self.members.lock().clone()
    }
}

/// The in-memory network. It records the votes and the leader of each term, to check that elections are safe.
#[derive(Default)]
pub struct Net {
    /// The percentage of messages that are lost.
    pub loss: AtomicU32,
    nodes: Mutex<HashMap<DirectorId, Handle>>,
    /// The candidate that each replica voted for, by replica and term.
    votes: Mutex<HashMap<(u64, u64), u64>>,
    /// The leader of each term.
    pub leaders: Mutex<HashMap<u64, u64>>,
}

impl Net {
    fn drops_message(&self) -> bool {
        rand::random_range(0..100) < self.loss.load(Ordering::Relaxed)
    }

    fn check_election_safety(&self, m: &Message) {
        let (is_vote, to) = match m.get_msg_type() {
            MessageType::MsgRequestVote => (true, m.from),
            MessageType::MsgRequestVoteResponse if !m.reject => (true, m.to),
            MessageType::MsgAppend | MessageType::MsgHeartbeat => (false, m.from),
            _ => return,
        };
        if is_vote {
            let first = *self.votes.lock().entry((m.from, m.term)).or_insert(to);
            assert_eq!(first, to, "replica {} voted twice in term {}", m.from, m.term);
        } else {
            let first = *self.leaders.lock().entry(m.term).or_insert(to);
            assert_eq!(first, to, "two leaders in term {}", m.term);
        }
    }
}

struct TestTransport {
    me: DirectorId,
    net: Weak<Net>,
}

impl Transport for TestTransport {
    fn send(&self, to: DirectorId, _: TrafficClass, message: Bytes) {
        let Some(net) = self.net.upgrade() else { return };
        let mut batch: RaftBatch = codec::decode(&message).unwrap();
        for envelope in &batch.messages {
            let mut m = Message::default();
            m.merge_from_bytes(&envelope.message).unwrap();
            net.check_election_safety(&m);
        }
        batch.messages.retain(|_| !net.drops_message());
        if let Some(handle) = net.nodes.lock().get(&to) {
            handle.send(Input::Raft(self.me, batch.messages));
        }
    }
    fn request(
        &self,
        _: DirectorId,
        _: TrafficClass,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        unreachable!("drivers send no requests")
    }
    fn is_congested(&self, _: DirectorId, _: TrafficClass) -> bool {
        false
    }

    fn send_snapshot(
        &self,
        to: DirectorId,
        header: Bytes,
        image: Bytes,
    ) -> BoxFuture<'static, Result<(), String>> {
        let header: SnapshotHeader = codec::decode(&header).unwrap();
        let mut m = Box::<Message>::default();
        m.merge_from_bytes(&header.message).unwrap();
        let net = self.net.upgrade().filter(|net| !net.drops_message());
        let handle = net.and_then(|net| net.nodes.lock().get(&to).cloned());
        let sent =
            handle.is_some_and(|h| h.send(Input::Snapshot(self.me, header.address, m, image)));
        Box::pin(std::future::ready(sent.then_some(()).ok_or_else(|| "gone".to_owned())))
    }
    fn set_members(&self, _: &[PeerInfo]) {}
    fn set_next_director_id(&self, _: DirectorId) {}
    fn set_incarnation(&self, _: u64) {}
    fn liveness(&self) -> Vec<PeerLiveness> {
        Vec::new()
    }
    fn evaluate_liveness(&self) -> Vec<Decision> {
        Vec::new()
    }
    fn close(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

pub fn config(metrics: Arc<Metrics>) -> DriverConfig {
    DriverConfig {
        name: "test",
        sync_entries: false,
        metrics,
        limits: Limits { log_bytes: 20_000, inline_snapshot_records: 50, ..Limits::default() },
        seed: rand::random(),
    }
}

pub struct Node {
    pub replica: u64,
    pub db: Database,
    pub applied: Applied,
    pub running: DriverThread,
}

pub struct TestCluster {
    pub net: Arc<Net>,
    pub nodes: Vec<Node>,
    /// The number of entries that have been proposed.
    pub proposed: u64,
    /// The member list from which a leader chooses its group's voters.
    pub members: Arc<Mutex<Vec<MemberView>>>,
    /// Metrics per replica, kept across restarts.
    metrics: Vec<Arc<Metrics>>,
    dirs: Vec<tempfile::TempDir>,
    runtime: tokio::runtime::Runtime,
}

impl TestCluster {
    /// Creates a cluster of `replicas` members, and starts none of them.
    pub fn idle(replicas: u64) -> TestCluster {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let lab = TestCluster {
            net: Arc::default(),
            nodes: Vec::new(),
            proposed: 0,
            members: Arc::default(),
            metrics: (0..replicas).map(|_| Arc::default()).collect(),
            dirs: (0..replicas).map(|_| tempfile::tempdir().unwrap()).collect(),
            runtime,
        };
        lab.set_all_serving();
        lab
    }

    /// Creates a cluster of `replicas` members, starts them and waits until all are voters.
    pub fn voters(replicas: u64) -> TestCluster {
        let mut lab = TestCluster::idle(replicas);
        (1..=replicas).for_each(|replica| lab.start(replica));
        lab.wait_for_voters();
        lab
    }

    /// Marks all members as live and serving.
    pub fn set_all_serving(&self) {
        let member =
            |replica| MemberView { replica, live: true, serving: true, placed: true, domain: None };
        *self.members.lock() = (1..=self.dirs.len() as u64).map(member).collect();
    }

    /// Waits until all replicas are voters.
    pub fn wait_for_voters(&self) {
        self.wait_until("all are voters", |lab| {
            lab.nodes.iter().all(|n| {
                let conf = n.running.states[0].conf();
                conf.voters.len() == lab.dirs.len() && conf.voters_outgoing.is_empty()
            })
        });
    }

    pub fn start(&mut self, replica: u64) {
        let routes = (1..=self.dirs.len() as u64).map(|r| (r, DirectorId(r as u32))).collect();
        let inputs = inputs(self.metrics(replica));
        self.start_with(replica, routes, inputs, Arc::default());
    }

    pub fn start_with(
        &mut self,
        replica: u64,
        routes: Routes,
        inputs: (Handle, Receiver<Input>),
        attached: Arc<AtomicBool>,
    ) {
        let db = Database::open(self.dirs[replica as usize - 1].path()).unwrap();
        let replica_key = ReplicaKey { group: GROUP, generation: 1, replica };
        if stored_replica(&db, GROUP).unwrap().is_none() {
            match replica {
                1 => bootstrap(&db, replica_key, &Records::new()).unwrap(),
                _ => create_empty(&db, replica_key).unwrap(),
            }
        }
        let applied = Applied::default();
        let metrics = self.metrics(replica).clone();
        let load = |records| {
            let mut machine = MemoryMachine {
                applied: applied.clone(),
                attached,
                members: self.members.clone(),
                ..MemoryMachine::default()
            };
            machine.install(records).map(|()| machine)
        };
        let config = config(metrics.clone());
        let group = Group::open(&db, replica_key, &config, load).unwrap();
        let me = DirectorId(replica as u32);
        let transport = Arc::new(TestTransport { me, net: Arc::downgrade(&self.net) });
        let runtime = self.runtime.handle().clone();
        let environment = Environment {
            db: db.clone(),
            transport,
            runtime,
            changes: Default::default(),
            on_thread: || {},
        };
        let running = start(config, vec![group], environment, routes, None, inputs).unwrap();
        self.net.nodes.lock().insert(me, running.handle.clone());
        self.nodes.push(Node { replica, db, applied, running });
    }

    /// Crashes a replica. Its pending writes are lost.
    pub fn crash(&mut self, replica: u64) {
        let at = self.nodes.iter().position(|n| n.replica == replica).unwrap();
        let node = self.nodes.remove(at);
        assert_eq!(node.running.states[0].halted(), None, "replica {replica}");
        self.net.nodes.lock().remove(&DirectorId(replica as u32));
        node.db.gate.set(Gate::Broken);
    }

    pub fn wait_until(&self, description: &str, done: impl Fn(&TestCluster) -> bool) {
        let started = Instant::now();
        while !done(self) {
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {description}");
            for node in &self.nodes {
                assert_eq!(node.running.states[0].halted(), None, "replica {}", node.replica);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    pub fn node(&self, replica: u64) -> &Node {
        self.nodes.iter().find(|n| n.replica == replica).unwrap()
    }

    pub fn metrics(&self, replica: u64) -> &Arc<Metrics> {
        &self.metrics[replica as usize - 1]
    }

    pub fn is_leader(&self, replica: u64) -> bool {
        self.node(replica).running.states[0].progress().is_leader
    }

    /// Waits until all replicas agree on a leader, and returns the leader's ID.
    pub fn leader(&self) -> u64 {
        let known = |lab: &TestCluster| {
            let leader = lab.nodes[0].running.states[0].progress().leader;
            let same = |n: &Node| n.running.states[0].progress().leader == leader;
            (lab.nodes.iter().all(same) && lab.nodes.iter().any(|n| n.replica == leader))
                .then_some(leader)
        };
        self.wait_until("a leader", |lab| known(lab).is_some_and(|l| lab.is_leader(l)));
        known(self).unwrap_or_else(|| self.leader())
    }

    /// Proposes `entries` new entries at `replica`.
    pub fn propose(&mut self, replica: u64, entries: u64) {
        for _ in 0..entries {
            self.proposed += 1;
            let mut data = self.proposed.to_be_bytes().to_vec();
            data.resize(200, 7);
            let (reply, _) = oneshot::channel();
            self.node(replica).running.handle.send(Input::Propose(GROUP, data, reply));
        }
    }

    /// Proposes an entry and waits until all replicas have applied it. Retries with a new entry if necessary, because a
    /// proposal can be dropped during a leadership transfer.
    pub fn wait_for_progress(&mut self) {
        let started = Instant::now();
        loop {
            let leader = self.leader();
            self.propose(leader, 1);
            let (last, tried) = (self.proposed, Instant::now());
            while tried.elapsed() < Duration::from_secs(2) {
                if self.nodes.iter().all(|n| TestCluster::has_applied(n, last)) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(2));
            }
            assert!(started.elapsed() < TIMEOUT, "the group makes no progress");
        }
    }

    pub fn has_applied(node: &Node, number: u64) -> bool {
        node.applied.lock().values().any(|d| d.starts_with(&number.to_be_bytes()))
    }

    pub fn terms(&self) -> Vec<u64> {
        self.nodes.iter().map(|n| n.running.states[0].progress().term).collect()
    }
}
