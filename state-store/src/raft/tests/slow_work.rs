//! Tests Raft groups under two kinds of load. In the first, a group has so many sessions that building a snapshot takes
//! three heartbeat intervals. In the second, a group has more changes than the connection to its leader can carry.
//!
//! A group *syncs* a new sink by sending it the group's whole state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::SessionChange;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::lab::{self, MemoryMachine, SLOW_MS};
use crate::codec;
use crate::codec::subscription::{Content, Reply, Subscriptions};
use crate::codec::wire::{Address, RaftBatch, SnapshotHeader};
use crate::membership::MemberView;
use crate::peer::TrafficClass;
use crate::raft::machine::Records;
use crate::raft::subscription::LISTED_PER_TICK;
use crate::raft::{
    Driver, ELECTION_TICKS, Feed, Group, Input, Peers, ReplicaKey, Routes, TICK, bootstrap,
    create_empty,
};
use crate::shard::tests::record;
use crate::simulation::SimulatedDisk;
use crate::storage::{self, Batch, Tag};

const GROUPS: u16 = 16;

/// Records a director's outgoing messages, and the time of its last heartbeat to each replica of each group.
#[derive(Default)]
struct TestPeers {
    clock: Arc<AtomicU64>,
    outgoing: Mutex<Vec<Input>>,
    last_heartbeats: Mutex<BTreeMap<(u16, u64), u64>>,
    /// The longest gap between two heartbeats of a leader, in milliseconds.
    max_heartbeat_gap: AtomicU64,
    from: u32,
    congested: AtomicBool,
    /// The number of batches of changes that were forwarded to a leader.
    forwarded: AtomicU64,
}

impl Peers for TestPeers {
    fn send(&self, _: DirectorId, _: TrafficClass, message: Bytes) {
        let Ok(batch) = codec::decode::<RaftBatch>(&message) else {
            self.forwarded.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let now = self.clock.load(Ordering::Relaxed);
        for envelope in &batch.messages {
            let mut m = Message::default();
            m.merge_from_bytes(&envelope.message).unwrap();
            if m.get_msg_type() == MessageType::MsgHeartbeat {
                let last = self.last_heartbeats.lock().insert((envelope.address.group, m.to), now);
                self.max_heartbeat_gap
                    .fetch_max(last.map_or(0, |last| now - last), Ordering::Relaxed);
            }
        }
        self.outgoing.lock().push(Input::Raft(DirectorId(self.from), batch.messages));
    }
    fn is_congested(&self, _: DirectorId, class: TrafficClass) -> bool {
        class == TrafficClass::Log && self.congested.load(Ordering::Relaxed)
    }
    fn send_snapshot(&self, _: DirectorId, address: Address, header: Bytes, image: Bytes) {
        let header: SnapshotHeader = codec::decode(&header).unwrap();
        let mut m = Box::<Message>::default();
        m.merge_from_bytes(&header.message).unwrap();
        self.outgoing.lock().push(Input::Snapshot(DirectorId(self.from), address, m, image));
    }
}

struct Director {
    driver: Driver<MemoryMachine>,
    disk: SimulatedDisk,
    peers: Arc<TestPeers>,
    feed: Arc<Feed>,
    attached: Vec<Arc<AtomicBool>>,
}

fn director(id: u32, clock: &Arc<AtomicU64>, members: &Arc<Mutex<Vec<MemberView>>>) -> Director {
    let disk = SimulatedDisk::new();
    let db = disk.database();
    let config = lab::config(Arc::default());
    let attached: Vec<Arc<AtomicBool>> = (0..GROUPS).map(|_| Arc::default()).collect();
    let open = |group: u16| {
        let replica_key = ReplicaKey { group, generation: 1, replica: id.into() };
        match id {
            1 => bootstrap(&db, replica_key, &Records::new()).unwrap(),
            _ => create_empty(&db, replica_key).unwrap(),
        }
        let machine = MemoryMachine {
            members: members.clone(),
            attached: attached[usize::from(group)].clone(),
            slow: (id == 1).then(|| clock.clone()),
            ..MemoryMachine::default()
        };
        Group::open(&db, replica_key, &config, |_| Ok(machine)).unwrap()
    };
    let groups = (0..GROUPS).map(open).collect();
    let peers = Arc::new(TestPeers { from: id, clock: clock.clone(), ..TestPeers::default() });
    let routes = Routes::from([(1, DirectorId(1)), (2, DirectorId(2))]);
    let feed = Arc::new(Feed::new(GROUPS, &config.limits));
    let (disk_queue, driver_feed) = (disk.start_process(), Some(feed.clone()));
    let driver = Driver::new(
        config.clone(),
        groups,
        disk_queue,
        peers.clone(),
        routes,
        driver_feed,
        Duration::ZERO,
    );
    Director { driver, disk, peers, feed, attached }
}

/// Two directors: one leads all groups, and the other starts empty.
struct Pair {
    clock: Arc<AtomicU64>,
    members: Arc<Mutex<Vec<MemberView>>>,
    directors: [Director; 2],
}

impl Pair {
    fn new() -> Pair {
        let (clock, members) = (Arc::<AtomicU64>::default(), Arc::<Mutex<Vec<_>>>::default());
        let directors = [1, 2].map(|id| director(id, &clock, &members));
        let mut pair = Pair { clock, members, directors };
        pair.add_member(1);
        pair.until("the first director leads all groups", |pair| {
            pair.directors[0].driver.states().iter().all(|s| s.progress().is_leader)
        });
        pair
    }

    fn add_member(&self, replica: u64) {
        self.members.lock().push(MemberView {
            replica,
            live: true,
            serving: true,
            placed: true,
            domain: None,
        });
    }

    /// Adds the second director as a learner of all groups, and waits until it has caught up.
    fn add_learner(&mut self) {
        self.add_member(2);
        self.until("all groups have caught up", |pair| {
            pair.directors[1].driver.states().iter().all(|s| s.conf().learners == [2])
        });
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.clock.load(Ordering::Relaxed))
    }

    fn until(&mut self, description: &str, mut done: impl FnMut(&Pair) -> bool) {
        let end = self.now() + Duration::from_secs(60);
        while !done(self) {
            assert!(self.now() < end, "timed out waiting for: {description}");
            for at in [0, 1] {
                let outgoing = std::mem::take(&mut *self.directors[1 - at].peers.outgoing.lock());
                for input in outgoing {
                    if let Input::Snapshot(_, address, ..) = &input {
                        let sent = Input::SnapshotSent(*address, true);
                        self.directors[1 - at].driver.handle_input(sent, self.now()).unwrap();
                    }
                    self.directors[at].driver.handle_input(input, self.now()).unwrap();
                }
                while self.directors[at].disk.write_next() {}
                let (now, before) = (self.now(), self.clock.load(Ordering::Relaxed));
                self.directors[at].driver.poll(now).unwrap();
                let took = self.clock.load(Ordering::Relaxed) - before;
                assert!(took <= 2 * SLOW_MS, "one poll took {took} ms");
            }
            let next = self.directors.iter().map(|d| d.driver.next_deadline()).min().unwrap();
            let next = (next.as_millis() as u64).max(self.clock.load(Ordering::Relaxed) + 1);
            self.clock.store(next, Ordering::Relaxed);
        }
    }

    /// Asserts that every gap between the leader's heartbeats was shorter than an election timeout.
    fn assert_heartbeats_continued(&self) {
        let max_heartbeat_gap = Duration::from_millis(
            self.directors[0].peers.max_heartbeat_gap.load(Ordering::Relaxed),
        );
        assert!(
            max_heartbeat_gap < TICK * ELECTION_TICKS as u32,
            "the leader sent no heartbeat for {max_heartbeat_gap:?}"
        );
    }
}

#[test]
fn heartbeats_continue_while_learner_gets_snapshots() {
    let mut pair = Pair::new();
    pair.add_learner();
    pair.assert_heartbeats_continued();
}

#[test]
fn leader_holds_few_large_images_at_a_time() {
    let mut pair = Pair::new();
    for group in &mut pair.directors[0].driver.groups {
        group.machine.slow = None;
        group.machine.applied.lock().extend((1_000..1_100).map(|n| (n, vec![7])));
    }
    pair.add_member(2);
    let mut most = 0;
    pair.until("the learner has all groups", |pair| {
        let [leader, learner] = pair.directors.each_ref().map(|d| &d.driver.groups);
        // The simulated clock must not run ahead of the threads.
        while leader.iter().any(|g| g.building.as_ref().is_some_and(|(_, t)| !t.is_finished()))
            || learner.iter().any(|g| g.loading.as_ref().is_some_and(|t| !t.is_finished()))
        {
            std::thread::yield_now();
        }
        let images =
            leader.iter().filter(|g| g.building.is_some() || g.raw.store().prepared.is_some());
        most = most.max(images.count());
        learner.iter().all(|g| g.state.progress().sessions == 100)
    });
    assert_eq!(most, 4);
    assert!(pair.now() < Duration::from_secs(10), "a delivered image must be freed at once");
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
    Group::open(&db, replica_key, &lab::config(Arc::default()), load).unwrap();
}

#[test]
fn heartbeats_continue_while_sink_is_synced() {
    let mut pair = Pair::new();
    pair.add_learner();
    let now = pair.now();
    pair.directors[0].driver.handle_input(Input::SinkAttached, now).unwrap();
    let synced = |pair: &Pair| pair.directors[0].attached.iter().all(|a| a.load(Ordering::Relaxed));
    pair.until("every group has synced the sink", synced);
    let until = pair.now() + Duration::from_secs(1);
    pair.until("a second passes", |pair| pair.now() >= until);
    pair.assert_heartbeats_continued();
}

#[test]
fn sink_is_incomplete_until_it_has_received_group_state() {
    let mut pair = Pair::new();
    let synced = |pair: &Pair| -> Vec<bool> {
        pair.directors[0].driver.states().iter().map(|state| state.is_sink_synced()).collect()
    };
    pair.until("all groups have caught up", |pair| {
        pair.directors[0].driver.states().iter().all(|s| s.caught_up())
    });
    assert_eq!(synced(&pair), [false; GROUPS as usize]);
    let now = pair.now();
    pair.directors[0].driver.handle_input(Input::SinkAttached, now).unwrap();
    let (reply, mut confirmed) = tokio::sync::oneshot::channel();
    pair.directors[0].driver.handle_input(Input::Confirm(GROUPS - 1, reply), now).unwrap();
    pair.until("the last group is confirmed", |pair| {
        let attached = pair.directors[0].attached.iter().map(|a| a.load(Ordering::Relaxed));
        assert!(attached.eq(synced(pair)));
        confirmed.try_recv().is_ok()
    });
    let sink_complete = |pair: &Pair| -> Vec<bool> {
        pair.directors[0].driver.states().iter().map(|state| state.is_sink_complete()).collect()
    };
    assert_eq!(
        sink_complete(&pair).last(),
        Some(&false),
        "the last group must confirm its leadership before it has synced the sink"
    );
    pair.until("every group has synced the sink", |pair| !sink_complete(pair).contains(&false));
}

/// A leader's reply that completes a subscriber's listing of a shard with this many sessions.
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
        let mut subscriber = director(2, &Arc::default(), &Arc::default());
        let driver = &mut subscriber.driver;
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
    let mut pair = Pair::new();
    pair.add_learner();
    let (feed, peers) = (pair.directors[1].feed.clone(), pair.directors[1].peers.clone());
    peers.congested.store(true, Ordering::Relaxed);
    feed.push(3, (0..3).map(|n| SessionChange::Create(record(n, 1, 0))).collect()).unwrap();
    let now = pair.now();
    pair.directors[1].driver.handle_input(Input::FeedReady, now).unwrap();
    pair.until("a second passes", |pair| pair.now() >= now + Duration::from_secs(1));
    assert_eq!((feed.waiting(), peers.forwarded.load(Ordering::Relaxed)), (3, 0));
    peers.congested.store(false, Ordering::Relaxed);
    pair.until("the changes are forwarded", |_| feed.waiting() == 0);
    assert_eq!(peers.forwarded.load(Ordering::Relaxed), 1);
}

#[test]
fn busy_leader_proposes_one_entry_per_group_and_tick() {
    let mut pair = Pair::new();
    let Director { driver, feed, .. } = &mut pair.directors[0];
    let mut now = Duration::from_millis(pair.clock.load(Ordering::Relaxed));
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
