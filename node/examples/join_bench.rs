//! Measures the transfer of many sessions to a joining director: `join_bench [SESSIONS]`.
//!
//! Two stores run in one process, with real session tables, RocksDB, and QUIC on the loopback interface. There are no
//! workers and no sweep. In a cluster of two, the new director's share is all sessions.
//!
//! Pauses are measured with no-op entries. The sender's pause is the time to commit a no-op entry in every shard. The
//! recipient's pause is the additional time to apply those entries in the shards that it already follows.
//!
//! With five million sessions, each further one took 484 bytes: 256 in the session table, 152 in its group, and the rest
//! in indexes and buffers. Idle session groups used 0.4 % of a core with two and with five million sessions.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use holdfast_director::session::SessionTable;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, ListenerId};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionChange, SessionFlags, SessionRecord,
};
use holdfast_state_store::{PeerCalls, Store, StoreConfig};

const SHARDS: u16 = 64;
/// The number of sessions that are proposed together.
const ROUND_SESSIONS: u32 = 32_768;
const TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

struct NoPeerCalls;

impl PeerCalls for NoPeerCalls {
    fn call(&self, _: DirectorId, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }
    fn message(&self, _: DirectorId, _: Vec<u8>) {}
}

fn record(n: u32, cluster: &ClusterState) -> SessionRecord {
    let client = ((0x0a00_0000 + n).to_be_bytes(), 40_000);
    let key = FlowKey::new(Protocol::Tcp, client.into(), ([203, 0, 113, 10], 80).into());
    let bucket = cluster.bucket_key.bucket(key.protocol, &key.src, key.src_port);
    let port = 1_024 + (n % 1_000) as u16 * 64 + bucket.index() as u16;
    let local = ((0x6440_0000 + n / 1_000).to_be_bytes(), port);
    let half = DirectionState { age_ms: 0, seq: n, ack: n };
    SessionRecord {
        key,
        reply: FlowKey::new(Protocol::Tcp, ([198, 51, 100, 1], 80).into(), local.into()),
        incarnation: Incarnation { stamp: 1, creator: DirectorId(1), counter: n.into(), isn: n },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(1),
        flags: SessionFlags::ESTABLISHED,
        created_age_ms: 3_000,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: half,
        backend_seen: half,
    }
}

async fn open(dir: &Path, name: &str) -> Result<Store> {
    let listen = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    let config = StoreConfig::new(dir.join(name), name.to_owned(), listen, Arc::new(NoPeerCalls));
    Ok(Store::open(config).await?)
}

fn attach_table(
    store: &Store,
    id: u32,
    cluster: &ClusterState,
    sessions: u32,
) -> Arc<SessionTable> {
    let table = Arc::new(SessionTable::new(sessions + sessions / 8, sessions, DirectorId(id), 1));
    table.set_cluster(&cluster.bucket_key, &cluster.shards);
    table.tick(10_000);
    store.attach_sink(table.clone());
    table
}

async fn until(condition: &str, holds: impl Fn() -> bool) -> Result<()> {
    let started = Instant::now();
    while !holds() {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting until {condition}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn fill(
    store: &Store,
    table: &SessionTable,
    cluster: &ClusterState,
    sessions: u32,
) -> Result<()> {
    for first in (0..sessions).step_by(ROUND_SESSIONS as usize) {
        let mut batches = vec![Vec::new(); SHARDS.into()];
        for record in (first..sessions.min(first + ROUND_SESSIONS)).map(|n| record(n, cluster)) {
            let shard = cluster.shards.shard(record.bucket(&cluster.bucket_key));
            batches[usize::from(shard.0)].push(SessionChange::Create(record));
        }
        for (shard, batch) in (0..).zip(batches) {
            ensure!(store.propose(ShardId(shard), batch).is_ok(), "a shard's queue is full");
        }
        until("the previous round is applied", || table.sessions() >= first).await?;
    }
    until("all sessions are applied", || table.sessions() == sessions).await
}

/// Measures the pauses of the sender and of the recipient until the recipient has caught up.
async fn probe(sender: &Store, recipient: &Store) -> Result<[Vec<Duration>; 2]> {
    let (started, mut pauses) = (Instant::now(), [Vec::new(), Vec::new()]);
    while let Err(reason) = recipient.caught_up() {
        ensure!(started.elapsed() < TIMEOUT, "the new director has not caught up: {reason}");
        let previous = sender.applied();
        tokio::time::sleep(PROBE_INTERVAL).await;
        let (before, proposed) = (recipient.applied(), Instant::now());
        let indexes = sender.barrier(TIMEOUT).await?;
        let committed = Instant::now();
        until("the no-ops are applied", || {
            let applied = recipient.applied();
            (0..before.len()).all(|at| before[at] < previous[at] || applied[at] >= indexes[at])
        })
        .await?;
        pauses[0].push(committed - proposed);
        pauses[1].push(committed.elapsed());
    }
    Ok(pauses)
}

/// The CPU time of the threads that run the session groups.
fn driver_cpu_time() -> Result<Duration> {
    let mut total = Duration::ZERO;
    for task in std::fs::read_dir("/proc/self/task")?.flatten() {
        let read = |name| std::fs::read_to_string(task.path().join(name));
        if read("comm").is_ok_and(|name| name.starts_with("hf-sessions")) {
            total +=
                Duration::from_nanos(read("schedstat")?.split(' ').next().unwrap_or("").parse()?);
        }
    }
    Ok(total)
}

fn report(phase: &str, started: Instant) -> Result<()> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mib = |name| -> Result<u64> {
        let value = status.lines().find_map(|line| line.strip_prefix(name)).context(name)?;
        Ok(value.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
    };
    let (resident, peak) = (mib("VmRSS:")?, mib("VmHWM:")?);
    println!(
        "{phase} in {:.1?}; the process has {resident} MiB, peak {peak} MiB",
        started.elapsed()
    );
    Ok(())
}

async fn run(sessions: u32) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let sender = open(dir.path(), "d1").await?;
    sender.init_cluster(SHARDS).await?;
    let cluster = sender.cluster().borrow().clone().context("the cluster has no state")?;
    let table = attach_table(&sender, 1, &cluster, sessions);
    until("the first director is ready", || sender.caught_up().is_ok()).await?;
    let started = Instant::now();
    fill(&sender, &table, &cluster, sessions).await?;
    report(&format!("{sessions} sessions stored"), started)?;

    // Report each interval separately. The first intervals are not fully idle, because they include the expiry walk and
    // the checkpoints of the last sessions.
    for second in (3..=30).step_by(3) {
        let (started, before) = (Instant::now(), driver_cpu_time()?);
        tokio::time::sleep(Duration::from_secs(3)).await;
        let share = (driver_cpu_time()? - before).div_duration_f64(started.elapsed());
        println!("until {second} s, the idle session groups use {:.2} % of a core", 100.0 * share);
    }

    let recipient = open(dir.path(), "d2").await?;
    let table = attach_table(&recipient, 2, &cluster, sessions);
    let (token, started) = (sender.issue_token("d2", TIMEOUT).await?, Instant::now());
    let (joined, pauses) = tokio::join!(recipient.join(&token), probe(&sender, &recipient));
    joined?;
    let pauses = pauses?;
    ensure!(table.sessions() == sessions, "the new director has {} sessions", table.sessions());
    let snapshots = sender.metrics().snapshots_sent.load(Ordering::Relaxed);
    report(&format!("{snapshots} snapshots transferred"), started)?;
    for (name, mut pauses) in ["sender", "recipient"].into_iter().zip(pauses) {
        pauses.sort();
        let [median, p99, longest] = [50, 99, 100].map(|p| pauses[(pauses.len() - 1) * p / 100]);
        println!("{name}'s pause: median {median:.0?}, 99 % {p99:.0?}, longest {longest:.0?}");
    }
    recipient.shutdown().await;
    sender.shutdown().await;
    Ok(())
}

fn main() -> Result<()> {
    let sessions = std::env::args().nth(1).map_or(Some(5_000_000), |text| text.parse().ok());
    let sessions = sessions.filter(|n| (1_000..=100_000_000).contains(n));
    let sessions = sessions.context("usage: join_bench [SESSIONS], from 1000 to 100000000")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(run(sessions))
}
