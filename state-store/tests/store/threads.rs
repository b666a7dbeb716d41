//! Tests that slow work in one shard does not delay other shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};

use holdfast_schema::bucket::ShardId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, SessionChange, SessionFlags, SessionLookup, SessionRecord, SessionSink,
    SessionUpdate,
};
use parking_lot::Mutex;

use crate::lab::{Lab, Node, SHARDS, TIMEOUT, Table, key, record};

/// A session table that blocks when the store installs a non-empty snapshot of shard 0.
struct SlowTable {
    table: Arc<Table>,
    has_blocked: AtomicBool,
    gate: Mutex<Receiver<()>>,
}

impl SlowTable {
    /// Attaches the table, which blocks until the returned sender is dropped.
    fn attach(node: &Node) -> (Arc<SlowTable>, Sender<()>) {
        let (sender, gate) = channel();
        let table = node.table.clone();
        let slow = Arc::new(SlowTable { table, has_blocked: false.into(), gate: gate.into() });
        node.store.attach_sink(slow.clone());
        (slow, sender)
    }
}

impl SessionSink for SlowTable {
    fn created(&self, record: &SessionRecord) {
        self.table.created(record);
    }
    fn updated(&self, _: &SessionUpdate) {}
    fn expired(&self, _: &FlowKey, _: &Incarnation) {}
    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        if shard == ShardId(0) && !records.is_empty() {
            self.has_blocked.store(true, Ordering::Relaxed);
            let _ = self.gate.lock().recv();
        }
        self.table.installed(shard, records);
    }
    fn duplicate_found(&self, _: &SessionRecord) {}
    fn find(&self, key: &FlowKey) -> SessionLookup {
        self.table.find(key)
    }
}

/// Creates another session in a shard, and waits until the node with index `at` has it.
async fn create_in(lab: &Lab, shard: u16, at: usize) {
    let (cluster, owner) =
        (lab.nodes[0].store.cluster().borrow().clone().unwrap(), lab.nodes[0].id());
    let shard_of = |n| cluster.shards.shard(record(n, owner).bucket(&cluster.bucket_key));
    let n = (10_000..20_000).find(|n| shard_of(*n) == ShardId(shard)).unwrap();
    lab.create(0, n);
    lab.until("applied", || lab.nodes[at].table.sessions.lock().contains_key(&key(n))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_driver_does_not_delay_other_drivers() {
    let lab = Lab::with(1, |config| config.session_drivers = 2).await;
    create_in(&lab, 0, 0).await;
    let (slow, _gate) = SlowTable::attach(&lab.nodes[0]);
    lab.until("blocked", || slow.has_blocked.load(Ordering::Relaxed)).await;
    create_in(&lab, SHARDS - 1, 0).await;
}

/// Restarts the last node without a network, and returns the number of sessions on its disk.
async fn stored_sessions(lab: &mut Lab) -> usize {
    let old = lab.nodes.pop().unwrap();
    old.store.shutdown().await;
    let alone = Lab { network: Default::default(), nodes: Vec::new() };
    let node = alone.start(old.dir, old.config, old.echo).await.unwrap();
    alone.until("loaded", || node.table.installs.lock().len() >= usize::from(SHARDS)).await;
    node.sessions()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loading_a_large_snapshot_does_not_delay_other_shards() {
    let mut lab = Lab::new(1).await;
    // Create so many sessions that storing each shard's snapshot takes several writes.
    lab.create_all(0, 20_000..40_000, 20_000).await;
    let node = lab.fresh(2, |config| config.session_drivers = 1).await;
    let (slow, gate) = SlowTable::attach(&node);
    let token = lab.nodes[0].store.issue_token("d2", TIMEOUT).await.unwrap();
    node.store.join(&token).await.unwrap();
    lab.nodes.push(node);
    lab.until("blocked", || slow.has_blocked.load(Ordering::Relaxed)).await;
    // Attach the sink again while the snapshot is being loaded. The resulting resync must not replace the snapshot's
    // sessions with the old state.
    lab.nodes[1].store.attach_sink(slow);
    create_in(&lab, 0, 0).await;
    create_in(&lab, 1, 1).await;
    assert_eq!(lab.nodes[1].store.applied()[0], 0);
    assert!(lab.nodes[1].store.caught_up().is_err());
    drop(gate);
    lab.settled().await;
    lab.until("complete", || lab.nodes[1].sessions() == 20_002).await;
    assert_eq!(stored_sessions(&mut lab).await, 20_002);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_replaces_the_records_of_a_lagging_replica() {
    let mut lab = Lab::with(2, |config| config.limits.log_bytes = 1).await;
    lab.create_all(0, 0..200, 200).await;
    let old = lab.nodes.pop().unwrap();
    old.store.shutdown().await;
    let store = lab.nodes[0].store.clone();
    let cluster = store.cluster().borrow().clone().unwrap();
    let mut closed = record(0, lab.nodes[0].id());
    closed.flags = closed.flags.with(SessionFlags::RESET);
    let shard = cluster.shards.shard(closed.bucket(&cluster.bucket_key));
    store.propose(shard, vec![SessionChange::Create(closed)]).unwrap();
    // While the session expires, the entries that advance the shard's clock cause checkpoints. These truncate the log,
    // so the stopped director will need a snapshot.
    lab.until("expired", || lab.nodes[0].sessions() == 199).await;
    lab.create_all(0, 200..300, 299).await;
    lab.nodes.push(lab.start(old.dir, old.config, old.echo).await.unwrap());
    lab.settled().await;
    assert!(lab.nodes[1].store.metrics().snapshots_installed.load(Ordering::Relaxed) > 0);
    assert_eq!(lab.nodes[1].sessions(), 299);
    assert_eq!(stored_sessions(&mut lab).await, 299);
}
