//! Tests Raft replicas whose disks stall, fail and recover.

pub mod machine;
pub mod network;
mod recover;
mod slow_work;
mod threads;
pub mod world;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};
use rand::RngExt;

use super::disk::Job;
use super::log::Log;
use super::machine::{Machine, Records};
use super::{DriverConfig, ELECTION_TICKS, Group, Input, ReplicaKey};
use super::{bootstrap, create_empty, stored_replica};
use crate::codec::disk::GroupMeta;
use crate::limits::Limits;
use crate::simulation::SimulatedDisk;
use crate::storage::gate::Gate;
use crate::storage::{self, Batch, Database, Tag};
use machine::MemoryMachine;
use world::{GROUP, World};

fn config() -> DriverConfig {
    let limits = Limits { log_bytes: 10_000, inline_snapshot_records: 50, ..Limits::default() };
    DriverConfig { name: "test", sync_entries: false, metrics: Default::default(), limits, seed: 1 }
}

/// Opens a replica, and creates it first if necessary. Replica 1 begins as its group's only voter.
fn open(
    db: &Database,
    (group, replica): (u16, u64),
    config: &DriverConfig,
    mut machine: MemoryMachine,
) -> Group<MemoryMachine> {
    let replica_key = ReplicaKey { group, generation: 1, replica };
    if stored_replica(db, group).unwrap() != Some(replica_key) {
        match replica {
            1 => bootstrap(db, replica_key, &Records::new()).unwrap(),
            _ => create_empty(db, replica_key).unwrap(),
        }
    }
    Group::open(db, replica_key, config, |records| machine.install(records).map(|()| machine))
        .unwrap()
}

/// Creates a replica without a driver.
fn lone_replica(replica: u64, config: &DriverConfig) -> Group<MemoryMachine> {
    open(&SimulatedDisk::new().database(), (GROUP, replica), config, MemoryMachine::default())
}

fn stored_hard(db: &Database) -> Option<HardState> {
    let stored = db.get(&storage::key(GROUP, Tag::HardState, &[])).unwrap()?;
    Some(HardState::parse_from_bytes(&stored).unwrap())
}

impl World {
    /// Returns three voters, and the indexes of the leader and of the two followers.
    fn voters() -> (World, [usize; 3]) {
        let mut world = World::with(3, 1, config());
        world.assert_converges();
        let roles = world.roles();
        (world, roles)
    }

    fn roles(&self) -> [usize; 3] {
        [0, 1, 2].map(|n| (self.leader().unwrap() + n) % 3)
    }

    /// Runs until these directors have applied the last proposal.
    #[track_caller]
    fn until_applied(&mut self, directors: &[usize]) {
        self.until("the entry is applied", |w| {
            directors.iter().all(|at| w.has_applied(*at, w.proposed))
        });
    }

    /// Asserts that the replicas converge and apply a new entry. Retries, because a transfer of leadership may drop a
    /// proposal.
    fn assert_progresses(&mut self) {
        let before = self.proposed;
        let has_progressed = (0..60).any(|_| {
            self.assert_converges();
            self.proposed > before && self.has_applied(0, self.proposed)
        });
        assert!(has_progressed, "the group makes no progress");
    }

    /// Resumes the stalled disk, and asserts that all directors apply proposal `first` and every later proposal.
    fn assert_recovers(&mut self, stalled: usize, first: u64) {
        self.stall(stalled, false);
        self.until_applied(&[0, 1, 2]);
        assert!((0..3).all(|at| (first..=self.proposed).all(|n| self.has_applied(at, n))));
    }
}

/// Stalls one disk for two seconds while entries are proposed. Checks that the other replicas make progress, that there
/// is no election, and that no entry is lost.
fn check_disk_stall(of_leader: bool) {
    let (mut world, [leader, follower, third]) = World::voters();
    let (stalled, other) = if of_leader { (leader, follower) } else { (follower, leader) };
    let terms = |world: &World| [0, 1, 2].map(|at| world.progress(at).term);
    let (before, started, first) = (terms(&world), world.now, world.proposed + 1);
    world.propose(10);
    world.stall(stalled, true);
    while (world.now - started).as_secs() < 2 {
        world.propose(1);
        world.until_applied(&[other, third]);
    }
    assert!(
        !world.has_applied(stalled, world.proposed),
        "an entry must be written before it is applied"
    );
    world.assert_recovers(stalled, first);
    assert_eq!((terms(&world), world.leader()), (before, Some(leader)));
}

/// Invariant: A stalled disk is not mistaken for a dead director. A director with a failed disk gives up the leadership
/// of its groups. Also checked by `stalled_follower_disk_causes_no_election` and
/// `leader_with_hung_disk_transfers_leadership`.
#[test]
fn stalled_leader_disk_causes_no_election() {
    check_disk_stall(true);
}

#[test]
fn stalled_follower_disk_causes_no_election() {
    check_disk_stall(false);
}

#[test]
fn crash_loses_no_acknowledged_entry_or_vote() {
    let (mut world, _) = World::voters();
    for round in 0..6 {
        let mut roles = world.roles();
        world.propose(50);
        world.until_applied(&roles[..1]);
        // Successive rounds crash the leader, then a follower, then all replicas.
        roles.rotate_left(round % 3);
        let (victims, others) = roles.split_at(if round % 3 == 2 { 3 } else { 1 });
        for at in victims.iter() {
            world.stall(*at, true);
        }
        world.propose(50);
        world.run_ms(10);
        world.until_applied(others);
        for at in victims.iter() {
            world.restart(*at);
        }
        world.assert_progresses();
    }
    let checkpoints = world.config.metrics.checkpoints.load(Ordering::Relaxed);
    assert!(checkpoints > 0, "the test must include checkpoints");
}

#[test]
fn replica_missing_acknowledged_entries_halts() {
    let mut group = lone_replica(2, &config());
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
    let mut world = World::with(3, 1, config());
    world.stall(0, true);
    world.until("the replica is elected", |world| world.leader() == Some(0));
    world.propose(1);
    world.run_ms(300);
    assert_eq!(world.messages, 0, "the leader must not send messages yet");
    assert!(!world.has_applied(0, 1), "nothing is applied before the vote is written");
    let (_, is_synced) = world.directors[0].disk.next_job().unwrap();
    assert!(is_synced, "the vote must be synced even though syncing of entries is off");
    world.assert_recovers(0, 1);
}

#[test]
fn leader_with_hung_disk_transfers_leadership() {
    let (mut world, [leader, a, b]) = World::voters();
    let first = world.proposed + 1;
    world.stall(leader, true);
    world.propose(10);
    world.until("another replica leads", |world| world.leader().is_some_and(|new| new != leader));
    world.propose(1);
    world.until_applied(&[a, b]);
    world.assert_recovers(leader, first);
}

#[test]
fn commit_index_is_written_with_each_entry() {
    let (mut world, [_, follower, _]) = World::voters();
    for _ in 0..5 {
        world.propose(1);
        world.until_applied(&[0, 1, 2]);
    }
    let director = &world.directors[follower];
    let indexes: Vec<u64> = director.applied.lock().keys().copied().collect();
    let hard = stored_hard(&director.disk.database()).unwrap();
    assert!(hard.commit >= indexes[indexes.len() - 2], "{hard:?} with entries {indexes:?}");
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
    let hard = stored_hard(&db).unwrap();
    assert_eq!((hard.term, hard.vote), (4, 3));
}

#[test]
fn election_timeouts_derive_from_the_seed() {
    let timeouts = |seed: u64| -> Vec<usize> {
        let mut group = lone_replica(2, &DriverConfig { seed, ..config() });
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
    let mut group = lone_replica(1, &config());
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

/// Stalls and restarts five replicas at random, while the voters change.
///
/// Invariant: Replicas of a group never diverge and never vote twice in a term, despite disk and network faults. Also
/// checked by `commit_index_is_written_with_each_entry` and `simulated_replicas_agree_under_random_faults`.
#[test]
fn replicas_agree_under_random_faults() {
    for seed in 0..4 {
        println!("seed {seed}");
        let mut world = World::with(5, 1, DriverConfig { seed, ..config() });
        world.assert_converges();
        world.loss = 50;
        for round in 1..=100 {
            let at = world.random.random_range(0..5);
            match world.random.random_range(0..10) {
                _ if round % 8 == 0 => world.restart(at),
                0 | 1 => world.stall(at, true),
                2 => world.input(at, Input::Resign),
                3 => world.members.lock()[at].live ^= true,
                4 => world.members.lock()[at].serving ^= true,
                5 => world.update_members(),
                _ => world.stall(at, false),
            }
            let [entries, ms] = [20, 100].map(|limit| world.random.random_range(0..limit));
            let leaders: Vec<usize> = (0..5).filter(|at| world.progress(*at).is_leader).collect();
            for at in leaders {
                world.propose_at(at, entries);
            }
            world.run_ms(ms);
        }
        (0..5).for_each(|at| world.stall(at, false));
        world.update_members();
        world.assert_progresses();
        let changes = world.config.metrics.conf_changes.load(Ordering::Relaxed);
        assert!(changes > 3 && world.acknowledged.len() > 20, "too few changes or entries");
    }
}
