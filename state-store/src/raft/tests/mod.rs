//! Tests Raft replicas whose disks stall, fail and recover.

pub mod lab;
mod recover;
mod slow_work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use holdfast_schema::cluster::DirectorId;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::disk::Job;
use super::log::Log;
use super::machine::Records;
use super::{DriverConfig, ELECTION_TICKS, Group, Input, ReplicaKey, Routes};
use super::{bootstrap, create_empty, inputs};
use crate::codec::disk::GroupMeta;
use crate::storage::gate::Gate;
use crate::storage::{self, Batch, Database, Tag};
use lab::{GROUP, MemoryMachine, TestCluster};

/// The number of rounds in the test with random faults.
const ROUNDS: u32 = 100;

/// Stalls one disk for two seconds while entries are proposed. Checks that the other replicas make progress, that there
/// is no election, and that no entry is lost.
fn check_disk_stall(of_leader: bool) {
    let mut lab = TestCluster::voters(3);
    let leader = lab.leader();
    let stalled = if of_leader { leader } else { leader % 3 + 1 };
    let terms = lab.terms();
    lab.propose(leader, 10);
    lab.node(stalled).db.gate.set(Gate::Stalled);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        lab.propose(leader, 1);
        let last = lab.proposed;
        lab.wait_until("applied by the others", |lab| {
            lab.nodes
                .iter()
                .filter(|n| n.replica != stalled)
                .all(|n| TestCluster::has_applied(n, last))
        });
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(lab.terms(), terms, "no election may take place");
    }
    let last = lab.proposed;
    assert!(
        !TestCluster::has_applied(lab.node(stalled), last),
        "the stalled replica must not apply an entry before writing it"
    );
    lab.node(stalled).db.gate.set(Gate::Open);
    lab.wait_until("applied by all", |lab| {
        lab.nodes.iter().all(|n| (1..=last).all(|number| TestCluster::has_applied(n, number)))
    });
    assert_eq!((lab.terms(), lab.leader()), (terms, leader));
    let slow = lab.metrics(stalled).slow_writes.load(Ordering::Relaxed);
    assert!(slow > 0, "the stalled write must be counted as slow");
}

#[test]
fn stalled_leader_disk_causes_no_election() {
    check_disk_stall(true);
}

#[test]
fn stalled_follower_disk_causes_no_election() {
    check_disk_stall(false);
}

/// Collects the entries that any replica has applied. These entries count as acknowledged, so they must never be lost
/// or changed.
fn collect_acknowledged(lab: &TestCluster, acknowledged: &mut BTreeMap<u64, Vec<u8>>) {
    for node in &lab.nodes {
        for (index, data) in node.applied.lock().iter() {
            let first = acknowledged.entry(*index).or_insert_with(|| data.clone());
            assert_eq!(first, data, "replica {} differs at {index}", node.replica);
        }
    }
}

#[test]
fn crash_loses_no_acknowledged_entry_or_vote() {
    let mut lab = TestCluster::voters(3);
    let mut acknowledged = BTreeMap::new();
    for round in 0..6 {
        let leader = lab.leader();
        let victims = match round % 3 {
            0 => vec![leader],
            1 => vec![leader % 3 + 1],
            _ => vec![1, 2, 3],
        };
        lab.propose(leader, 50);
        let last = lab.proposed;
        lab.wait_until("applied", |lab| {
            lab.nodes.iter().any(|n| TestCluster::has_applied(n, last))
        });
        victims.iter().for_each(|v| lab.node(*v).db.gate.set(Gate::Stalled));
        lab.propose(leader, 50);
        let last = lab.proposed;
        if victims.len() == 1 {
            lab.wait_until("applied by the others", |lab| {
                lab.nodes
                    .iter()
                    .filter(|n| n.replica != victims[0])
                    .all(|n| TestCluster::has_applied(n, last))
            });
        }
        collect_acknowledged(&lab, &mut acknowledged);
        victims.iter().for_each(|v| lab.crash(*v));
        victims.into_iter().for_each(|v| lab.start(v));
        lab.wait_for_progress();
        lab.wait_until("all applied", |lab| {
            lab.nodes.iter().all(|n| {
                let applied = n.applied.lock();
                acknowledged.keys().all(|i| applied.contains_key(i))
            })
        });
        collect_acknowledged(&lab, &mut acknowledged);
    }
    let checkpoints = |replica| lab.metrics(replica).checkpoints.load(Ordering::Relaxed);
    assert!((1..=3).any(|replica| checkpoints(replica) > 0), "the test must include checkpoints");
}

#[test]
fn replica_missing_acknowledged_entries_halts() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::open(dir.path()).unwrap();
    let replica_key = ReplicaKey { group: GROUP, generation: 1, replica: 2 };
    create_empty(&db, replica_key).unwrap();
    let load = |_| Ok(MemoryMachine::default());
    let mut group = Group::open(&db, replica_key, &lab::config(Arc::default()), load).unwrap();
    let heartbeat = |term, commit| {
        let mut message = Message { from: 1, to: 2, term, commit, ..Message::default() };
        message.set_msg_type(MessageType::MsgHeartbeat);
        message
    };
    group.step(heartbeat(3, 0));
    group.step(heartbeat(2, 5));
    assert!(!group.is_halted(), "a stale leader's heartbeat must be ignored");
    group.step(heartbeat(3, 5));
    assert!(group.is_halted() && group.state().has_lost_entries());
}

#[test]
fn sole_voter_sends_nothing_until_vote_is_written() {
    let mut lab = TestCluster::idle(3);
    lab.start(1);
    // The replica starts an election only at a later tick, so the disk is already stalled by then.
    lab.node(1).db.gate.set(Gate::Stalled);
    lab.wait_until("the replica is elected", |lab| lab.is_leader(1));
    let started = Instant::now();
    lab.propose(1, 1);
    while started.elapsed() < Duration::from_millis(300) {
        assert!(lab.net.leaders.lock().is_empty(), "the leader must not send messages yet");
        assert!(
            !TestCluster::has_applied(lab.node(1), 1),
            "nothing is applied before the vote is written"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
    lab.node(1).db.gate.set(Gate::Open);
    lab.wait_until("the entry is applied", |lab| TestCluster::has_applied(lab.node(1), 1));
    let syncs = lab.metrics(1).synced_writes.load(Ordering::Relaxed);
    assert!(syncs > 0, "the vote must be synced even though syncing of entries is off");
    (2..=3).for_each(|replica| lab.start(replica));
    lab.wait_until("all replicas have the entry", |lab| {
        lab.nodes.iter().all(|n| TestCluster::has_applied(n, 1))
    });
}

#[test]
fn leader_with_hung_disk_transfers_leadership() {
    let mut lab = TestCluster::voters(3);
    let leader = lab.leader();
    lab.node(leader).db.gate.set(Gate::Stalled);
    lab.propose(leader, 10);
    lab.wait_until("another replica leads", |lab| (1..=3).any(|r| r != leader && lab.is_leader(r)));
    let successor = (1..=3).find(|r| *r != leader && lab.is_leader(*r)).unwrap();
    lab.propose(successor, 1);
    let last = lab.proposed;
    let others = |lab: &TestCluster, number| {
        lab.nodes
            .iter()
            .filter(|n| n.replica != leader)
            .all(|n| TestCluster::has_applied(n, number))
    };
    lab.wait_until("the other replicas apply the entry", |lab| others(lab, last));
    assert!((1..=last).all(|number| others(&lab, number)), "the old leader's entries must survive");
    lab.node(leader).db.gate.set(Gate::Open);
    lab.wait_until("all replicas have all entries", |lab| {
        lab.nodes.iter().all(|n| (1..=last).all(|number| TestCluster::has_applied(n, number)))
    });
}

#[test]
fn commit_index_is_written_with_each_entry() {
    let mut lab = TestCluster::voters(3);
    let leader = lab.leader();
    let follower = leader % 3 + 1;
    for _ in 0..5 {
        lab.propose(leader, 1);
        let last = lab.proposed;
        lab.wait_until("applied by all", |lab| {
            lab.nodes.iter().all(|n| TestCluster::has_applied(n, last))
        });
    }
    let node = lab.node(follower);
    let indexes: Vec<u64> = node.applied.lock().keys().copied().collect();
    let hard = stored_hard(&node.db);
    assert!(hard.commit >= indexes[indexes.len() - 2], "{hard:?} with entries {indexes:?}");
}

fn stored_hard(db: &Database) -> HardState {
    let stored = db.get(&storage::key(GROUP, Tag::HardState, &[])).unwrap().unwrap();
    let mut hard = HardState::default();
    hard.merge_from_bytes(&stored).unwrap();
    hard
}

/// A *checkpoint* saves the state machine to disk, after which the log is truncated. The truncation also writes the
/// current vote. That write must not reach the disk after the write of a newer vote.
#[test]
fn checkpoint_never_restores_an_older_vote() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::open(dir.path()).unwrap();
    let meta = GroupMeta { applied: 1, applied_term: 1, ..GroupMeta::default() };
    let mut log = Log::open(&db, GROUP, &meta).unwrap();
    let (driver, _inputs) = std::sync::mpsc::sync_channel(16);
    let mut disk = super::writer::start("test", db.clone(), Default::default(), driver).unwrap();
    let entries: Vec<Entry> =
        (2..9).map(|index| Entry { index, term: 1, ..Entry::default() }).collect();
    let mut batch = Batch::default();
    log.append(&mut batch, &entries, 1).unwrap();
    disk.write_through(batch).unwrap();
    db.gate.set(Gate::Stalled);
    for round in 1..=3 {
        let mut batch = Batch::default();
        log.truncate(&mut batch, 2 * round).unwrap();
        disk.submit(Job { batch, ..Job::default() }).unwrap();
        log.set_hard_state(&HardState { term: round + 1, vote: round, ..HardState::default() });
        let mut batch = Batch::default();
        log.put_hard_state(&mut batch);
        disk.submit(Job { batch, sync: true, ..Job::default() }).unwrap();
    }
    db.gate.set(Gate::Open);
    disk.wait_idle().unwrap();
    let hard = stored_hard(&db);
    assert_eq!((hard.term, hard.vote), (4, 3));
}

#[test]
fn membership_and_sink_updates_arrive_despite_full_input_queue() {
    let mut lab = TestCluster::idle(2);
    let attached = Arc::new(AtomicBool::new(false));
    let (handle, queue) = inputs(lab.metrics(1));
    while handle.send(Input::FeedReady) {}
    handle.notify_attached();
    handle.set_members(|| Routes::from([(2, DirectorId(2))]));
    // The driver starts without knowing which director hosts the other replica. It can therefore send a message only if
    // the membership update reaches it.
    lab.start_with(1, Routes::new(), (handle, queue), attached.clone());
    lab.wait_until("a message to the other replica", |lab| !lab.net.leaders.lock().is_empty());
    lab.wait_until("the sink is attached", |_| attached.load(Ordering::Relaxed));
}

#[test]
fn election_timeouts_derive_from_the_seed() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::open(dir.path()).unwrap();
    let replica_key = ReplicaKey { group: GROUP, generation: 1, replica: 2 };
    create_empty(&db, replica_key).unwrap();
    let timeouts = |seed: u64| -> Vec<usize> {
        let config = DriverConfig { seed, ..lab::config(Default::default()) };
        let mut group =
            Group::open(&db, replica_key, &config, |_| Ok(MemoryMachine::default())).unwrap();
        let mut timeout = |term| {
            // `become_follower` makes raft-rs draw a random timeout of its own, which `tick` must override.
            group.raw.raft.become_follower(term, 0);
            group.tick();
            group.raw.raft.randomized_election_timeout()
        };
        (1..=50).map(&mut timeout).collect()
    };
    let drawn = timeouts(7);
    assert_eq!(drawn, timeouts(7));
    assert_ne!(drawn, timeouts(8));
    let all: BTreeSet<usize> = drawn.into_iter().collect();
    assert_eq!(
        all,
        (ELECTION_TICKS..2 * ELECTION_TICKS).collect(),
        "the timeouts must cover the whole range"
    );
}

#[test]
fn sole_voter_campaigns_only_after_pending_writes() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::open(dir.path()).unwrap();
    let replica_key = ReplicaKey { group: GROUP, generation: 1, replica: 1 };
    bootstrap(&db, replica_key, &Records::new()).unwrap();
    let load = |_| Ok(MemoryMachine::default());
    let mut group = Group::open(&db, replica_key, &lab::config(Default::default()), load).unwrap();
    group.inflight.add(1, true, false, Vec::new());
    for (outgoing, is_sole_voter) in [(vec![], true), (vec![1], true), (vec![1, 2], false)] {
        let conf = ConfState { voters_outgoing: outgoing, ..ConfState::from((vec![1], vec![2])) };
        group.raw.mut_store().set_conf(conf);
        assert_eq!((group.is_sole_voter(), group.may_campaign()), (is_sole_voter, !is_sole_voter));
    }
    group.inflight.mark_written(1);
    group.inflight.take_done();
    group.raw.mut_store().set_conf(ConfState::from((vec![1], vec![2])));
    assert!(group.may_campaign());
}

/// Injects random faults. No replica may vote twice in a term, and no term may have two leaders; the test network
/// checks these two rules. In addition, the replicas' entries must match, and no applied entry may be lost.
#[test]
fn replicas_agree_under_random_faults() {
    let seed = rand::random();
    println!("seed {seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let mut lab = TestCluster::voters(5);
    let mut acknowledged = BTreeMap::new();
    lab.net.loss.store(5, Ordering::Relaxed);
    for round in 1..=ROUNDS {
        let replica = random.random_range(1..=5);
        let at = replica as usize - 1;
        match random.random_range(0..10) {
            _ if round % 8 == 0 => {
                lab.crash(replica);
                lab.start(replica);
            }
            0 | 1 => lab.node(replica).db.gate.set(Gate::Stalled),
            2 => assert!(lab.node(replica).running.handle.send(Input::Resign)),
            3 => lab.members.lock()[at].live ^= true,
            4 => lab.members.lock()[at].serving ^= true,
            5 => lab.set_all_serving(),
            _ => lab.node(replica).db.gate.set(Gate::Open),
        }
        let entries = random.random_range(0..20);
        let leaders: Vec<u64> = (1..=5).filter(|replica| lab.is_leader(*replica)).collect();
        leaders.into_iter().for_each(|leader| lab.propose(leader, entries));
        collect_acknowledged(&lab, &mut acknowledged);
        std::thread::sleep(Duration::from_millis(random.random_range(0..100)));
    }
    lab.net.loss.store(0, Ordering::Relaxed);
    lab.nodes.iter().for_each(|n| n.db.gate.set(Gate::Open));
    lab.set_all_serving();
    lab.wait_for_progress();
    lab.wait_for_voters();
    collect_acknowledged(&lab, &mut acknowledged);
    for node in &lab.nodes {
        let applied = node.applied.lock();
        let lost: Vec<&u64> = acknowledged.keys().filter(|i| !applied.contains_key(i)).collect();
        assert!(lost.is_empty(), "replica {} lost {lost:?}", node.replica);
    }
    let changes: u64 = (1..=5).map(|r| lab.metrics(r).conf_changes.load(Ordering::Relaxed)).sum();
    println!("{} entries of {}, {changes} changes", acknowledged.len(), lab.proposed);
    assert!(changes > 3 && acknowledged.len() > 20, "the run had too few changes or entries");
}
