//! Tests clusters of real stores (raft-rs, RocksDB) over an in-memory network.

use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::ControlCommand;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};
use holdfast_state_store::memory::MemoryNetwork;
use holdfast_state_store::pki::backends;
use holdfast_state_store::{Phase, Store, StoreError};
use parking_lot::Mutex;

use crate::lab;
use crate::lab::{Lab, Node, Owner, TIMEOUT, key, record};
use crate::lookups::{Verdict, look_up};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one_works_and_survives_restarts() {
    let mut lab = Lab::new(1).await;
    (0..100).for_each(|n| lab.create(0, n));
    lab.until("100 sessions", || lab.nodes[0].sessions() == 100).await;
    let node = lab.nodes.pop().unwrap();
    assert_eq!(node.store.incarnation(), 1);
    let again = node.store.init_cluster(4).await.unwrap_err();
    assert!(matches!(again, StoreError::AlreadyMember { .. }), "{again}");
    node.store.shutdown().await;
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    assert_eq!((node.store.phase(), node.store.incarnation()), (Phase::Member, 2));
    lab.nodes.push(node);
    lab.until("sessions reloaded", || lab.nodes[0].sessions() == 100).await;
    lab.settled().await;
    // The store can issue backend certificates and configure the endpoint for backends.
    let (authority, now) = (lab.nodes[0].store.authority().unwrap(), SystemTime::now());
    backends::for_backend(&authority, "b1", now).unwrap();
    backends::server(&authority, now).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_proposed_anywhere_reach_every_director() {
    let lab = Lab::new(3).await;
    for n in 0..300 {
        lab.create(usize::from(n) % 3, n);
    }
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 300)).await;
    let indexes = lab.nodes[1].store.barrier(TIMEOUT).await.unwrap();
    assert!(indexes.iter().all(|i| *i > 1), "{indexes:?}");
    lab.nodes[2].store.wait_applied_everywhere(&indexes, TIMEOUT).await.unwrap();
    for node in &lab.nodes {
        let applied = node.store.applied();
        assert!(applied.iter().zip(&indexes).all(|(a, i)| a >= i), "{applied:?} {indexes:?}");
    }
    let beyond = vec![u64::MAX; indexes.len()];
    let never =
        lab.nodes[0].store.wait_applied_everywhere(&beyond, Duration::from_millis(50)).await;
    assert!(matches!(never, Err(StoreError::Deadline { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_and_broadcasts_reach_the_other_nodes() {
    let lab = Lab::new(2).await;
    let (a, b) = (&lab.nodes[0], &lab.nodes[1]);
    let answer = a.store.call(b.id(), vec![9], TIMEOUT).await.unwrap();
    assert_eq!(answer, [9, a.id().0 as u8]);
    b.store.broadcast(vec![5]);
    lab.until("broadcast received", || a.echo.messages.lock().contains(&(b.id(), vec![5]))).await;
}

/// Invariant: A session that the store has acknowledged survives the loss of any minority of its shard's voters. Also
/// checked by `a_killed_process_keeps_what_it_applied`, `failed_voter_does_not_shrink_group_to_one_voter` and
/// `crash_loses_no_acknowledged_entry_or_vote`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_leader_is_replaced_and_learner_promoted() {
    let mut lab = Lab::new(4).await;
    (0..50).for_each(|n| lab.create(0, n));
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 50)).await;
    let dead = lab.kill(lab.leader()).await;
    let started = std::time::Instant::now();
    lab.until("a new leader", || {
        lab.nodes.iter().any(|n| n.leads_control())
            && lab.nodes.iter().all(|n| n.store.has_quorum())
    })
    .await;
    // Elections take 0.5 to 1.5 s. The limit is much higher to allow for busy machines.
    assert!(started.elapsed() < Duration::from_secs(15), "took {:?}", started.elapsed());
    lab.create_all(1, 50..100, 100).await;
    // The old leader is declared down, and another director replaces it as a voter in every group.
    let id = dead.id();
    lab.until("replaced", || {
        lab.nodes.iter().all(|n| {
            n.store.cluster().borrow().as_ref().unwrap().members[&id].down
                && n.store.groups().iter().all(|g| g.voters.len() == 3 && !g.voters.contains(&id))
        })
    })
    .await;
    // The old leader comes back as a learner and catches up.
    lab.network.heal();
    lab.nodes.push(dead);
    lab.settled().await;
    lab.until("caught up", || lab.nodes.iter().all(|n| n.sessions() == 100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_director_catches_up() {
    let mut lab = Lab::new(3).await;
    (0..50).for_each(|n| lab.create(0, n));
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 50)).await;
    let node = lab.nodes.pop().unwrap();
    node.store.shutdown().await;
    (50..120).for_each(|n| lab.create(0, n));
    lab.until("replicated to the others", || lab.nodes.iter().all(|n| n.sessions() == 120)).await;
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    assert_eq!(node.store.incarnation(), 2);
    lab.nodes.push(node);
    lab.until("caught up", || lab.nodes.iter().all(|n| n.sessions() == 120)).await;
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_joiner_gets_snapshots_and_becomes_voter() {
    // Keep the log so short that it is compacted all the time.
    let short = |c: &mut holdfast_state_store::StoreConfig| c.limits.log_bytes = 2_000;
    let mut lab = Lab::with(2, short).await;
    for n in 0..2_000 {
        lab.create(0, n);
    }
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 2_000)).await;
    lab.until("compacted", || {
        let metrics = lab.nodes[0].store.metrics();
        metrics.checkpoints.load(std::sync::atomic::Ordering::Relaxed) >= 4
    })
    .await;
    lab.add(3, short).await;
    lab.settled().await;
    lab.until("all sessions received", || lab.nodes[2].sessions() == 2_000).await;
    let installs =
        lab.nodes[2].store.metrics().snapshots_installed.load(std::sync::atomic::Ordering::Relaxed);
    assert!(
        installs >= 5,
        "expected a snapshot for the control group and each of four shards: {installs}"
    );
    assert!(!lab.nodes[2].table.installs.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_director_rejoins_with_new_replica_id() {
    let mut lab = Lab::new(3).await;
    (0..50).for_each(|n| lab.create(0, n));
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 50)).await;
    let node = lab.nodes.pop().unwrap();
    let id = node.id();
    let replica =
        |lab: &Lab| lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&id].replica;
    let old = replica(&lab);
    node.store.shutdown().await;
    std::fs::remove_dir_all(node.config.data_dir.join("sessions")).unwrap();
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    assert_ne!(replica(&lab), old);
    lab.until("all sessions received", || lab.nodes[2].sessions() == 50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_lone_director_recreates_its_shards() {
    let mut lab = Lab::new(1).await;
    let node = lab.nodes.pop().unwrap();
    node.store.shutdown().await;
    std::fs::remove_dir_all(node.config.data_dir.join("sessions")).unwrap();
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    lab.create(0, 1);
    lab.until("session replicated", || lab.nodes[0].sessions() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applied_everywhere_waits_for_the_learner() {
    let lab = Lab::new(2).await;
    let (voter, learner) = (&lab.nodes[0], &lab.nodes[1]);
    voter.store.applied_everywhere(TIMEOUT).await.unwrap();
    lab.network.isolate(learner.id());
    lab.create(0, 1);
    lab.until("the voter has it", || voter.sessions() == 1).await;
    let brief = Duration::from_millis(400);
    let early = voter.store.applied_everywhere(brief).await;
    assert!(matches!(early, Err(StoreError::Deadline { .. })), "{early:?}");
    assert_eq!(learner.sessions(), 0);
    lab.network.heal();
    voter.store.applied_everywhere(TIMEOUT).await.unwrap();
    // `applied_everywhere` skips a learner that is still declared down, so wait for the learner explicitly.
    lab.until("the learner has it", || learner.sessions() == 1).await;
}

/// A sink that blocks in `installed` until the test unblocks it.
struct BlockingSink {
    waits: Mutex<mpsc::Receiver<()>>,
}

impl SessionSink for BlockingSink {
    fn created(&self, _: &SessionRecord) {}
    fn updated(&self, _: &SessionUpdate) {}
    fn expired(&self, _: &FlowKey, _: &Incarnation) {}
    fn installed(&self, _: ShardId, _: &[SessionRecord]) {
        let _ = self.waits.lock().recv();
    }
    fn duplicate_found(&self, _: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> SessionLookup {
        SessionLookup::NotFound
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_is_not_caught_up_until_sink_is_loaded() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let (echo, network) = (Arc::default(), MemoryNetwork::new());
    let config = lab::config(&dir, 1, &echo);
    let store = Store::open_with(config.clone(), Arc::new(network.clone())).await.unwrap();
    store.init_cluster(lab::SHARDS).await.unwrap();
    // The director's session table is not attached.
    let node = Node { store, table: Arc::default(), echo, config, dir };
    let lab = Lab { network, nodes: vec![node] };
    let store = &lab.nodes[0].store;
    lab.until("caught up", || store.caught_up().is_ok()).await;
    let (release, waits) = mpsc::channel();
    store.attach_sink(Arc::new(BlockingSink { waits: Mutex::new(waits) }));
    for _ in 0..lab::SHARDS {
        assert!(
            store
                .caught_up()
                .is_err_and(|reason| reason.contains("the session table has not loaded"))
        );
        assert!(store.is_loading_sessions());
        release.send(()).unwrap();
    }
    drop(release);
    lab.until("sink loaded", || store.caught_up().is_ok()).await;
    assert!(!store.is_loading_sessions());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_finds_session_on_any_director_and_denial_needs_all_answers() {
    let mut lab = Lab::new(3).await;
    let _owners = Owner::all(&lab);
    lab.create(0, 1);
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 1)).await;
    // One director has lost the session, but the others still have it.
    lab.nodes[2].table.sessions.lock().clear();
    let verdict = look_up(&lab.nodes[2].store, key(1), None).await;
    assert!(matches!(verdict, Verdict::Found(r) if r.key == key(1)));
    let verdict = look_up(&lab.nodes[2].store, key(1).reversed(), None).await;
    assert!(
        matches!(verdict, Verdict::Found(_)),
        "the reversed key finds the session too: {verdict:?}"
    );
    // If two sessions have the same key, the newer one wins. Their initial sequence numbers (ISNs) must differ here,
    // because otherwise they would count as duplicate sessions of one connection.
    let mut newer = record(1, lab.nodes[1].id());
    newer.incarnation.stamp = 5;
    newer.incarnation.isn += 1;
    lab.nodes[1].table.sessions.lock().insert(newer.key, newer);
    let verdict = look_up(&lab.nodes[2].store, key(1), None).await;
    assert!(matches!(verdict, Verdict::Found(r) if r.incarnation.stamp == 5));
    // Right after a membership change, the answer "no such session" is not authoritative (`NotFound`). Later it
    // becomes authoritative (`Denied`). On a slow machine, even the first query may get `Denied`.
    let first = look_up(&lab.nodes[0].store, key(2), None).await;
    assert!(matches!(first, Verdict::NotFound | Verdict::Denied), "{first:?}");
    let started = std::time::Instant::now();
    while look_up(&lab.nodes[0].store, key(2), None).await != Verdict::Denied {
        assert!(started.elapsed() < TIMEOUT, "the query never returned `Denied`");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The answer "no such session" is never authoritative while a director is unreachable.
    let dead = lab.kill(2).await;
    assert_eq!(look_up(&lab.nodes[0].store, key(2), None).await, Verdict::Unknown);
    drop(dead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_commits_nothing_until_majority_returns() {
    let mut lab = Lab::new(3).await;
    lab.create(0, 1);
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 1)).await;
    let (one, two) = (lab.kill(2).await, lab.kill(1).await);
    lab.until("no quorum", || !lab.nodes[0].store.has_quorum()).await;
    lab.create(0, 2);
    let command = ControlCommand::EndPlanned { id: 99 };
    let refused = lab.nodes[0].store.control(command, Duration::from_millis(300)).await;
    assert!(matches!(refused, Err(StoreError::Deadline { .. })), "{refused:?}");
    assert_eq!(lab.nodes[0].sessions(), 1);
    lab.network.heal();
    lab.nodes.extend([two, one]);
    lab.create_all(0, 1..3, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_replicate_despite_message_loss() {
    let lab = Lab::new(3).await;
    lab.network.set_loss(20);
    lab.create_all(1, 0..300, 300).await;
    lab.network.heal();
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_steps_down_and_rejoins() {
    let lab = Lab::new(3).await;
    lab.create_all(0, 0..20, 20).await;
    let alone = lab.leader();
    lab.network.isolate(lab.nodes[alone].id());
    lab.until("it steps down", || !lab.nodes[alone].store.has_quorum()).await;
    let other = (alone + 1) % 3;
    let rest = |lab: &Lab, n: usize| {
        lab.nodes.iter().enumerate().filter(|(at, _)| *at != alone).all(|(_, d)| d.sessions() == n)
    };
    lab.until("the others make progress", || {
        lab.create(other, 30);
        rest(&lab, 21)
    })
    .await;
    assert_eq!(lab.nodes[alone].sessions(), 20);
    lab.network.heal();
    lab.until("it has caught up", || lab.nodes[alone].sessions() == 21).await;
    lab.settled().await;
}
