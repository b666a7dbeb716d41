//! Tests Raft groups under two kinds of load. In the first, a group has so many sessions that building a snapshot takes
//! three heartbeat intervals. In the second, a group has more changes than the connection to its leader can carry.
//!
//! A group *syncs* a new sink by sending it the group's whole state.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::SessionChange;

use super::config;
use super::machine::{MemoryMachine, member};
use super::world::World;
use crate::codec::subscription::{Content, Reply, Subscriptions};
use crate::raft::machine::Records;
use crate::raft::subscription::LISTED_PER_TICK;
use crate::raft::{Driver, ELECTION_TICKS, Group, Input, ReplicaKey, TICK, create_empty};
use crate::shard::tests::record;
use crate::simulation::SimulatedDisk;
use crate::storage::{self, Batch, Tag};

const GROUPS: u16 = 16;

impl World {
    /// Two directors: the first is slow and leads all groups, and the second is empty and not yet a member.
    fn pair() -> World {
        let mut pair = World::with(2, GROUPS, config());
        pair.members.lock().pop();
        let clock = pair.directors[0].peers.busy_ms.clone();
        pair.driver_mut(0).groups.iter_mut().for_each(|g| g.machine.slow = Some(clock.clone()));
        pair.until_all(0, "leadership", |group| group.state.progress().is_leader);
        pair
    }

    /// Runs until a condition holds for all groups of a director.
    fn until_all(&mut self, at: usize, description: &str, done: fn(&Group<MemoryMachine>) -> bool) {
        self.until(description, |world| world.driver(at).groups.iter().all(done));
    }

    /// Adds the second director as a learner of all groups, and waits until it has caught up.
    fn add_learner(&mut self) {
        self.members.lock().push(member(2));
        self.until_all(1, "the learner catches up", |group| group.state.conf().learners == [2]);
    }

    /// Asserts that every gap between the leader's heartbeats was shorter than an election timeout.
    fn assert_heartbeats_continued(&mut self) {
        self.run_ms(1_000);
        let gap = self.observer.max_heartbeat_gap;
        assert!(gap < TICK * ELECTION_TICKS as u32, "the leader sent no heartbeat for {gap:?}");
    }
}

#[test]
fn heartbeats_continue_while_learner_gets_snapshots() {
    let mut pair = World::pair();
    pair.add_learner();
    pair.assert_heartbeats_continued();
}

#[test]
fn leader_holds_few_large_images_at_a_time() {
    let mut pair = World::pair();
    for group in &mut pair.driver_mut(0).groups {
        group.machine.slow = None;
        group.machine.applied.lock().extend((1_000..1_100).map(|n| (n, vec![7])));
    }
    pair.members.lock().push(member(2));
    let mut most = 0;
    pair.until("the learner has all groups", |pair| {
        let [leader, learner] = [0, 1].map(|at| &pair.driver(at).groups);
        let images =
            leader.iter().filter(|g| g.building.is_some() || g.raw.store().prepared.is_some());
        most = most.max(images.count());
        learner.iter().all(|g| g.state.progress().sessions == 100)
    });
    assert_eq!(most, 4);
    assert!(pair.now < Duration::from_secs(10), "a delivered image must be freed at once");
}

#[test]
fn records_of_an_unfinished_snapshot_are_ignored() {
    let db = SimulatedDisk::new().database();
    let replica_key = ReplicaKey { group: 0, generation: 1, replica: 2 };
    create_empty(&db, replica_key).unwrap();
    let mut batch = Batch::default();
    batch.put(storage::key(0, Tag::Record, b"key"), b"value");
    db.write(&batch, true).unwrap();
    let load = |records: Records| {
        assert_eq!(records, []);
        Ok(MemoryMachine::default())
    };
    Group::open(&db, replica_key, &config(), load).unwrap();
}

#[test]
fn heartbeats_continue_while_sink_is_synced() {
    let mut pair = World::pair();
    pair.add_learner();
    pair.input(0, Input::SinkAttached);
    pair.until_all(0, "the sink is synced", |group| group.machine.attached.load(Ordering::Relaxed));
    pair.assert_heartbeats_continued();
}

#[test]
fn sink_is_incomplete_until_it_has_received_group_state() {
    let mut pair = World::pair();
    pair.until_all(0, "the groups catch up", |group| group.state.caught_up());
    assert!(pair.driver(0).groups.iter().all(|group| !group.state.is_sink_synced()));
    pair.input(0, Input::SinkAttached);
    let (reply, mut confirmed) = tokio::sync::oneshot::channel();
    pair.input(0, Input::Confirm(GROUPS - 1, reply));
    pair.until("the last group is confirmed", |pair| {
        for Group { machine, state, .. } in &pair.driver(0).groups {
            assert_eq!(machine.attached.load(Ordering::Relaxed), state.is_sink_synced());
        }
        confirmed.try_recv().is_ok()
    });
    assert!(
        !pair.driver(0).groups.last().unwrap().state.is_sink_complete(),
        "the last group must confirm its leadership before it has synced the sink"
    );
    pair.until_all(0, "the sink is synced", |group| group.state.is_sink_complete());
}

/// Builds the last page of the session listing that a leader sends to a subscriber. `sessions` is the shard's total
/// number of sessions.
fn last_page(group: &Group<MemoryMachine>, sessions: u64) -> Input {
    let reply = Reply {
        shard: group.replica_key.group,
        generation: group.replica_key.generation,
        nonce: group.nonce.0,
        leader: 1,
        term: 1,
        applied: 1,
        sessions,
        conf_state: Vec::new(),
        content: Content::Page { is_first: true, records: Vec::new(), next: 0 },
    };
    Input::Subscriptions(DirectorId(1), Subscriptions { polls: Vec::new(), replies: vec![reply] })
}

#[test]
fn subscriber_installs_few_listings_per_tick() {
    for (sessions, per_tick) in [(LISTED_PER_TICK / 4, 4), (LISTED_PER_TICK * 4, 1)] {
        let mut world = World::with(2, GROUPS, config());
        let driver = world.driver_mut(1);
        driver.groups.iter_mut().for_each(|group| group.machine.is_outside = true);
        for tick in 0..4 {
            let now = TICK * tick;
            driver.poll(now).unwrap();
            let waiting = driver.groups.iter().filter(|group| !group.state.caught_up());
            let pages: Vec<Input> = waiting.map(|group| last_page(group, sessions)).collect();
            for page in pages {
                driver.handle_input(page, now).unwrap();
                driver.poll(now).unwrap();
            }
            let installed = driver.groups.iter().filter(|group| group.state.caught_up()).count();
            assert_eq!(installed as u32, per_tick * (tick + 1), "shards of {sessions} sessions");
        }
    }
}

#[test]
fn changes_stay_in_feed_while_link_is_congested() {
    let mut pair = World::pair();
    pair.add_learner();
    let (feed, peers) = (pair.driver(1).feed.clone().unwrap(), pair.directors[1].peers.clone());
    peers.congested.store(true, Ordering::Relaxed);
    feed.push(3, (0..3).map(|n| SessionChange::Create(record(n, 1, 0))).collect()).unwrap();
    pair.input(1, Input::FeedReady);
    pair.run_ms(1_000);
    assert_eq!((feed.waiting(), pair.forwarded), (3, 0));
    peers.congested.store(false, Ordering::Relaxed);
    pair.until("the changes are forwarded", |_| feed.waiting() == 0);
    assert_eq!(pair.forwarded, 1);
}

#[test]
fn busy_leader_proposes_one_entry_per_group_and_tick() {
    let mut pair = World::pair();
    let (mut now, driver) = (pair.now, pair.driver_mut(0));
    let feed = driver.feed.clone().unwrap();
    let entries = |driver: &Driver<MemoryMachine>| -> u64 {
        driver.groups.iter().map(|group| group.raw.raft.raft_log.last_index()).sum()
    };
    // Runs the driver for a second, and returns the number of new entries.
    let mut entries_with_change_every = |interval_ms: u16| {
        let before = entries(driver);
        for ms in 0..1_000 {
            now += Duration::from_millis(1);
            if ms % interval_ms == 0 {
                feed.push(ms % GROUPS, vec![SessionChange::Create(record(ms, 1, 0))]).unwrap();
                driver.handle_input(Input::FeedReady, now).unwrap();
            }
            driver.poll(now).unwrap();
        }
        entries(driver) - before
    };
    assert_eq!(entries_with_change_every(20), 50);
    let per_group = entries_with_change_every(1) / u64::from(GROUPS);
    assert!((18..=22).contains(&per_group), "{per_group} entries in 20 ticks");
}
