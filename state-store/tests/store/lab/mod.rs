//! Provides the lab: a test cluster of several stores in one process, connected by an in-memory network.

mod commits;
mod copies;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{
    BackendId, ClusterState, ControlCommand, ControlOutcome, DirectorId, ListenerId, MemberState,
};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::protection::CommitTable;
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionChange, SessionFlags, SessionLookup,
    SessionRecord, SessionSink, SessionUpdate,
};
use holdfast_state_store::life::MergeRequest;
use holdfast_state_store::memory::MemoryNetwork;
use holdfast_state_store::{Limits, PeerCalls, Store, StoreConfig, StoreError};
use parking_lot::Mutex;
use tokio::sync::watch;

pub const SHARDS: u16 = 4;
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A session table that keeps every session that the store delivers to it.
#[derive(Default)]
pub struct Table {
    pub sessions: Mutex<HashMap<FlowKey, SessionRecord>>,
    /// The shards whose sessions have been installed. The store may install a shard more than once.
    pub installs: Mutex<HashSet<ShardId>>,
    pub copies: copies::MemoryCopies,
    pub commits: commits::RecordedCommits,
    cluster: OnceLock<watch::Receiver<Option<Arc<ClusterState>>>>,
}

impl Table {
    /// Creates a table and attaches it to this store.
    pub fn attach(store: &Store) -> Arc<Table> {
        let table = Arc::new(Table::default());
        // Do not hold the store itself, because that would be a reference cycle.
        table.cluster.set(store.cluster()).expect("a new table");
        store.attach_sink(table.clone());
        table
    }

    fn shard(&self, record: &SessionRecord) -> Option<ShardId> {
        let cluster = self.cluster.get()?.borrow().clone()?;
        Some(cluster.shards.shard(record.bucket(&cluster.bucket_key)))
    }
}

impl SessionSink for Table {
    fn created(&self, record: &SessionRecord) {
        let mut sessions = self.sessions.lock();
        let newer = sessions.get(&record.key).is_none_or(|stored| {
            stored.incarnation == record.incarnation || record.supersedes(stored)
        });
        if newer {
            sessions.insert(record.key, record.clone());
        }
    }
    fn updated(&self, update: &SessionUpdate) {
        if let Some(stored) = self.sessions.lock().get_mut(&update.key)
            && stored.incarnation == update.incarnation
        {
            stored.flags = stored.flags.with(update.flags);
        }
    }
    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.sessions.lock().retain(|k, r| k != key || r.incarnation != *incarnation);
    }
    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        let mut sessions = self.sessions.lock();
        sessions.retain(|_, r| self.shard(r) != Some(shard));
        sessions.extend(records.iter().map(|r| (r.key, r.clone())));
        self.installs.lock().insert(shard);
    }
    fn duplicate_found(&self, first: &SessionRecord) {
        let mut sessions = self.sessions.lock();
        if let Some(own) = sessions.get_mut(&first.key)
            && own.incarnation.isn == first.incarnation.isn
            && !own.flags.established()
            && first.supersedes(own)
        {
            *own = first.clone();
        }
    }
    fn copies(&self) -> Option<&dyn CopyTable> {
        Some(&self.copies)
    }
    fn commits(&self) -> Option<&dyn CommitTable> {
        Some(&self.commits)
    }
    fn find(&self, key: &FlowKey) -> SessionLookup {
        let sessions = self.sessions.lock();
        let found = sessions.values().find(|r| r.key == *key || r.reply == *key);
        found.map_or(SessionLookup::NotFound, |r| SessionLookup::Session(Box::new(r.clone())))
    }
}

/// Answers each call with the request followed by the caller's ID. It merges superseded changes only while `merger` is
/// set.
#[derive(Default)]
pub struct Echo {
    pub merger: Mutex<Option<Store>>,
    pub messages: Mutex<Vec<(DirectorId, Vec<u8>)>>,
}

impl PeerCalls for Echo {
    fn call(&self, from: DirectorId, mut request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        if let Ok(MergeRequest::Archive(lost)) = serde_json::from_slice(&request)
            && let Some(store) = self.merger.lock().clone()
        {
            return Box::pin(async move {
                store.archive(lost).await.map_or(Vec::new(), |()| b"null".to_vec())
            });
        }
        request.push(from.0 as u8);
        Box::pin(std::future::ready(request))
    }
    fn message(&self, from: DirectorId, message: Vec<u8>) {
        self.messages.lock().push((from, message));
    }
}

pub struct Node {
    pub store: Store,
    pub table: Arc<Table>,
    pub echo: Arc<Echo>,
    pub config: StoreConfig,
    pub dir: Arc<tempfile::TempDir>,
}

impl Node {
    pub fn id(&self) -> DirectorId {
        self.store.me().expect("the node is a member")
    }
    pub fn sessions(&self) -> usize {
        self.table.sessions.lock().len()
    }
    pub fn leads_control(&self) -> bool {
        self.store.groups().first().is_some_and(|g| g.leader == self.store.me())
    }
}

pub struct Lab {
    pub network: MemoryNetwork,
    pub nodes: Vec<Node>,
}

pub fn config(dir: &tempfile::TempDir, number: u16, echo: &Arc<Echo>) -> StoreConfig {
    let listen: SocketAddr = ([127, 0, 0, 1], 20_000 + number).into();
    StoreConfig {
        // Vary the number of drivers, as in a cluster whose directors have different numbers of cores.
        session_drivers: 1 + usize::from(number) % 3,
        // Use a low threshold, so that these tests cover large snapshots. The simulation covers only small snapshots.
        limits: Limits { inline_snapshot_records: 8, ..Limits::default() },
        ..StoreConfig::new(dir.path().join("data"), format!("d{number}"), listen, echo.clone())
    }
}

impl Lab {
    /// Starts a cluster with this number of directors, and waits until they have caught up and all voters are in place.
    pub async fn new(directors: u16) -> Lab {
        Lab::with(directors, |_| {}).await
    }

    pub async fn with(directors: u16, adjust: impl Fn(&mut StoreConfig)) -> Lab {
        // `RUST_LOG`-like output would need another crate. Instead, a failed wait prints the state of every node.
        let mut lab = Lab { network: MemoryNetwork::new(), nodes: Vec::new() };
        let first = lab.fresh(1, &adjust).await;
        first.store.init_cluster(SHARDS).await.unwrap();
        lab.nodes.push(first);
        for number in 2..=directors {
            lab.add(number, &adjust).await;
        }
        lab.settled().await;
        lab
    }

    pub async fn fresh(&self, number: u16, adjust: impl Fn(&mut StoreConfig)) -> Node {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let echo = Arc::new(Echo::default());
        let mut config = config(&dir, number, &echo);
        adjust(&mut config);
        self.start(dir, config, echo).await.unwrap()
    }

    pub async fn start(
        &self,
        dir: Arc<tempfile::TempDir>,
        config: StoreConfig,
        echo: Arc<Echo>,
    ) -> Result<Node, StoreError> {
        let until = Instant::now() + TIMEOUT;
        let store = loop {
            match Store::open_with(config.clone(), Arc::new(self.network.clone())).await {
                // Pending requests of the previous run keep the database open until they complete or time out.
                Err(StoreError::Locked(_)) if Instant::now() < until => {
                    tokio::time::sleep(Duration::from_millis(20)).await
                }
                opened => break opened?,
            }
        };
        let table = Table::attach(&store);
        Ok(Node { store, table, echo, config, dir })
    }

    pub async fn add(&mut self, number: u16, adjust: impl Fn(&mut StoreConfig)) {
        let node = self.fresh(number, adjust).await;
        let name = format!("d{number}");
        let token = self.nodes[0].store.issue_token(&name, Duration::from_secs(60)).await.unwrap();
        node.store.join(&token).await.unwrap();
        self.nodes.push(node);
        let director = self.nodes.last().unwrap().id();
        let active = ControlCommand::SetState { director, state: MemberState::Active, force: None };
        self.control(active).await;
    }

    pub async fn control(&self, command: ControlCommand) -> ControlOutcome {
        let outcome = self.nodes[0].store.control(command, TIMEOUT).await.unwrap();
        assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
        outcome
    }

    /// Waits until all directors have caught up and every Raft group has the expected number of voters.
    pub async fn settled(&self) {
        let directors = self.nodes.len().min(5);
        let voters = directors - (directors + 1) % 2;
        self.until("settled", || {
            self.nodes.iter().all(|n| {
                n.store.caught_up().is_ok()
                    && n.store.has_quorum()
                    && n.store.groups().iter().all(|g| {
                        g.voters.len() == voters
                            && g.voters.len() + g.learners.len() == self.nodes.len()
                            && !g.joint
                    })
            })
        })
        .await;
    }

    pub async fn until(&self, condition: &str, done: impl Fn() -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !done() {
            if Instant::now() > until {
                let seen: Vec<String> = self
                    .nodes
                    .iter()
                    .map(|n| {
                        format!(
                            "{}: sessions {} caught up {:?}\n  {:#?}",
                            n.config.name,
                            n.sessions(),
                            n.store.caught_up(),
                            n.store.groups()
                        )
                    })
                    .collect();
                panic!("timed out waiting for: {condition}\n{}", seen.join("\n"));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Proposes sessions repeatedly until all directors have them, because a proposal is lost if its leader dies. The
    /// daemon's periodic scan of its session table repeats proposals in the same way.
    pub async fn create_all(&self, at: usize, numbers: std::ops::Range<u16>, total: usize) {
        let last = Mutex::new(None::<Instant>);
        self.until("created", || {
            let again = last.lock().is_none_or(|at| at.elapsed() > Duration::from_secs(1));
            if again {
                *last.lock() = Some(Instant::now());
                let known = self.nodes[at].table.sessions.lock();
                let missing: Vec<u16> =
                    numbers.clone().filter(|n| !known.contains_key(&key(*n))).collect();
                drop(known);
                for n in missing {
                    self.create(at, n);
                }
            }
            self.nodes.iter().all(|n| n.sessions() == total)
        })
        .await;
    }

    /// The index of the node that leads the control group, which stores membership and configuration.
    pub fn leader(&self) -> usize {
        self.nodes.iter().position(|n| n.leads_control()).expect("the control group has a leader")
    }

    /// Proposes session number `n` to its shard, through the node with index `at`.
    pub fn create(&self, at: usize, n: u16) {
        let record = record(n, self.nodes[at].id());
        let cluster = self.nodes[at].store.cluster().borrow().clone().unwrap();
        let shard = cluster.shards.shard(record.bucket(&cluster.bucket_key));
        self.nodes[at].store.propose(shard, vec![SessionChange::Create(record)]).unwrap();
    }

    /// Simulates a machine crash by isolating the node from the network.
    pub async fn kill(&mut self, at: usize) -> Node {
        let node = self.nodes.remove(at);
        self.network.isolate(node.id());
        node
    }
}

pub fn key(n: u16) -> FlowKey {
    let client = SocketAddr::from(([192, 0, 2, (n >> 12) as u8], 10_000 + (n & 0xfff)));
    FlowKey::new(Protocol::Tcp, client, "203.0.113.10:80".parse().unwrap())
}

pub fn record(n: u16, owner: DirectorId) -> SessionRecord {
    let flags = SessionFlags::CLIENT_OPENED
        .with(SessionFlags::BACKEND_ANSWERED)
        .with(SessionFlags::ESTABLISHED);
    let half = DirectionState { age_ms: 0, seq: 1, ack: 1 };
    SessionRecord {
        key: key(n),
        reply: key(n).reversed(),
        incarnation: Incarnation { stamp: 1, creator: owner, counter: u64::from(n), isn: 7 },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner,
        flags,
        created_age_ms: 0,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: half,
        backend_seen: half,
    }
}

/// Registers a node's young sessions with their witnesses, as a thread in the daemon does.
pub struct Owner {
    pub store: Store,
    table: Arc<Table>,
    young: Arc<Mutex<Vec<SessionRecord>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Owner {
    pub fn of(node: &Node) -> Owner {
        let (store, young) = (node.store.clone(), Arc::<Mutex<Vec<SessionRecord>>>::default());
        let (task_store, task_young) = (store.clone(), young.clone());
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(1)).await;
                let Some(registrar) = task_store.registrar() else { continue };
                if registrar.begin_walk_if_due() {
                    let all = task_young.lock().clone();
                    registrar.on_walked(&all, true);
                }
                registrar.send(false);
            }
        });
        Owner { store, table: node.table.clone(), young, task }
    }

    pub fn all(lab: &Lab) -> Vec<Owner> {
        lab.nodes.iter().map(Owner::of).collect()
    }

    /// Opens a session on this node.
    pub fn open(&self, record: SessionRecord) {
        self.young.lock().push(record.clone());
        self.table.sessions.lock().insert(record.key, record.clone());
        self.store.registrar().expect("the node is a member").on_opened(&[record]);
    }

    /// Stops sending registrations.
    pub fn silence(&self) {
        self.task.abort();
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.silence();
    }
}
