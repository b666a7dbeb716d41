//! Runs Raft replicas on simulated disks and a simulated network. Each director has a driver, which the tests step
//! directly. Every step checks that elections are safe and that the replicas apply the same entries.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use super::machine::{Applied, MemoryMachine, SLOW_MS, member};
use super::network::{Observer, Outgoing, TestPeers};
use super::{config, open, stored_hard};
use crate::codec::wire::Address;
use crate::limits::Limits;
use crate::membership::MemberView;
use crate::raft::{
    Driver, DriverConfig, Feed, Input, Progress, ReplicaKey, Routes, stored_replica,
};
use crate::simulation::{SimulatedDisk, message, snapshot};

/// The group that receives the proposals.
pub const GROUP: u16 = 3;

/// The value of `stalled_until` for a disk that stays stalled until the test releases it.
const INDEFINITELY: Duration = Duration::from_secs(3_600);

/// A scheduled event for a director. The event is dropped if the director crashes first.
enum Event {
    Input(Input),
    /// A snapshot: its sender, the address for reporting the outcome, the header and the image.
    Snapshot(DirectorId, Address, Bytes, Bytes),
    Written,
    Start,
}

pub struct Director {
    pub id: DirectorId,
    pub replica: u64,
    boot_count: u64,
    pub disk: SimulatedDisk,
    pub driver: Option<Driver<MemoryMachine>>,
    pub applied: Applied,
    /// The index up to which `applied` was compared with the other replicas.
    compared: u64,
    pub peers: Arc<TestPeers>,
    pub stalled_until: Duration,
    /// The events that have arrived since the driver began to block on an indefinitely stalled disk.
    backlog: Option<Vec<Event>>,
    /// The replica, term and vote that were last seen on this director's disk.
    pub hard: Option<(ReplicaKey, u64, u64)>,
}

pub struct World {
    pub now: Duration,
    pub random: SmallRng,
    events: BTreeMap<(Duration, u64), (usize, u64, Event)>,
    number: u64,
    pub directors: Vec<Director>,
    pub members: Arc<Mutex<Vec<MemberView>>>,
    pub target_generation: Arc<Mutex<Option<(u32, u64)>>>,
    next_replica: u64,
    pub cut: BTreeSet<(DirectorId, DirectorId)>,
    /// The number of messages per thousand that are lost.
    pub loss: u32,
    groups: u16,
    /// The settings of all drivers, which share their metrics.
    pub config: DriverConfig,
    /// Every entry that any replica has ever applied, by index.
    pub acknowledged: BTreeMap<u64, Vec<u8>>,
    pub proposed: u64,
    trace: DefaultHasher,
    pub messages: u64,
    /// The number of batches of changes that were forwarded to a leader.
    pub forwarded: u64,
    pub observer: Observer,
}

impl World {
    /// Starts three directors with one group.
    pub fn new(seed: u64, sync_entries: bool) -> World {
        let limits = Limits { log_bytes: 5_000, ..Limits::default() };
        World::with(3, 1, DriverConfig { seed, sync_entries, limits, ..config() })
    }

    /// Starts the directors. The first one creates the groups.
    pub fn with(directors: u32, groups: u16, config: DriverConfig) -> World {
        let director = |id: u32| Director {
            id: DirectorId(id),
            replica: u64::from(id),
            boot_count: 0,
            disk: SimulatedDisk::new(),
            driver: None,
            applied: Applied::default(),
            compared: 0,
            peers: Arc::default(),
            stalled_until: Duration::ZERO,
            backlog: None,
            hard: None,
        };
        let mut world = World {
            now: Duration::ZERO,
            random: SmallRng::seed_from_u64(config.seed),
            events: BTreeMap::new(),
            number: 0,
            directors: (1..=directors).map(director).collect(),
            members: Arc::default(),
            target_generation: Arc::default(),
            next_replica: u64::from(directors) + 1,
            cut: BTreeSet::new(),
            loss: 0,
            groups,
            config,
            acknowledged: BTreeMap::new(),
            proposed: 0,
            trace: DefaultHasher::new(),
            messages: 0,
            forwarded: 0,
            observer: Observer::default(),
        };
        world.update_members();
        (0..world.directors.len()).for_each(|at| world.start(at));
        world
    }

    pub fn update_members(&self) {
        *self.members.lock() = self.directors.iter().map(|d| member(d.replica)).collect();
    }

    pub fn routes(&self) -> Routes {
        self.directors.iter().map(|d| (d.replica, d.id)).collect()
    }

    fn schedule(&mut self, delay_us: u64, director: usize, event: Event) {
        self.number += 1;
        let when = self.now + Duration::from_micros(delay_us);
        let boot_count = self.directors[director].boot_count;
        self.events.insert((when, self.number), (director, boot_count, event));
    }

    fn start(&mut self, at: usize) {
        let config = DriverConfig { seed: self.random.random(), ..self.config.clone() };
        let (routes, director) = (self.routes(), &mut self.directors[at]);
        let open = |group| {
            let (members, target_generation) =
                (self.members.clone(), self.target_generation.clone());
            let machine = MemoryMachine { members, target_generation, ..MemoryMachine::default() };
            open(&director.disk.database(), (group, director.replica), &config, machine)
        };
        let numbers = if self.groups == 1 { GROUP..GROUP + 1 } else { 0..self.groups };
        let groups: Vec<_> = numbers.map(open).collect();
        director.applied = groups[0].machine.applied.clone();
        (director.peers, director.compared) = Default::default();
        let (disk, peers) = (director.disk.start_process(), director.peers.clone());
        // As in the daemon, a driver that runs only one group has no `Feed` (queue of session changes).
        let feed = (self.groups > 1).then(|| Arc::new(Feed::new(self.groups, &config.limits)));
        director.driver = Some(Driver::new(config, groups, disk, peers, routes, feed, self.now));
    }

    /// Crashes the process, and restarts it at once with a working disk.
    pub fn restart(&mut self, at: usize) {
        self.directors[at].boot_count += 1;
        self.directors[at].backlog = None;
        self.stall(at, false);
        self.start(at);
    }

    /// Stalls a disk, or ends its stall.
    pub fn stall(&mut self, at: usize, is_stalled: bool) {
        let until = if is_stalled { INDEFINITELY } else { Duration::ZERO };
        self.directors[at].stalled_until = until;
        let backlog = self.directors[at].backlog.take_if(|_| !is_stalled);
        backlog.into_iter().flatten().for_each(|event| self.schedule(0, at, event));
        (0..self.directors[at].disk.outstanding())
            .for_each(|_| self.schedule(0, at, Event::Written));
    }

    /// Crashes the process, or the whole machine if `machine` is set, and restarts the director a second later.
    pub fn crash(&mut self, at: usize, machine: bool, new_replica: bool) {
        let left = self.directors[at].disk.unsynced();
        let left = self.random.random_range(0..=left);
        let director = &mut self.directors[at];
        director.boot_count += 1;
        director.driver = None;
        if machine {
            director.disk.crash_machine(left)
        } else {
            director.disk.crash_process()
        }
        if new_replica {
            director.replica = self.next_replica;
            self.next_replica += 1;
        }
        self.schedule(1_000_000, at, Event::Start);
    }

    /// Sends the current membership to every director.
    pub fn broadcast_members(&mut self) {
        self.update_members();
        let routes = Arc::new(self.routes());
        for at in 0..self.directors.len() {
            self.input(at, Input::Members(routes.clone()));
        }
    }

    pub fn run_ms(&mut self, ms: u64) {
        self.run_for(Duration::from_millis(ms));
    }

    pub fn input(&mut self, at: usize, input: Input) {
        self.schedule(0, at, Event::Input(input));
    }

    pub fn driver(&self, at: usize) -> &Driver<MemoryMachine> {
        self.directors[at].driver.as_ref().unwrap()
    }

    pub fn progress(&self, at: usize) -> Progress {
        self.driver(at).states()[0].progress()
    }

    pub fn cut_link(&mut self, a: usize, b: usize) {
        let (a, b) = (self.directors[a].id, self.directors[b].id);
        self.cut.extend([(a, b), (b, a)]);
    }

    pub fn driver_mut(&mut self, at: usize) -> &mut Driver<MemoryMachine> {
        self.directors[at].driver.as_mut().unwrap()
    }

    /// Whether a director has applied the proposal with this number.
    pub fn has_applied(&self, at: usize, number: u64) -> bool {
        let applied = self.directors[at].applied.lock();
        applied.values().rev().any(|data| data.starts_with(&number.to_be_bytes()))
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = self.now.max(end);
        // Compare all entries again, because a snapshot may have replaced entries that were compared earlier.
        (0..self.directors.len()).for_each(|at| self.record_applied(at, 0));
    }

    /// Runs until `done` returns true. It is called after every step.
    #[track_caller]
    pub fn until(&mut self, description: &str, mut done: impl FnMut(&World) -> bool) {
        let end = self.now + Duration::from_secs(30);
        while !done(self) {
            assert!(self.step(end), "timed out waiting for: {description}");
        }
    }

    /// Handles the next event or deadline. Returns false if nothing is due by `end`.
    fn step(&mut self, end: Duration) -> bool {
        let deadline = |d: &Director| {
            Some(d.driver.as_ref().filter(|_| d.backlog.is_none())?.next_deadline().max(self.now))
        };
        let poll =
            self.directors.iter().zip(0..).filter_map(|(d, at)| Some((deadline(d)?, at))).min();
        let event = self.events.first_key_value().map(|(key, _)| key.0);
        let when = poll.map(|(when, _)| when).into_iter().chain(event).min();
        let Some(when) = when.filter(|when| *when <= end) else { return false };
        self.now = self.now.max(when);
        if event == Some(when) {
            let (_, (at, boot_count, event)) = self.events.pop_first().unwrap();
            if self.directors[at].boot_count == boot_count {
                self.handle_event(at, event);
            }
        } else if let Some((_, at)) = poll {
            self.poll(at);
        }
        true
    }

    fn handle_event(&mut self, at: usize, event: Event) {
        if let Some(backlog) = &mut self.directors[at].backlog {
            return backlog.push(event);
        }
        let input = match event {
            Event::Start => return self.start(at),
            Event::Input(input) => input,
            Event::Snapshot(from, address, header, image) => {
                let taken = snapshot(from, &header, image).unwrap().1;
                let sender = from.0 as usize - 1;
                self.schedule(500, sender, Event::Input(Input::SnapshotSent(address, true)));
                taken
            }
            Event::Written => {
                let director = &mut self.directors[at];
                if director.stalled_until > self.now {
                    let left = (director.stalled_until - self.now).as_micros() as u64;
                    return self.schedule(left, at, Event::Written);
                }
                director.disk.write_next();
                director.check_vote();
                Input::Written
            }
        };
        let now = self.now;
        if let Some(driver) = &mut self.directors[at].driver {
            assert!(driver.handle_input(input, now).unwrap());
            self.poll(at);
        }
    }

    fn poll(&mut self, at: usize) {
        let director = &mut self.directors[at];
        let (before, waits) = (director.disk.outstanding(), director.disk.waits());
        let Some(driver) = &mut director.driver else { return };
        driver.poll(self.now).unwrap();
        for group in &driver.groups {
            assert_eq!(group.state.halted(), None, "replica {}", director.replica);
            // Wait for the threads that build or load large snapshots, so that no simulated time passes while they run.
            while group.building.as_ref().is_some_and(|(_, task)| !task.is_finished())
                || group.loading.as_ref().is_some_and(|task| !task.is_finished())
            {
                std::thread::yield_now();
            }
        }
        if director.stalled_until == INDEFINITELY && director.disk.waits() > waits {
            director.backlog = Some(Vec::new());
            return;
        }
        let outstanding = director.disk.outstanding();
        director.check_vote();
        let (from, outgoing) = (director.id, std::mem::take(&mut *director.peers.outgoing.lock()));
        for _ in before.min(outstanding)..outstanding {
            let delay = self.random.random_range(50..3_000);
            self.schedule(delay, at, Event::Written);
        }
        for outgoing in outgoing {
            self.transmit(from, outgoing);
        }
        self.record_applied(at, self.directors[at].compared);
        let took = self.directors[at].peers.busy_ms.swap(0, Ordering::Relaxed);
        assert!(took <= 2 * SLOW_MS, "one poll took {took} ms");
        self.now += Duration::from_millis(took);
    }

    fn transmit(&mut self, from: DirectorId, outgoing: Outgoing) {
        let delay = self.random.random_range(200..5_000);
        let lost = self.random.random_range(0..1_000) < self.loss;
        let passes = |to: DirectorId| !lost && !self.cut.contains(&(from, to));
        self.messages += 1;
        match outgoing {
            Outgoing::Message(to, class, bytes, busy) => {
                (self.now, from, to, class, &bytes[..]).hash(&mut self.trace);
                let input = message(from, &bytes).unwrap().unwrap().sessions.unwrap();
                match &input {
                    Input::Raft(_, batch) => {
                        for m in batch.iter() {
                            self.observer.check(m, self.now + busy);
                        }
                    }
                    _ => self.forwarded += 1,
                }
                if passes(to) {
                    self.schedule(delay, to.0 as usize - 1, Event::Input(input));
                }
            }
            Outgoing::Snapshot(to, address, header, image) => {
                (self.now, from, to, &header[..], &image[..]).hash(&mut self.trace);
                if passes(to) {
                    let event = Event::Snapshot(from, address, header, image);
                    self.schedule(delay, to.0 as usize - 1, event);
                } else {
                    let lost = Input::SnapshotSent(address, false);
                    self.schedule(delay, from.0 as usize - 1, Event::Input(lost));
                }
            }
        }
    }

    fn record_applied(&mut self, at: usize, from: u64) {
        if self.target_generation.lock().is_some() {
            // The group is being re-created as a new generation, whose entry indexes start again from the beginning.
            return;
        }
        let director = &mut self.directors[at];
        for (index, data) in director.applied.lock().range(from..) {
            director.compared = *index;
            let first = self.acknowledged.entry(*index).or_insert_with(|| data.clone());
            assert_eq!(first, data, "replica {} differs at {index}", director.replica);
        }
    }

    pub fn leader(&self) -> Option<usize> {
        let leads = |d: &Director| {
            d.driver.as_ref().is_some_and(|driver| driver.states()[0].progress().is_leader)
        };
        self.directors.iter().position(leads)
    }

    pub fn propose(&mut self, entries: u64) {
        if let Some(at) = self.leader() {
            self.propose_at(at, entries);
        }
    }

    pub fn propose_at(&mut self, at: usize, entries: u64) {
        for _ in 0..entries {
            self.proposed += 1;
            let mut data = self.proposed.to_be_bytes().to_vec();
            data.resize(100, 7);
            let (reply, _) = oneshot::channel();
            self.input(at, Input::Propose(GROUP, data, reply));
        }
    }

    /// Heals all faults, and checks that every replica then has every entry that was ever applied.
    pub fn assert_converges(&mut self) {
        self.loss = 0;
        self.cut.clear();
        self.directors.iter_mut().for_each(|d| d.stalled_until = Duration::ZERO);
        let end = self.now + Duration::from_secs(30);
        loop {
            self.propose(1);
            self.run_for(Duration::from_millis(500));
            let complete = |d: &Director| {
                let applied = d.applied.lock();
                d.driver.is_some() && self.acknowledged.keys().all(|i| applied.contains_key(i))
            };
            let members: BTreeSet<u64> = self.directors.iter().map(|d| d.replica).collect();
            let votes = |d: &Director| {
                let conf = d.driver.as_ref().unwrap().states()[0].conf();
                conf.voters_outgoing.is_empty()
                    && conf.voters.into_iter().collect::<BTreeSet<_>>() == members
            };
            if self.directors.iter().all(complete) && self.directors.iter().all(votes) {
                break;
            }
            assert!(self.now < end, "the replicas did not converge");
        }
        for director in &self.directors {
            assert_eq!(*director.applied.lock(), self.acknowledged, "replica {}", director.replica);
        }
    }

    /// Injects random faults for some seconds.
    pub fn inject_faults(&mut self, rounds: u32) {
        self.loss = 30;
        for _ in 0..rounds {
            let at = self.random.random_range(0..self.directors.len());
            let other = self.random.random_range(1..=self.directors.len() as u32);
            let running = self.directors.iter().filter(|d| d.driver.is_some()).count();
            match self.random.random_range(0..8) {
                0 => self.directors[at].stalled_until = self.now + Duration::from_secs(2),
                1 => {
                    self.cut.insert((self.directors[at].id, DirectorId(other)));
                }
                2 => self.cut.clear(),
                3 if running == self.directors.len() => {
                    self.crash(at, self.config.sync_entries, false);
                }
                4 => self.input(at, Input::Resign),
                _ => {}
            }
            let entries = self.random.random_range(0..10);
            self.propose(entries);
            self.run_for(Duration::from_millis(200));
        }
    }

    pub fn summary(&self) -> (u64, u64, u64) {
        (self.trace.finish(), self.messages, self.acknowledged.len() as u64)
    }
}

impl Director {
    /// Asserts that the term and vote on disk never regress.
    fn check_vote(&mut self) {
        let db = self.disk.database();
        let Some(replica_key) = stored_replica(&db, GROUP).unwrap() else { return };
        let Some(hard) = stored_hard(&db) else { return };
        if let Some((_, term, vote)) = self.hard.filter(|(same, ..)| *same == replica_key) {
            assert!(hard.term >= term, "{replica_key:?}: {term} to {}", hard.term);
            let same = hard.term > term || vote == 0 || hard.vote == vote;
            assert!(same, "{replica_key:?} voted for {vote}, then {}", hard.vote);
        }
        self.hard = Some((replica_key, hard.term, hard.vote));
    }
}
