//! Implements the driver, which runs a set of Raft groups. The driver takes inputs and the current time, and produces
//! messages and disk writes.
//!
//! The driver has no thread, clock, queue or randomness of its own. In the daemon a thread runs the driver
//! ([`super::shell`]); the simulation steps it directly. Only large snapshots use further threads
//! ([`super::background`]), which the simulation disables.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use protobuf::Message as _;
use raft::SnapshotStatus;
use raft::eraftpb::Message;
use tokio::sync::oneshot;

use super::TICK;
use super::disk::Disk;
use super::feed::Feed;
use super::group::Group;
use super::machine::Machine;
use super::outbox::{Outbox, is_periodic};
use super::pacing::Pacing;
use super::quiesce::WAKE_UP;
use super::recover::Rebuild;
use super::status::GroupState;
use crate::codec::subscription::Subscriptions;
use crate::codec::wire::{Address, RaftEnvelope};
use crate::limits::Limits;
use crate::metrics::{Metrics, count};
use crate::peer::TrafficClass;

/// The time for which session changes are collected before they are sent as a batch, unless the driver is busy.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// The destination of a driver's outgoing messages.
pub trait Peers: Send + Sync {
    /// Sends a message, best effort. Messages on the same `TrafficClass` stay in order.
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes);
    /// Sends a batch of periodic heartbeats and their responses, which may be delayed by up to 100 ms.
    fn send_periodic(&self, to: DirectorId, message: Bytes) {
        self.send(to, TrafficClass::Control, message);
    }
    /// Sends a periodic request on the control connection with the director's next heartbeat, within 100 ms.
    fn send_with_next_heartbeat(&self, to: DirectorId, message: Bytes) {
        self.send_periodic(to, message);
    }
    /// Whether the send queue to a peer is congested, so that the driver should hold back messages that can wait.
    fn is_congested(&self, _to: DirectorId, _class: TrafficClass) -> bool {
        false
    }
    /// Sends a snapshot (header and image) from the replica in `address`. The outcome must always be reported with
    /// [`Input::SnapshotSent`], or raft-rs would leave the follower paused forever.
    fn send_snapshot(&self, to: DirectorId, address: Address, header: Bytes, image: Bytes);
}

/// An input to a driver.
pub enum Input {
    /// Messages from a peer.
    Raft(DirectorId, Vec<RaftEnvelope>),
    /// A snapshot from a peer. The fields are the sender, the replica's address, the Raft message and the image.
    Snapshot(DirectorId, Address, Box<Message>, Bytes),
    /// Reports whether a snapshot was sent successfully.
    SnapshotSent(Address, bool),
    /// Propose an entry. The reply is `Ok` if the entry was accepted. Otherwise it is the leader's replica ID, or 0 if
    /// the leader is unknown.
    Propose(u16, Vec<u8>, oneshot::Sender<Result<(), u64>>),
    /// A batch of changes that another director has forwarded.
    Forwarded(u16, Vec<u8>),
    /// Subscription messages: polls from a director that has no replica of a shard, or replies from the shard's leader.
    Subscriptions(DirectorId, Subscriptions),
    /// Session changes are waiting in the feed.
    FeedReady,
    /// Confirm with a quorum that this replica is the leader. On failure, the reply channel is dropped.
    Confirm(u16, oneshot::Sender<()>),
    /// Reply once this replica has applied the leader's commit index. On failure, the reply channel is dropped.
    CatchUp(u16, oneshot::Sender<()>),
    /// Commit a no-op entry and reply with its index. On failure, the reply channel is dropped.
    Barrier(u16, oneshot::Sender<u64>),
    /// Wakes the driver, so that it checks for completed disk writes, membership updates and a new sink.
    Written,
    /// The members have changed.
    Members(Arc<Routes>),
    /// Reports whether the cluster is *steady*: no member is down, and every member has recent heartbeats from all
    /// others. Raft groups become quiescent only in a steady cluster.
    Steady(bool),
    /// A sink has been attached.
    SinkAttached,
    /// Transfer leadership in every group where another voter can take it.
    Resign,
    /// From now on, move this director's votes to other directors, as during a drain.
    HandOver,
    /// Permit the control replica to join this generation, which began with a take-over.
    Follow(u32),
    /// Report the end of this replica's log in the given group.
    LogEnd(u16, oneshot::Sender<crate::codec::wire::LogState>),
    /// Re-create a group that has permanently lost its majority. The new group starts from this replica's state and has
    /// this replica as its only voter.
    Recover(u16, Rebuild, oneshot::Sender<Result<(), String>>),
    /// Save the state of every group to disk, and stop.
    Stop,
}

/// Maps replica IDs to the directors that host them.
pub type Routes = HashMap<u64, DirectorId>;

/// The settings of a driver.
#[derive(Clone)]
pub struct DriverConfig {
    /// The name of the driver's thread.
    pub name: &'static str,
    /// Whether entries must be synced to disk before they count as persisted.
    pub sync_entries: bool,
    /// The counters that the driver updates.
    pub metrics: Arc<Metrics>,
    /// The size limits for batches and logs.
    pub limits: Limits,
    /// The random seed, which is different each time the daemon starts.
    pub seed: u64,
}

/// Drives a set of groups. Times are measured from an arbitrary origin, which must be the same for all calls.
pub struct Driver<M: Machine> {
    pub(super) config: DriverConfig,
    pub(super) groups: Vec<Group<M>>,
    pub(super) outbox: Outbox,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) routes: Arc<Routes>,
    /// Routes to replicas that are not in the member list yet, learned from the senders of their messages.
    pub(super) learned_routes: Routes,
    pub(super) feed: Option<Arc<Feed>>,
    /// The time at which the feed is drained next.
    pub(super) feed_at: Option<Duration>,
    pub(super) pacing: Pacing,
    next_tick: Duration,
    pub(super) ticks: u64,
    /// The number of consecutive ticks in which the driver had no work and all members were up and connected.
    pub(super) idle_ticks: u32,
    /// The number of replicas that were discarded since the last tick.
    pub(super) retired: usize,
    /// The total number of sessions in the shards whose full session lists were installed during this tick. No further
    /// list is installed once this count reaches `LISTED_PER_TICK`.
    pub(super) listed: u64,
    pub(super) steady: bool,
    pub(super) hands_over: bool,
    /// The generation of the last [`Input::Follow`].
    pub(super) followed: u32,
    /// The position of the round-robin search for a group that needs to prepare a snapshot image.
    pub(super) image_cursor: usize,
    /// Groups from this index on have not yet sent their state to the most recently attached sink.
    pub(super) next_unsynced: usize,
    pub(super) disk: Disk,
    /// The disk write that was outstanding at the last check for a stalled disk, and the number of consecutive checks
    /// that found the same write outstanding.
    pub(super) disk_checks: (Option<u64>, u32),
}

impl<M: Machine> Driver<M> {
    /// Creates a driver that starts at `now`.
    pub fn new(
        config: DriverConfig,
        groups: Vec<Group<M>>,
        disk: Disk,
        peers: Arc<dyn Peers>,
        routes: Routes,
        feed: Option<Arc<Feed>>,
        now: Duration,
    ) -> Driver<M> {
        Driver {
            config,
            image_cursor: 0,
            next_unsynced: groups.len(),
            groups,
            outbox: Outbox::new(peers.clone()),
            peers,
            routes: Arc::new(routes),
            learned_routes: Routes::new(),
            feed,
            feed_at: None,
            pacing: Pacing::default(),
            next_tick: now + TICK,
            ticks: 0,
            idle_ticks: 0,
            retired: 0,
            listed: 0,
            steady: false,
            hands_over: false,
            followed: 0,
            disk,
            disk_checks: (None, 0),
        }
    }

    /// The published states of the groups, in order.
    pub fn states(&self) -> Vec<Arc<GroupState>> {
        self.groups.iter().map(|g| g.state().clone()).collect()
    }

    /// The deadline for the next poll, or `Duration::MAX` if the driver has nothing to do until its next input.
    pub fn next_deadline(&self) -> Duration {
        if self.has_slow_work() {
            return Duration::ZERO;
        }
        if self.is_quiescent() {
            return Duration::MAX;
        }
        self.feed_at.map_or(self.next_tick, |at| at.min(self.next_tick))
    }

    /// Processes inputs and timers. Call this function after handling inputs, and at [`Driver::next_deadline`]. The
    /// deadline is already in the past if a long task is being split across several polls. An error is fatal, and the
    /// caller must halt the driver's replicas.
    pub fn poll(&mut self, now: Duration) -> Result<(), String> {
        if now >= self.next_tick {
            let late = now >= self.next_tick + TICK;
            // If this thread was delayed, run only one tick instead of all missed ticks. Several ticks at once would
            // make a follower consider its leader dead.
            self.next_tick = (self.next_tick + TICK).max(now + TICK / 2);
            self.tick(now)?;
            if late {
                // Although ticks were skipped, leaders must send a heartbeat now, not several ticks later.
                self.ticking_groups().for_each(|g| g.raw.ping());
            }
        }
        if self.feed_at.is_some_and(|at| at <= now) {
            self.feed_at = None;
            self.drain_feed();
        }
        self.propose_pending(now, !self.pacing.collects());
        self.begin_reads(now);
        self.poll_background(now)?;
        self.process_ready(now)?;
        self.run_slow_work(now)
    }

    /// Handles one input. Returns false when the caller should call [`Driver::finish`].
    pub fn handle_input(&mut self, input: Input, now: Duration) -> Result<bool, String> {
        if !matches!(input, Input::Raft(..) | Input::Steady(_) | Input::LogEnd(..)) {
            self.wake();
        }
        match input {
            Input::Raft(from, messages) => {
                for message in messages {
                    self.follow_recovery(from, message.address)?;
                    self.handle_message(from, message);
                }
            }
            Input::Snapshot(from, address, message, image) => {
                self.handle_snapshot(from, address, *message, image);
            }
            Input::SnapshotSent(address, ok) => self.snapshot_sent(address, ok),
            Input::Propose(group, data, reply) => {
                let answer = match self.group(group) {
                    None => Err(0),
                    Some(g) if !g.is_leader() => Err(g.leader()),
                    Some(g) => {
                        if g.propose(data, now) {
                            Ok(())
                        } else {
                            Err(g.replica_key.replica)
                        }
                    }
                };
                // The caller may have stopped waiting.
                let _ = reply.send(answer);
            }
            Input::Forwarded(shard, batch) => self.handle_forwarded(shard, batch),
            Input::Subscriptions(from, batch) => self.handle_subscriptions(from, batch, now)?,
            Input::FeedReady => {
                let at = if self.pacing.collects() { self.next_tick } else { now + BATCH_DELAY };
                self.feed_at = Some(self.feed_at.map_or(at, |old| old.min(at)));
            }
            Input::Confirm(group, reply) => {
                if let Some(g) = self.group(group).filter(|g| g.is_leader()) {
                    g.reads.request(reply);
                }
            }
            Input::CatchUp(group, reply) => {
                if let Some(g) = self.group(group).filter(|g| g.leader() != 0) {
                    let round_id = g.reads.begin_for(g.replica_key.replica, reply, now);
                    g.raw.read_index(round_id);
                }
            }
            Input::Barrier(group, reply) => self.barrier(group, reply, now),
            // Nothing to do, because every poll checks for completed disk writes.
            Input::Written => {}
            Input::Members(routes) => {
                self.routes = routes;
                self.follow_generations()?;
            }
            Input::Steady(steady) => {
                if std::mem::replace(&mut self.steady, steady) != steady {
                    self.wake();
                }
            }
            Input::SinkAttached => self.next_unsynced = 0,
            Input::Resign => {
                self.send_changes(now);
                self.resign();
            }
            Input::HandOver => self.hands_over = true,
            Input::Follow(generation) => self.followed = generation,
            Input::LogEnd(group, reply) => self.report_log_end(group, reply),
            Input::Recover(group, rebuild, reply) => {
                let done = self.recover(group, rebuild)?;
                // The caller may have stopped waiting for the reply. The recovery is not undone in that case.
                let _ = reply.send(done);
            }
            Input::Stop => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn group(&mut self, group: u16) -> Option<&mut Group<M>> {
        self.groups.iter_mut().find(|g| g.replica_key.group == group && !g.is_halted())
    }

    /// The group that `address` refers to, if the generation and replica match.
    pub(super) fn group_for_address(&mut self, address: Address) -> Option<&mut Group<M>> {
        self.groups.iter_mut().find(|g| {
            let p = g.replica_key;
            (p.group, p.generation, p.replica) == (address.group, address.generation, address.to)
                && !g.is_halted()
        })
    }

    pub(super) fn director_of(&self, _group: usize, replica: u64) -> Option<DirectorId> {
        self.routes.get(&replica).or_else(|| self.learned_routes.get(&replica)).copied()
    }

    fn learn_route(&mut self, from: DirectorId, replica: u64) {
        if !self.routes.contains_key(&replica) && self.learned_routes.len() < 1024 {
            self.learned_routes.insert(replica, from);
        }
    }

    fn handle_message(&mut self, from: DirectorId, envelope: RaftEnvelope) {
        self.learn_route(from, envelope.address.from);
        let mut message = Message::default();
        if message.merge_from_bytes(&envelope.message).is_err() {
            count(&self.config.metrics.messages_malformed);
            return;
        }
        let address = envelope.address;
        let is_consistent = message.from == address.from && message.to == address.to;
        if !is_periodic(&message) && message.get_msg_type() != WAKE_UP {
            self.wake();
        }
        let is_idle = self.is_idle();
        match self.group_for_address(address).filter(|_| is_consistent) {
            Some(group) => {
                if is_idle {
                    group.record_agreement(&message);
                }
                group.step(message);
            }
            None => count(&self.config.metrics.messages_mismatched),
        }
    }

    fn handle_snapshot(
        &mut self,
        from: DirectorId,
        address: Address,
        mut m: Message,
        image: Bytes,
    ) {
        self.learn_route(from, address.from);
        match self.group_for_address(address) {
            Some(group) => {
                m.mut_snapshot().data = image;
                group.step(m);
            }
            None => count(&self.config.metrics.messages_mismatched),
        }
    }

    pub(super) fn snapshot_sent(&mut self, address: Address, ok: bool) {
        let metrics = self.config.metrics.clone();
        count(if ok { &metrics.snapshots_sent } else { &metrics.snapshots_failed });
        let to = address.to;
        let group = self.groups.iter_mut().find(|g| g.address(to) == address);
        if let Some(group) = group {
            group.transfers.remove(&to);
            let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            group.raw.report_snapshot(to, status);
        }
    }

    fn ticking_groups(&mut self) -> impl Iterator<Item = &mut Group<M>> {
        let is_idle = self.is_idle();
        self.groups.iter_mut().filter(move |g| !(g.is_halted() || is_idle && g.is_quiescent()))
    }

    fn tick(&mut self, now: Duration) -> Result<(), String> {
        self.ticks += 1;
        // Send the session changes that are still queued. Changes stay queued while the driver is busy, their group has
        // no leader, or the connection to the leader is congested. Do this before the tick can start a transfer of
        // leadership, because raft-rs refuses proposals during a transfer.
        self.send_changes(now);
        self.pacing.tick();
        (self.retired, self.listed) = (0, 0);
        for group in self.ticking_groups() {
            group.tick();
            group.machine.tick();
            group.reads.expire(now);
        }
        if self.ticks.is_multiple_of(2) {
            self.run_leader_tasks(now)?;
            // Send the queued acknowledgements before polling the leaders. The nonce in a poll message reflects the
            // entries that this replica has acknowledged.
            self.outbox.flush();
            self.poll_leaders();
        }
        self.catch_up(now);
        self.count_idle_tick();
        if !self.ticks.is_multiple_of(20) {
            return Ok(());
        }
        self.watch_disk();
        self.follow_generations()
    }
}
