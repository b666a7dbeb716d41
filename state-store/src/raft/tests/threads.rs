//! Tests a driver on its own threads, with RocksDB.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use holdfast_test_support::poll::until;

use super::*;
use crate::liveness::Decision;
use crate::peer::{PeerInfo, PeerLiveness, TrafficClass};
use crate::raft::{Environment, Routes, inputs, start};
use crate::transport::Transport;

const TIMEOUT: Duration = Duration::from_secs(30);

type Outcome<T> = BoxFuture<'static, Result<T, String>>;

/// Counts messages and delivers none.
#[derive(Default)]
struct Counter(AtomicU64);

impl Transport for Counter {
    fn send(&self, _: DirectorId, _: TrafficClass, _: Bytes) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
    fn request(&self, _: DirectorId, _: TrafficClass, _: Bytes, _: Duration) -> Outcome<Bytes> {
        unreachable!("drivers send no requests")
    }
    fn is_congested(&self, _: DirectorId, _: TrafficClass) -> bool {
        false
    }
    fn send_snapshot(&self, _: DirectorId, _: Bytes, _: Bytes) -> Outcome<()> {
        Box::pin(std::future::pending())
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

#[tokio::test]
async fn driver_works_despite_full_queue_and_stalled_disk() {
    let (dir, config, machine) = (tempfile::tempdir().unwrap(), config(), MemoryMachine::default());
    let (db, metrics) = (Database::open(dir.path()).unwrap(), config.metrics.clone());
    machine.members.lock().extend([1, 2].map(machine::member));
    let (attached, applied) = (machine.attached.clone(), machine.applied.clone());
    let (groups, counter) =
        (vec![open(&db, (GROUP, 1), &config, machine)], Arc::<Counter>::default());
    let sent = || counter.0.load(Ordering::Relaxed);
    let (handle, queue) = inputs(&metrics);
    while handle.send(Input::FeedReady) {}
    handle.notify_attached();
    handle.set_members(|| Routes::from([(2, DirectorId(2))]));
    let environment = Environment {
        db: db.clone(),
        transport: counter.clone(),
        sealing: Box::new(|_| None),
        runtime: tokio::runtime::Handle::current(),
        changes: Default::default(),
        on_thread: || {},
    };
    // The driver starts without knowing which director hosts the other replica. It can therefore send a message only if
    // the membership update reaches it.
    let driver = start(config, groups, environment, Routes::new(), None, (handle, queue)).unwrap();
    until(TIMEOUT, "messages to the other replica", || sent() > 1);
    until(TIMEOUT, "the sink is attached", || attached.load(Ordering::Relaxed));
    assert!(metrics.synced_writes.load(Ordering::Relaxed) > 0, "the vote must be synced");

    // Do not drop the driver if an assertion fails, because the drop would wait for the stalled thread.
    let driver = std::mem::ManuallyDrop::new(driver);
    db.gate.set(Gate::Stalled);
    let (reply, accepted) = tokio::sync::oneshot::channel();
    driver.handle.send(Input::Propose(GROUP, vec![7], reply));
    accepted.await.unwrap().unwrap();
    let (before, is_applied) = (sent(), || applied.lock().values().any(|data| *data == [7]));
    until(TIMEOUT, "heartbeats during the stall", || sent() > before + 10);
    assert!(!is_applied());
    db.gate.set(Gate::Open);
    until(TIMEOUT, "the entry is applied", is_applied);
    assert!(metrics.slow_writes.load(Ordering::Relaxed) > 0, "the write must be counted as slow");
    std::mem::ManuallyDrop::into_inner(driver).stop();
}
