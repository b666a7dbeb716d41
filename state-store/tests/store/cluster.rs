//! Tests clusters of real stores (raft-rs, RocksDB) over an in-memory network. A lab is a test cluster of stores in one
//! process. A shard, or session group, is one of the Raft groups that replicate sessions. The sink is the receiver of
//! applied session changes; in the daemon, it is the director's session table. A director that lacks a packet's session
//! asks the other directors for it with a query.

use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ControlCommand, ControlOutcome, MemberState};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};
use holdfast_state_store::memory::MemoryNetwork;
use holdfast_state_store::pki::backends;
use holdfast_state_store::{MissVerdict, Phase, Store, StoreError};
use parking_lot::Mutex;

use crate::lab;
use crate::lab::{Lab, Node, Owner, TIMEOUT, key, record};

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
async fn draining_director_transfers_its_votes_and_is_removed() {
    let lab = Lab::new(4).await;
    let director = lab.nodes[lab.leader()].id();
    for state in [MemberState::Draining, MemberState::Drained] {
        lab.control(ControlCommand::SetState { director, state, force: None }).await;
    }
    lab.until("its votes moved", || {
        lab.nodes.iter().all(|n| {
            n.store.groups().iter().all(|g| {
                g.voters.len() == 3 && !g.voters.contains(&director) && g.leader != Some(director)
            })
        })
    })
    .await;
    lab.control(ControlCommand::Remove { director, force: None }).await;
    lab.until("it left the groups", || {
        lab.nodes
            .iter()
            .filter(|n| n.store.me() != Some(director))
            .all(|n| n.store.groups().iter().all(|g| g.voters.len() == 3 && g.learners.is_empty()))
    })
    .await;
    let gone = lab.nodes.iter().find(|n| n.store.me() == Some(director)).unwrap();
    lab.until("removal noticed", || {
        gone.store.caught_up().is_err_and(|reason| reason.contains("removed from the cluster"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_voter_is_removed_only_after_its_vote_moves() {
    let mut lab = Lab::new(2).await;
    let director = lab.nodes[0].id();
    assert!(
        lab.nodes[1].store.groups().iter().all(|g| g.voters == [director]),
        "the first director is the only voter"
    );
    let before = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    let refused = |outcome| match outcome {
        ControlOutcome::Refused(refusal) => refusal,
        done => panic!("{done:?}"),
    };
    // Whichever director receives the request, the removal is refused with a hint on how to proceed.
    let outcome = lab.nodes[1].store.remove(director, None, TIMEOUT).await.unwrap();
    let refusal = refused(outcome);
    assert!(refusal.message.contains("there is no quorum in the control group"), "{refusal:?}");
    assert!(refusal.hint.contains("holdfast node drain d1"), "{refusal:?}");
    assert_eq!(lab.nodes[0].store.cluster().borrow().clone().unwrap(), before);
    // A forced removal is also refused while no other director can become the voter.
    lab.network.isolate(lab.nodes[1].id());
    lab.until("peer unreachable", || !lab.nodes[0].store.peers()[0].up).await;
    let force = Some("the rack burns".to_owned());
    let brief = Duration::from_secs(1);
    let outcome = lab.nodes[0].store.remove(director, force.clone(), brief).await.unwrap();
    let refusal = refused(outcome);
    assert!(refusal.message.contains("without director d1"), "{refusal:?}");
    let state = lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&director].state;
    assert_eq!(state, MemberState::Active, "the director keeps serving");
    lab.create(0, 1);
    lab.until("session replicated", || lab.nodes[0].sessions() == 1).await;
    // Once the second director is reachable, it becomes the voter before the removal, and then continues alone.
    lab.network.heal();
    lab.settled().await;
    lab.until("all members up", || {
        let cluster = lab.nodes[0].store.cluster().borrow().clone().unwrap();
        cluster.members.values().all(|m| !m.down)
    })
    .await;
    let outcome = lab.nodes[0].store.remove(director, force, TIMEOUT).await.unwrap();
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
    let gone = lab.nodes.remove(0);
    lab.settled().await;
    lab.create(0, 2);
    lab.until("session replicated", || lab.nodes[0].sessions() == 2).await;
    drop(gone);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_dead_voter_can_be_removed() {
    let mut lab = Lab::new(3).await;
    let dead = lab.kill(2).await;
    let (other, lost) = (lab.nodes[1].id(), dead.id());
    lab.until("declared down", || {
        lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&lost].down
    })
    .await;
    let remove = |director| {
        let force = Some("lost".to_owned());
        lab.nodes[0].store.control(ControlCommand::Remove { director, force }, TIMEOUT)
    };
    let ControlOutcome::Refused(refusal) = remove(other).await.unwrap() else {
        panic!("the live voter was removed")
    };
    assert!(refusal.hint.contains("d3 back first, or remove d3 with --force"), "{refusal:?}");
    assert!(matches!(remove(lost).await.unwrap(), ControlOutcome::Done { .. }));
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_removed_while_partitioned_stops_when_partition_heals() {
    let mut lab = Lab::new(3).await;
    let gone = lab.kill(2).await;
    let director = gone.id();
    lab.until("declared down", || {
        lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&director].down
    })
    .await;
    lab.control(ControlCommand::Remove { director, force: Some("lost".to_owned()) }).await;
    lab.settled().await;
    assert_eq!(gone.store.eviction_reason(), None, "the partitioned director was not notified");
    lab.network.heal();
    lab.until("removal noticed", || gone.store.eviction_reason().is_some()).await;
    let reason = gone.store.eviction_reason().unwrap();
    assert!(reason.contains("this director was removed from the cluster"), "{reason}");
    assert_eq!(gone.store.caught_up(), Err(reason));
    assert!(!gone.store.has_quorum());
    let refused = gone.store.control(ControlCommand::EndPlanned { id: 1 }, TIMEOUT).await;
    assert!(matches!(refused, Err(StoreError::Evicted(_))), "{refused:?}");
    // Restarting the removed director does not bring it back either.
    gone.store.shutdown().await;
    let again =
        lab.start(gone.dir, gone.config, gone.echo).await.err().expect("the start is refused");
    assert!(again.to_string().contains("removed from the cluster"), "{again}");
    assert!(again.to_string().contains("empty its data directory"), "{again}");
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_that_crashed_while_joining_can_join_with_same_token() {
    use holdfast_state_store::codec::wire::{JoinAnswer, JoinAsk};
    use holdfast_state_store::pki::{DirectorKey, JoinToken};
    use holdfast_state_store::transport::Connector;

    let mut lab = Lab::new(1).await;
    let token = lab.nodes[0].store.issue_token("d2", TIMEOUT).await.unwrap();
    let node = lab.fresh(2, |_| {}).await;
    // Simulate a first attempt: the key is saved and the cluster admits the joiner, which then crashes.
    let key = DirectorKey::generate().unwrap();
    key.save(&node.config.data_dir.join("joining")).unwrap();
    let parsed: JoinToken = token.parse().unwrap();
    let request = JoinAsk {
        request: holdfast_schema::cluster::RequestId(7),
        name: "d2".to_owned(),
        secret: parsed.secret,
        address: node.config.listen,
        signing_request: key.request().unwrap(),
        connected: Vec::new(),
        hops: 0,
    };
    let body = holdfast_state_store::codec::encode(&request).into();
    let answer = lab.network.request_join(parsed, body, TIMEOUT).await.unwrap();
    let JoinAnswer::Welcome { director, .. } =
        holdfast_state_store::codec::decode(&answer).unwrap()
    else {
        panic!("the join was refused")
    };
    node.store.join(&token).await.unwrap();
    assert_eq!(node.id(), director);
    assert!(
        !node.config.data_dir.join("joining").exists(),
        "the key has moved to the identity file"
    );
    lab.nodes.push(node);
    lab.settled().await;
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
        release.send(()).unwrap();
    }
    drop(release);
    lab.until("sink loaded", || store.caught_up().is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_finds_session_on_any_director_and_denial_needs_all_answers() {
    let mut lab = Lab::new(3).await;
    let _owners = Owner::all(&lab);
    let brief = Duration::from_millis(500);
    lab.create(0, 1);
    lab.until("replicated to all", || lab.nodes.iter().all(|n| n.sessions() == 1)).await;
    // One director has lost the session, but the others still have it.
    lab.nodes[2].table.sessions.lock().clear();
    let verdict = lab.nodes[2].store.query(key(1), None, brief).await;
    assert!(matches!(verdict, MissVerdict::Found(r) if r.key == key(1)));
    let verdict = lab.nodes[2].store.query(key(1).reversed(), None, brief).await;
    assert!(
        matches!(verdict, MissVerdict::Found(_)),
        "the reversed key finds the session too: {verdict:?}"
    );
    // If two sessions have the same key, the newer one wins. Their initial sequence numbers (ISNs) must differ here,
    // because otherwise they would count as duplicate sessions of one connection.
    let mut newer = record(1, lab.nodes[1].id());
    newer.incarnation.stamp = 5;
    newer.incarnation.isn += 1;
    lab.nodes[1].table.sessions.lock().insert(newer.key, newer);
    let verdict = lab.nodes[2].store.query(key(1), None, brief).await;
    assert!(matches!(verdict, MissVerdict::Found(r) if r.incarnation.stamp == 5));
    // Right after a membership change, the answer "no such session" is not authoritative (`NotFound`). Later it
    // becomes authoritative (`Denied`). On a slow machine, even the first query may get `Denied`.
    let first = lab.nodes[0].store.query(key(2), None, brief).await;
    assert!(matches!(first, MissVerdict::NotFound | MissVerdict::Denied), "{first:?}");
    let started = std::time::Instant::now();
    while lab.nodes[0].store.query(key(2), None, brief).await != MissVerdict::Denied {
        assert!(started.elapsed() < TIMEOUT, "the query never returned `Denied`");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The answer "no such session" is never authoritative while a director is unreachable.
    let dead = lab.kill(2).await;
    assert_eq!(lab.nodes[0].store.query(key(2), None, brief).await, MissVerdict::Unknown);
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
async fn join_token_is_bound_to_name_works_once_and_expires() {
    let mut lab = Lab::new(1).await;
    let leader = lab.nodes[0].store.clone();
    let minute = Duration::from_secs(60);
    let taken = leader.issue_token("d1", minute).await.unwrap_err();
    assert!(taken.to_string().contains("d1 is already in the cluster"), "{taken}");

    let node = lab.fresh(2, |_| {}).await;
    let garbage = node.store.join("hfj1-nonsense").await.unwrap_err();
    assert!(matches!(garbage, StoreError::Join(_)), "{garbage}");
    let other = leader.issue_token("d7", minute).await.unwrap();
    let misnamed = node.store.join(&other).await.unwrap_err();
    assert!(misnamed.to_string().contains("the token is for director `d7`"), "{misnamed}");
    let expired = leader.issue_token("d2", Duration::ZERO).await.unwrap();
    let late = node.store.join(&expired).await.unwrap_err();
    assert!(late.to_string().contains("expired"), "{late}");
    let old = leader.issue_token("d2", minute).await.unwrap();
    let new = leader.issue_token("d2", minute).await.unwrap();
    let replaced = node.store.join(&old).await.unwrap_err();
    assert!(replaced.to_string().contains("wrong or was replaced"), "{replaced}");
    assert_eq!(node.store.phase(), Phase::Waiting);
    node.store.join(&new).await.unwrap();
    let director = node.id();
    lab.nodes.push(node);
    lab.settled().await;
    let written = || leader.groups()[0].committed;
    let joined = written();
    let active = ControlCommand::SetState { director, state: MemberState::Active, force: None };
    lab.control(active).await;
    lab.until("entry committed", || written() > joined).await;
    let before = written();
    let mut impostor = lab.fresh(3, |_| {}).await;
    impostor.store.shutdown().await;
    impostor.config.name = "d2".to_owned();
    let impostor = lab.start(impostor.dir, impostor.config, impostor.echo).await.unwrap();
    let used = impostor.store.join(&new).await.unwrap_err();
    assert!(used.to_string().contains("used already"), "{used}");
    assert_eq!(written(), before, "a refused join wrote to the control log");
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_data_directory_is_refused() {
    let mut lab = Lab::new(2).await;
    let node = lab.nodes.pop().unwrap();
    let (dir, mut config, echo) = (node.dir.clone(), node.config.clone(), node.echo.clone());
    node.store.shutdown().await;
    let copy = tempfile::tempdir().unwrap();
    let target = copy.path().join("data");
    let status = std::process::Command::new("cp")
        .arg("-a")
        .arg(&config.data_dir)
        .arg(&target)
        .status()
        .unwrap();
    assert!(status.success());
    let node = lab.start(dir, config.clone(), echo.clone()).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    // The copy's boot count is one lower than the count that the cluster has recorded.
    config.data_dir = target;
    config.listen.set_port(29_999);
    let refused = lab.start(std::sync::Arc::new(copy), config, echo).await;
    let error = match refused {
        Err(e) => e.to_string(),
        Ok(node) => {
            panic!("the copy started: {:?} {:?}", node.store.caught_up(), node.store.groups()[0])
        }
    };
    assert!(error.contains("copy"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_or_draining_the_only_director_is_refused_with_a_reason() {
    let lab = Lab::new(1).await;
    let director = lab.nodes[0].id();
    let remove = ControlCommand::Remove { director, force: None };
    let outcome = lab.nodes[0].store.control(remove, TIMEOUT).await.unwrap();
    let ControlOutcome::Refused(refusal) = outcome else { panic!("the only director was removed") };
    assert!(refusal.message.contains("would leave no voter"), "{}", refusal.message);
    let drain = ControlCommand::SetState { director, state: MemberState::Draining, force: None };
    let outcome = lab.nodes[0].store.control(drain, TIMEOUT).await.unwrap();
    let ControlOutcome::Refused(refusal) = outcome else { panic!("the only director was drained") };
    assert!(refusal.message.contains("d1 is the last serving director"), "{}", refusal.message);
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

/// A removed director learns of its removal through the Raft log like any member, and leaves the Raft group only a
/// moment later. It must not receive the new certificate authority (CA) in between, because an attacker may control the
/// removed director.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_director_does_not_receive_new_ca() {
    for _ in 0..5 {
        let lab = Lab::new(3).await;
        let at = (1..3).find(|at| !lab.nodes[*at].leads_control()).unwrap();
        let leader = &lab.nodes[lab.leader()].store;
        let (compromised, stolen) = (lab.nodes[at].id(), Some("stolen".to_owned()));
        let removed = leader.remove(compromised, stolen, TIMEOUT).await.unwrap();
        assert!(matches!(removed, ControlOutcome::Done { .. }), "{removed:?}");
        leader.replace_authority(TIMEOUT).await.unwrap();
        let authority =
            |store: &Store| store.cluster().borrow().clone().unwrap().ca_certificate.clone();
        let new = authority(leader);
        // Commit another entry, so that any replica that received the previous entry learns that it is committed.
        leader.issue_token("later", TIMEOUT).await.unwrap();
        tokio::time::timeout(Duration::from_millis(300), async {
            while authority(&lab.nodes[at].store) != new {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .expect_err("the removed director received the new CA");
    }
}
