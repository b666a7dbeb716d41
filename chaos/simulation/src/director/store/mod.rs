//! Runs a director's part of the replicated store: the product's own Raft drivers on simulated disks, with code that
//! replaces the store's I/O.

mod barrier;
mod commands;
mod confirmations;
mod disks;
mod heartbeats;
mod life;
mod stalls;
mod status;
mod store_message;
mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, ControlCommand, DirectorId, ReplicaId};
use holdfast_schema::session::{SessionChange, SessionSink};
use holdfast_state_store::codec::disk::ShardGeneration;
use holdfast_state_store::codec::wire::Address;
use holdfast_state_store::life::{Event, Life, Run};
use holdfast_state_store::liveness::{Liveness, Timing};
use holdfast_state_store::metrics::Metrics;
use holdfast_state_store::placement::{Planner, STEP_INTERVAL, progress};
use holdfast_state_store::simulation::{
    ControlMachine, Driver, DriverConfig, Feed, Group, GroupState, Input, Published, ReplicaKey,
    ShardContext, ShardMachine, View, control_routes, create_empty, message, session_routes,
    snapshot, stored_replica,
};
use holdfast_state_store::{Limits, StoreError};
use parking_lot::RwLock;

use super::message::Message;
use crate::plan::Without;
use barrier::Barriers;
use commands::Commands;
use confirmations::PendingConfirmation;
pub use disks::{Disks, Identity};
pub use life::Milestone;
use stalls::Stalls;
use store_message::Outbox;
pub use store_message::StoreMessage;
use survey::SurveyState;

/// The log size in bytes at which a session group writes a checkpoint and truncates its log. The limit is small, so
/// that a follower that has been away needs a snapshot.
const MAX_LOG_BYTES: u64 = 24_000;

/// The timeout for the transfer of a snapshot, in microseconds.
const SNAPSHOT_TIMEOUT_US: u64 = 5_000_000;

/// Selects one of the two Raft drivers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DriverKind {
    /// The control group's driver.
    Control,
    /// The session groups' driver.
    Sessions,
}

/// The store of one process.
pub struct SimStore {
    me: DirectorId,
    disks: Disks,
    out: Arc<Outbox>,
    published: Arc<Published>,
    metrics: Arc<Metrics>,
    feed: Arc<Feed>,
    seed: u64,
    without: Option<Without>,
    sink: Arc<dyn SessionSink>,
    control: Driver<ControlMachine>,
    sessions: Option<Driver<ShardMachine>>,
    states: Vec<Arc<GroupState>>,
    view: Option<Arc<View>>,
    cluster: Arc<ClusterState>,
    commands: Commands,
    incarnation: u64,
    life: Life,
    /// The actions of the life that are under way. `rounds` numbers them, and `results` holds their events.
    pending: Vec<life::Pending>,
    rounds: u64,
    results: VecDeque<Event>,
    /// The results of the life that the world has not seen yet.
    pub milestones: Vec<Milestone>,
    /// The number of each peer's current connection.
    connections: BTreeMap<DirectorId, u64>,
    /// The members that a peer has reported.
    reported: Vec<DirectorId>,
    /// The failure detector.
    pub liveness: Liveness,
    heartbeat_us: u64,
    is_steady: bool,
    barriers: Barriers,
    confirmations: Vec<PendingConfirmation>,
    /// Snapshots that are neither acknowledged nor timed out.
    snapshots_in_flight: Vec<(u64, Address)>,
    /// Number of times that the director got a new replica ID because the previous replica's data was lost.
    pub new_replica_ids: u64,
    /// Number of times that the heartbeats between directors woke a quiescent driver.
    pub quiescent_wakes: u64,
    /// Number of heartbeats that were sent while the session groups were quiescent.
    pub quiescent_sessions: u64,
    survey_state: SurveyState,
    planner: Planner,
    next_placement: Duration,
    stalls: Stalls,
    /// The driver that had a fatal error, if any, and the reason.
    failed: Option<(DriverKind, String)>,
}

fn limits() -> Limits {
    // Handle snapshots of any size inline, because a background thread would make the run irreproducible.
    Limits { log_bytes: MAX_LOG_BYTES, inline_snapshot_records: u64::MAX, ..Limits::default() }
}

fn to_duration(now_us: u64) -> Duration {
    Duration::from_micros(now_us)
}

impl SimStore {
    /// Starts the store from the contents of the disks.
    pub fn start(
        me: DirectorId,
        disks: Disks,
        sink: Arc<dyn SessionSink>,
        seed: u64,
        unclean: bool,
        without: Option<Without>,
        now_us: u64,
    ) -> SimStore {
        disks.discard_lost_log(me);
        let published = Arc::new(Published::default());
        let metrics = Arc::new(Metrics::default());
        let identity = disks.identity.borrow().clone();
        let cluster = identity.cluster.clone().expect("a member has a saved cluster state");
        let shard_generation = |generation: &u32| ShardGeneration {
            generation: *generation,
            first_voter: ReplicaId(0),
        };
        published.publish(View {
            history: Default::default(),
            cluster: cluster.clone(),
            shards: identity.generations.iter().map(shard_generation).collect(),
            ca_key: String::new(),
        });
        let replica_key = stored_replica(&disks.control.database(), Address::CONTROL)
            .ok()
            .flatten()
            .expect("the control group's replica is on the disk");
        let config = config("control", true, &metrics, seed);
        let load = {
            let published = published.clone();
            move |records| ControlMachine::load(records, published)
        };
        let group = Group::open(&disks.control.database(), replica_key, &config, load);
        let group = group.expect("the control group's replica is on the disk");
        let out = Arc::new(Outbox::default());
        let control = Driver::new(
            config,
            vec![group],
            disks.control.start_process(),
            out.clone(),
            control_routes(&published),
            None,
            to_duration(now_us),
        );
        let own = cluster.control_member(me).expect("a member is in its saved state");
        let run = Run {
            me,
            incarnation: identity.incarnation,
            address: own.address,
            connected: own.connected.clone(),
            replica: (identity.replica != 0).then_some(ReplicaId(identity.replica)),
            unclean,
        };
        let shards = identity.generations.len() as u16;
        let mut store = SimStore {
            me,
            out,
            metrics,
            seed,
            without,
            sink,
            control,
            sessions: None,
            states: Vec::new(),
            view: published.view(),
            feed: Arc::new(Feed::new(shards, &limits())),
            commands: Commands::new(me, seed),
            incarnation: identity.incarnation,
            life: Life::new(run, identity.superseded.clone()),
            pending: Vec::new(),
            rounds: 0,
            results: VecDeque::new(),
            milestones: Vec::new(),
            connections: BTreeMap::new(),
            reported: Vec::new(),
            liveness: Liveness::new(me, Timing::default(), now_us / 1_000),
            heartbeat_us: 0,
            is_steady: false,
            barriers: Barriers::default(),
            confirmations: Vec::new(),
            snapshots_in_flight: Vec::new(),
            new_replica_ids: 0,
            quiescent_wakes: 0,
            quiescent_sessions: 0,
            survey_state: SurveyState::default(),
            planner: Planner::default(),
            next_placement: Duration::ZERO,
            stalls: Stalls::default(),
            failed: None,
            published,
            cluster,
            disks,
        };
        store.states = store.control.states();
        store.track_members(now_us);
        if identity.replica != 0 {
            store.start_sessions(now_us);
        }
        store
    }

    /// Starts the session groups with the replica ID that is saved on the disk.
    fn start_sessions(&mut self, now_us: u64) {
        if let Err(reason) = self.open_sessions(now_us) {
            self.failed.get_or_insert((DriverKind::Sessions, reason.to_string()));
        }
    }

    fn open_sessions(&mut self, now_us: u64) -> Result<(), StoreError> {
        let identity = self.disks.identity.borrow().clone();
        let db = self.disks.sessions.database();
        let config = config("sessions", false, &self.metrics, self.seed ^ 1);
        let context = ShardContext {
            published: self.published.clone(),
            sink: Arc::new(RwLock::new(Some(self.sink.clone()))),
            feed: self.feed.clone(),
            metrics: self.metrics.clone(),
        };
        let mut groups = Vec::new();
        for (shard, generation) in identity.generations.iter().enumerate() {
            let group = shard as u16;
            let stored = stored_replica(&db, group)?.filter(|p| p.replica == identity.replica);
            let new = ReplicaKey { group, generation: *generation, replica: identity.replica };
            if stored.is_none() {
                create_empty(&db, new)?;
            }
            let replica_key = stored.unwrap_or(new);
            let context = context.clone();
            let ignores_incarnations = self.without == Some(Without::Incarnations);
            let load = move |records| {
                let mut machine = ShardMachine::load(group, records, context)?;
                if ignores_incarnations {
                    machine.set_without_incarnations();
                }
                Ok(machine)
            };
            groups.push(Group::open(&db, replica_key, &config, load)?);
        }
        let driver = Driver::new(
            config,
            groups,
            self.disks.sessions.start_process(),
            self.out.clone(),
            session_routes(&self.published),
            Some(self.feed.clone()),
            to_duration(now_us),
        );
        self.states.truncate(1);
        self.states.extend(driver.states());
        self.sessions = Some(driver);
        Ok(())
    }

    /// Submits a command to the control group and retries until it takes effect or times out.
    pub fn submit_command(&mut self, now_us: u64, command: ControlCommand) {
        self.commands.submit(now_us, command, &self.published);
    }

    /// Proposes session changes to a shard. Returns false if the proposal queue is full.
    pub fn propose(&mut self, now_us: u64, shard: ShardId, changes: Vec<SessionChange>) -> bool {
        match self.feed.push(shard.0, changes) {
            Ok(must_notify) => {
                if must_notify {
                    self.handle_input(DriverKind::Sessions, Input::FeedReady, now_us);
                }
                true
            }
            Err(_) => false,
        }
    }

    /// Reports to the Raft drivers whether the cluster is *steady*: no member is down, and every member has recent
    /// heartbeats from all others.
    fn set_steady(&mut self, now_us: u64, steady: bool) {
        self.is_steady = steady;
        let sessions = self.sessions.as_ref().is_some_and(Driver::is_quiescent);
        self.quiescent_wakes += u64::from(!steady && (sessions || self.control.is_quiescent()));
        self.quiescent_sessions += u64::from(sessions);
        for kind in [DriverKind::Control, DriverKind::Sessions] {
            self.handle_input(kind, Input::Steady(steady), now_us);
        }
    }

    /// Resyncs the session table with the full contents of the groups.
    pub fn resync_all(&mut self, now_us: u64) {
        self.handle_input(DriverKind::Sessions, Input::SinkAttached, now_us);
        self.poll(DriverKind::Sessions, now_us);
    }

    /// Number of jobs that this driver's disk has not written yet.
    pub fn outstanding(&self, kind: DriverKind) -> usize {
        self.disks.disk(kind).outstanding()
    }

    /// Completes the next job of a disk.
    pub fn complete_write(&mut self, kind: DriverKind, now_us: u64) {
        if self.disks.disk(kind).write_next() {
            self.handle_input(kind, Input::Written, now_us);
            self.poll(kind, now_us);
        }
    }

    fn handle_input(&mut self, kind: DriverKind, input: Input, now_us: u64) {
        let Some(input) = self.stalls.admit(kind, input) else { return };
        let result = match (kind, &mut self.sessions) {
            (DriverKind::Control, _) => self.control.handle_input(input, to_duration(now_us)),
            (DriverKind::Sessions, Some(driver)) => driver.handle_input(input, to_duration(now_us)),
            (DriverKind::Sessions, None) => Ok(true),
        };
        if let Err(reason) = result {
            self.failed.get_or_insert((kind, reason));
        }
        self.stalls.update(kind, &self.disks);
    }

    fn poll(&mut self, kind: DriverKind, now_us: u64) {
        if self.stalls.is_blocked(kind) {
            return;
        }
        let polled = match (kind, &mut self.sessions) {
            (DriverKind::Control, _) => self.control.poll(to_duration(now_us)),
            (DriverKind::Sessions, Some(driver)) => driver.poll(to_duration(now_us)),
            (DriverKind::Sessions, None) => Ok(()),
        };
        if let Err(reason) = polled {
            self.failed.get_or_insert((kind, reason));
        }
        // Fail the store if a replica has lost completed writes. Assert that its disk was reverted to a snapshot,
        // because nothing else may cause that loss.
        if let Some(replica) = self.states.iter().find(|state| state.has_lost_entries()) {
            let (mut identity, reason) =
                (self.disks.identity.borrow_mut(), replica.halted().unwrap_or_default());
            assert!(identity.was_reverted, "{reason}");
            identity.lost_log = true;
            self.failed.get_or_insert((DriverKind::Sessions, reason));
        }
        self.stalls.update(kind, &self.disks);
    }

    /// The time by which the store must be polled again, in microseconds.
    pub fn next_us(&self) -> u64 {
        let sessions = self.sessions.as_ref().map(Driver::next_deadline);
        let control =
            (!self.stalls.is_blocked(DriverKind::Control)).then(|| self.control.next_deadline());
        let sessions = sessions.filter(|_| !self.stalls.is_blocked(DriverKind::Sessions));
        let next = [control, sessions].into_iter().flatten().min();
        let waits = !self.confirmations.is_empty() || self.barriers.is_waiting();
        // Polling early is pointless while the disk is stalled.
        let waits = waits && !self.disks.stalled.get();
        if waits { 0 } else { next.map_or(u64::MAX, |next| next.as_micros() as u64) }
    }

    /// Handles a message from another director.
    pub fn handle_message(&mut self, now_us: u64, from: DirectorId, store_message: StoreMessage) {
        match store_message {
            StoreMessage::Message(..) | StoreMessage::Snapshot(..) if !self.life.admits_raft() => {}
            StoreMessage::Message(_, bytes) => {
                let Ok(Some(arrived)) = message(from, &bytes) else { return };
                for (kind, input) in [
                    (DriverKind::Control, arrived.control),
                    (DriverKind::Sessions, arrived.sessions),
                ] {
                    if let Some(input) = input {
                        self.handle_input(kind, input, now_us);
                        self.poll(kind, now_us);
                    }
                }
            }
            StoreMessage::Snapshot(address, header, image) => {
                let Ok((group, input)) = snapshot(from, &header, image) else { return };
                let kind = match group {
                    Address::CONTROL => DriverKind::Control,
                    _ => DriverKind::Sessions,
                };
                self.handle_input(kind, input, now_us);
                self.poll(kind, now_us);
                self.out.push(from, StoreMessage::SnapshotAck(address));
            }
            StoreMessage::SnapshotAck(address) => self.snapshot_sent(now_us, address, true),
            StoreMessage::Command(proposal) => {
                if self.leads_control() {
                    self.commands.watch(from, &proposal, &self.published);
                    self.handle_input(DriverKind::Control, commands::entry(*proposal), now_us);
                    self.poll(DriverKind::Control, now_us);
                } else if let Some(leader) = self.control_leader()
                    && proposal.incarnation > 0
                {
                    self.out.push(from, StoreMessage::NotLeader(leader));
                }
            }
            StoreMessage::NotLeader(leader) => self.commands.hint = Some((leader, now_us)),
            StoreMessage::Outcome(request, outcome) => self.published.complete(request, &outcome),
            StoreMessage::GetLog(round) => self.answer_log(now_us, from, round),
            StoreMessage::Log(round, log) => {
                self.receive_log(round, log.map(|log| *log));
                self.live(now_us, None);
            }
            StoreMessage::Merge(round, lost) => {
                let is_merged = self.merge(now_us, lost);
                self.out.push(from, StoreMessage::Merged(round, is_merged));
            }
            StoreMessage::Merged(round, is_merged) => self.receive_merged(round, is_merged),
            StoreMessage::Barrier(round, shards) => {
                for shard in shards {
                    if let Some(input) = self.barriers.commit_for(from, round, shard) {
                        self.handle_input(DriverKind::Sessions, input, now_us);
                    }
                }
                self.poll(DriverKind::Sessions, now_us);
            }
            StoreMessage::BarrierAt(round, shard, index) => {
                self.barriers.record_index(round, shard, index)
            }
            StoreMessage::GetReplicaConfigs => {
                self.out.push(from, StoreMessage::ReplicaConfigs(self.replica_configs()))
            }
            StoreMessage::ReplicaConfigs(configs) => self.record_replica_configs(from, configs),
        }
    }

    fn snapshot_sent(&mut self, now_us: u64, address: Address, ok: bool) {
        let before = self.snapshots_in_flight.len();
        self.snapshots_in_flight.retain(|(_, in_flight)| *in_flight != address);
        if before == self.snapshots_in_flight.len() {
            return;
        }
        let kind = match address.group {
            Address::CONTROL => DriverKind::Control,
            _ => DriverKind::Sessions,
        };
        self.handle_input(kind, Input::SnapshotSent(address, ok), now_us);
    }

    /// Starts a barrier, which commits a no-op entry in every shard. Each no-op follows all earlier proposals in its
    /// shard's log.
    pub fn begin_barrier(&mut self) {
        self.barriers.begin(self.states.len() - 1);
    }

    /// The log indexes of the barrier's no-op entries. `None` until all of them are committed.
    pub fn barrier(&self) -> Option<Vec<u64>> {
        self.barriers.indexes_if_complete()
    }

    /// Runs the work that is due and collects the outgoing messages.
    pub fn turn(&mut self, now_us: u64, out: &mut Vec<(DirectorId, Message)>) {
        self.resume_after_stall(now_us);
        for kind in [DriverKind::Control, DriverKind::Sessions] {
            let next = match (kind, &self.sessions) {
                (DriverKind::Control, _) => self.control.next_deadline(),
                (DriverKind::Sessions, Some(driver)) => driver.next_deadline(),
                (DriverKind::Sessions, None) => continue,
            };
            if next <= to_duration(now_us) {
                self.poll(kind, now_us);
            }
        }
        self.apply_cluster_state(now_us);
        self.live(now_us, None);
        self.place(now_us);
        let leader = self.control_leader();
        if let Some(input) = self.commands.turn(now_us, self.me, leader, &self.cluster, &self.out) {
            for input in input {
                self.handle_input(DriverKind::Control, input, now_us);
            }
            self.poll(DriverKind::Control, now_us);
        }
        self.poll_barriers(now_us);
        self.survey(now_us);
        let late = |(at, _): &&(u64, Address)| *at + SNAPSHOT_TIMEOUT_US <= now_us;
        let late: Vec<Address> =
            self.snapshots_in_flight.iter().filter(late).map(|(_, a)| *a).collect();
        for address in late {
            self.snapshot_sent(now_us, address, false);
        }
        self.count_leadership_transfers();
        self.drain_outbox(now_us, out);
    }

    /// Runs the placement's planner while this director leads the control group.
    fn place(&mut self, now_us: u64) {
        let now = to_duration(now_us);
        if !self.leads_control() || self.sessions.is_none() {
            self.planner = Planner::default();
        } else if now >= self.next_placement {
            self.next_placement = now + STEP_INTERVAL;
            let progress = progress(&self.cluster, self.shard_states());
            if let Some(command) = self.planner.step(now, &self.cluster, &progress) {
                self.submit_command(now_us, ControlCommand::Placement(command));
            }
        }
    }

    /// Collects the outgoing messages.
    pub fn drain_outbox(&mut self, now_us: u64, out: &mut Vec<(DirectorId, Message)>) {
        for (to, store_message) in self.out.take() {
            if let StoreMessage::Snapshot(address, ..) = &store_message {
                self.snapshots_in_flight.push((now_us, *address));
            }
            out.push((to, Message::Store(store_message)));
        }
    }

    /// Applies the latest cluster state.
    fn apply_cluster_state(&mut self, now_us: u64) {
        let Some(view) = self.published.view() else { return };
        if self.view.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, &view)) {
            return;
        }
        self.cluster = view.cluster.clone();
        self.track_members(now_us);
        if self.life.end().is_none() && view.cluster.control_member(self.me).is_some() {
            let mut identity = self.disks.identity.borrow_mut();
            identity.cluster = Some(view.cluster.clone());
            identity.generations =
                view.shards.iter().map(|shard_generation| shard_generation.generation).collect();
        }
        self.view = Some(view);
        let control = Input::Members(Arc::new(control_routes(&self.published)));
        self.handle_input(DriverKind::Control, control, now_us);
        let sessions = Input::Members(Arc::new(session_routes(&self.published)));
        self.handle_input(DriverKind::Sessions, sessions, now_us);
    }

    fn poll_barriers(&mut self, now_us: u64) {
        self.barriers.collect_committed(&self.out);
        for shard in self.barriers.missing(now_us) {
            let Some(leader) = self.leader_of(ShardId(shard)) else { continue };
            if leader == self.me {
                let input = self.barriers.commit(shard);
                self.handle_input(DriverKind::Sessions, input, now_us);
                self.poll(DriverKind::Sessions, now_us);
            } else {
                self.out.push(leader, StoreMessage::Barrier(self.barriers.round(), vec![shard]));
            }
        }
    }
}

fn config(
    name: &'static str,
    sync_entries: bool,
    metrics: &Arc<Metrics>,
    seed: u64,
) -> DriverConfig {
    DriverConfig { name, sync_entries, metrics: metrics.clone(), limits: limits(), seed }
}
