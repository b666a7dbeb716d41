//! Implements one replica of a Raft group: the raft-rs node, its log, its state machine and its pending requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::Wrapping;
use std::sync::Arc;
use std::time::Duration;

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType, SnapshotMetadata,
};
use raft::{RawNode, StateRole};
use tokio::sync::oneshot;

use super::background::{Loaded, Task};
use super::disk::Disk;
use super::driver::DriverConfig;
use super::inflight::Inflight;
use super::log::{Log, PreparedSnapshot, read_meta};
use super::machine::{Machine, Records};
use super::quiesce::WAKE_UP;
use super::reads::Reads;
use super::spread::Spread;
use super::status::{GroupState, Progress};
use super::subscription::Subscription;
use super::{CAUGHT_UP_ENTRIES, ELECTION_TICKS, config, logger};
use crate::codec;
use crate::codec::disk::GroupMeta;
use crate::codec::wire::Address;
use crate::error::StoreError;
use crate::metrics::{Metrics, count};
use crate::storage::{self, Batch, Database, Tag};

/// Ticks without a message from the leader after which a learner reports no leader. This equals a voter's longest
/// election timeout.
pub(super) const LEADER_TIMEOUT_TICKS: usize = 2 * ELECTION_TICKS;

/// Ticks for which a follower counts as active after a heartbeat response. They cover the interval between two
/// heartbeats and the transport's delay.
const ACTIVE_TICKS: usize = 2 * super::HEARTBEAT_TICKS + 1;

/// The maximum total size, in bytes, of the entries that may wait in memory to be passed to the storage thread.
const UNSTABLE_BYTES: usize = 32 << 20;

/// Identifies a replica by its group, the group's generation and its replica ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaKey {
    /// The group.
    pub group: u16,
    /// The group's generation.
    pub generation: u32,
    /// The replica's ID.
    pub replica: u64,
}

impl ReplicaKey {
    /// The group's human-readable name.
    pub fn name(&self) -> String {
        match self.group {
            Address::CONTROL => "control".to_owned(),
            shard => format!("shard-{shard}"),
        }
    }
}

/// A deterministic pseudo-random function of both arguments (splitmix64).
pub(crate) fn mix(seed: u64, salt: u64) -> u64 {
    let mut z = seed.wrapping_add(salt.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns the key of the replica that the database holds for this group, if any.
pub fn stored_replica(db: &Database, group: u16) -> Result<Option<ReplicaKey>, StoreError> {
    let meta = read_meta(db, group)?;
    Ok(meta.map(|m| ReplicaKey { group, generation: m.generation, replica: m.replica }))
}

/// Creates a group that holds `records` and has this replica as its first voter. Syncs the new group to disk.
///
/// The group's log starts after entry 1 of term 1, so that every other replica starts from a snapshot and receives the
/// records and the configuration together.
pub fn bootstrap(
    db: &Database,
    replica_key: ReplicaKey,
    records: &Records,
) -> Result<(), StoreError> {
    bootstrap_in_term(db, replica_key, 1, Vec::new(), records)
}

/// Like [`bootstrap`], but starts in `term`. This is needed when a group's terms must continue from an earlier value.
pub(super) fn bootstrap_in_term(
    db: &Database,
    replica_key: ReplicaKey,
    term: u64,
    learners: Vec<u64>,
    records: &Records,
) -> Result<(), StoreError> {
    let conf = ConfState::from((vec![replica_key.replica], learners));
    write_start(db, replica_key, (1, term, 0), &conf, records)
}

/// Creates an empty replica that waits for its leader.
pub fn create_empty(db: &Database, replica_key: ReplicaKey) -> Result<(), StoreError> {
    write_start(db, replica_key, (0, 0, 0), &ConfState::default(), &Vec::new())
}

/// Erases a replica's log and state, and stores only the given term and vote.
pub(super) fn discard_log(
    db: &Database,
    replica_key: ReplicaKey,
    term: u64,
    vote: u64,
) -> Result<(), StoreError> {
    write_start(db, replica_key, (0, term, vote), &ConfState::default(), &Vec::new())
}

fn write_start(
    db: &Database,
    replica_key: ReplicaKey,
    (index, term, vote): (u64, u64, u64),
    conf: &ConfState,
    records: &Records,
) -> Result<(), StoreError> {
    let mut batch = Batch::default();
    storage::wipe_group(&mut batch, replica_key.group);
    let meta = GroupMeta {
        generation: replica_key.generation,
        replica: replica_key.replica,
        applied: index,
        applied_term: if index == 0 { 0 } else { term },
        conf_state: conf.write_to_bytes().map_err(|e| db.corrupt(e))?,
    };
    batch.put(storage::key(replica_key.group, Tag::Meta, &[]), codec::encode(&meta));
    let hard = HardState { term, vote, commit: index, ..HardState::default() };
    let hard = hard.write_to_bytes().map_err(|e| db.corrupt(e))?;
    batch.put(storage::key(replica_key.group, Tag::HardState, &[]), hard);
    for (key, value) in records {
        batch.put(storage::key(replica_key.group, Tag::Record, key), value.as_slice());
    }
    db.write(&batch, true)
}

/// A snapshot that is being sent to a peer.
pub(super) struct SnapshotTransfer {
    pub index: u64,
    pub since: Duration,
}

/// A replica and its state machine. They are accessed only by the driver, which is the thread that runs the groups.
pub struct Group<M> {
    pub(super) replica_key: ReplicaKey,
    pub(super) raw: RawNode<Log>,
    pub(super) machine: M,
    pub(super) state: Arc<GroupState>,
    pub(super) metrics: Arc<Metrics>,
    seed: u64,
    pub(super) db: Database,
    /// Batches of changes that wait to be proposed while this replica is the leader.
    pub(super) pending: VecDeque<Vec<u8>>,
    pub(super) reads: Reads,
    pub(super) inflight: Inflight,
    /// The pending barriers, keyed by log index. Each value is the term of the proposal and the channel for the reply.
    pub(super) barriers: BTreeMap<u64, (u64, oneshot::Sender<u64>)>,
    /// The index and proposal time of each entry that this replica proposed, for measuring commit latency.
    pub(super) proposed: VecDeque<(u64, Duration)>,
    pub(super) transfers: BTreeMap<u64, SnapshotTransfer>,
    /// The ID of a replica that needs a large snapshot, and the task that is building that snapshot.
    pub(super) building: Option<(u64, Task<PreparedSnapshot>)>,
    /// The task that loads the pending snapshot.
    pub(super) loading: Option<Task<Loaded<M>>>,
    /// A snapshot with more records than this counts as large, and is built and loaded on another thread.
    pub(super) inline_records: u64,
    /// The size of the checkpoint that is being written, if there is one.
    pub(super) checkpoint_bytes: Option<usize>,
    /// For each recent checkpoint, the index of the last entry that the checkpoint covers.
    pub(super) checkpoints: VecDeque<u64>,
    pub(super) leader: u64,
    pub(super) joint_since: Option<Duration>,
    pub(super) spread: Spread,
    /// Set while this director subscribes to the shard instead of storing its Raft log.
    pub(super) subscription: Option<Subscription>,
    /// The nonce for the subscription's next poll. It matches the reply to the poll.
    pub(super) nonce: Wrapping<u32>,
    /// On the leader, this holds the followers that have agreed to become quiescent. On a follower, it holds the leader
    /// once this follower has agreed.
    pub(super) quiescent_with: BTreeSet<u64>,
    /// Whether the log still has to be checked for entries that were lost across a restart. The check needs a leader's
    /// heartbeat, which shows how much of the log this replica had acknowledged.
    log_unverified: bool,
    /// The followers that have recently answered a heartbeat, each with the number of ticks since its response.
    responders: BTreeMap<u64, usize>,
    halted: bool,
}

impl<M: Machine> Group<M> {
    /// Opens a replica from disk. `load` builds the state machine from the stored records.
    pub fn open(
        db: &Database,
        replica_key: ReplicaKey,
        config: &DriverConfig,
        load: impl FnOnce(Records) -> Result<M, String>,
    ) -> Result<Group<M>, StoreError> {
        let prefix = storage::key(replica_key.group, Tag::Record, &[]);
        // Ignore the records of a replica that has no checkpoint, because they may be part of an incompletely stored
        // snapshot.
        let is_new = read_meta(db, replica_key.group)?.is_some_and(|meta| meta.applied == 0);
        let records: Records = db
            .range(&prefix, &storage::end(replica_key.group, Tag::Record))
            .take_while(|_| !is_new)
            .map(|row| row.map(|(k, v)| (k[prefix.len()..].to_vec(), v)))
            .collect::<Result<_, _>>()?;
        let machine =
            load(records).map_err(|e| db.corrupt(format!("{}: {e}", replica_key.name())))?;
        Self::open_with(db, replica_key, config, Arc::default(), machine)
    }

    /// Opens a replica with an existing state machine.
    pub(super) fn open_with(
        db: &Database,
        replica_key: ReplicaKey,
        driver: &DriverConfig,
        state: Arc<GroupState>,
        machine: M,
    ) -> Result<Group<M>, StoreError> {
        let meta = read_meta(db, replica_key.group)?
            .ok_or_else(|| db.corrupt(format!("{} is missing", replica_key.name())))?;
        let log = Log::open(db, replica_key.group, &meta)?;
        let config = config(replica_key.replica, meta.applied);
        let raw = RawNode::new(&config, log, &logger::logger(&replica_key.name()))
            .map_err(|e| db.corrupt(format!("{}: {e}", replica_key.name())))?;
        state.set_conf(raw.store().conf().clone());
        machine.set_voters(&raw.store().conf().voters);
        state.set_replica(replica_key.replica);
        let seed = mix(
            mix(mix(driver.seed, replica_key.group.into()), replica_key.replica),
            replica_key.generation.into(),
        );
        let group = Group {
            replica_key,
            raw,
            machine,
            state,
            metrics: driver.metrics.clone(),
            seed,
            db: db.clone(),
            pending: VecDeque::new(),
            reads: Reads::starting_after(seed),
            inflight: Inflight::default(),
            barriers: BTreeMap::new(),
            proposed: VecDeque::new(),
            transfers: BTreeMap::new(),
            building: None,
            loading: None,
            inline_records: driver.limits.inline_snapshot_records,
            checkpoint_bytes: None,
            checkpoints: VecDeque::new(),
            leader: 0,
            joint_since: None,
            spread: Spread::default(),
            subscription: None,
            nonce: Wrapping(seed as u32),
            quiescent_with: BTreeSet::new(),
            log_unverified: replica_key.group == Address::CONTROL && meta.applied > 0,
            responders: BTreeMap::new(),
            halted: false,
        };
        group.publish();
        group.state.set_subscriber(false);
        group.state.set_generation(replica_key.generation);
        Ok(group)
    }

    pub(super) fn into_machine(self) -> M {
        self.machine
    }

    /// The published state of this replica.
    pub fn state(&self) -> &Arc<GroupState> {
        &self.state
    }

    pub(super) fn is_halted(&self) -> bool {
        self.halted
    }

    /// Stops this replica permanently and records the reason.
    pub(super) fn halt(&mut self, reason: &str) {
        if !self.halted {
            tracing::error!(group = self.replica_key.name(), reason, "halting this replica");
        }
        self.halted = true;
        self.state.halt(reason);
        self.reads.fail_all();
        self.barriers.clear();
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// The ID of the leader that this replica is in contact with, or 0 if there is none. For a learner, this function
    /// applies its own timeout, because learners take no part in elections and raft-rs never clears their last leader.
    pub(super) fn leader(&self) -> u64 {
        if let Some(subscription) = &self.subscription {
            return subscription.progress().leader;
        }
        let raft = &self.raw.raft;
        let timed_out = !self.is_leader()
            && !raft.promotable()
            && raft.election_elapsed >= LEADER_TIMEOUT_TICKS;
        if timed_out { 0 } else { raft.leader_id }
    }

    pub(super) fn address(&self, to: u64) -> Address {
        let ReplicaKey { group, generation, replica } = self.replica_key;
        Address { group, generation, from: replica, to }
    }

    /// Whether this replica is the only voter.
    pub(super) fn is_sole_voter(&self) -> bool {
        let (conf, me) = (self.raw.store().conf(), self.replica_key.replica);
        conf.voters == [me] && conf.voters_outgoing.iter().all(|voter| *voter == me)
    }

    /// Whether this replica may start an election. It must not become leader before its earlier writes are on disk.
    /// With several voters this is guaranteed, because vote requests are sent only after those writes. A sole voter
    /// sends no vote requests and is elected at once, so it must wait for its writes before it starts the election.
    pub(super) fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        !self.is_sole_voter() || (self.inflight.is_empty() && log.persisted == log.last_index())
    }

    /// Advances the replica's clock by one tick.
    pub(super) fn tick(&mut self) {
        // Skip the tick while a large snapshot is pending. A tick could start an election, and the replica cannot store
        // its vote until the snapshot is stored.
        if self.has_large_snapshot() {
            return;
        }
        self.subscription.iter_mut().for_each(|subscription| subscription.silent_ticks += 1);
        self.responders.values_mut().for_each(|ticks| *ticks += 1);
        self.responders.retain(|_, ticks| *ticks <= ACTIVE_TICKS);
        if self.is_leader() || self.may_campaign() {
            // raft-rs draws its election timeout from the thread's random generator. Override the timeout with a value
            // derived from the seed, so that it is reproducible.
            let spread = mix(self.seed, self.raw.raft.term) as usize % ELECTION_TICKS;
            self.raw.raft.set_randomized_election_timeout(ELECTION_TICKS + spread);
            self.raw.tick();
            self.wake_overdue_leader();
        }
        // A learner that loses or regains contact with its leader produces no `Ready`, so publish the change here.
        if self.leader() != self.leader {
            self.update_status();
        }
    }

    /// Takes the outgoing messages that need not wait for pending writes. For a leader, these are all messages. For any
    /// other replica, they are the messages that depend only on the term. Returns nothing unless the current term and
    /// vote are on disk.
    pub(super) fn take_urgent(&mut self) -> Vec<Message> {
        let (is_leader, hard) = (self.is_leader(), self.raw.store().hard_state());
        let persisted = (hard.term, hard.vote);
        let raft = &mut self.raw.raft;
        if raft.msgs.is_empty()
            || !self.inflight.is_vote_persisted()
            || (raft.term, raft.vote) != persisted
        {
            return Vec::new();
        }
        let all = std::mem::take(&mut raft.msgs);
        if is_leader {
            return all;
        }
        let (urgent, deferred) = all.into_iter().partition(|m| {
            use MessageType::{MsgHeartbeatResponse, MsgReadIndex};
            matches!(m.get_msg_type(), MsgHeartbeatResponse | MsgReadIndex | WAKE_UP)
        });
        raft.msgs = deferred;
        urgent
    }

    /// Whether a message can be processed now. If not, the message is dropped, and its sender will retransmit it.
    fn accepts(&self, message: &Message) -> bool {
        use MessageType::{
            MsgAppend, MsgRequestPreVoteResponse, MsgRequestVoteResponse, MsgTimeoutNow,
        };
        match message.get_msg_type() {
            // Drop the messages that could change the pending snapshot. Still answer heartbeats, so that the leader
            // keeps the log entries that follow the snapshot.
            kind if self.has_large_snapshot() => {
                matches!(kind, MessageType::MsgHeartbeat | MessageType::MsgReadIndexResp)
            }
            MsgTimeoutNow | MsgRequestVoteResponse | MsgRequestPreVoteResponse => {
                self.is_leader() || self.may_campaign()
            }
            // Reject appends until the log has been checked against a heartbeat. Appends would replace any lost entries
            // and so hide the loss.
            MsgAppend if self.log_unverified => false,
            // While the disk lags, entries accumulate in memory, so limit their total size.
            MsgAppend if !message.entries.is_empty() => {
                let has_room = self.raw.raft.raft_log.unstable.entries_size < UNSTABLE_BYTES;
                if !has_room {
                    count(&self.metrics.messages_dropped);
                }
                has_room
            }
            _ => true,
        }
    }

    /// Returns an error message if a leader's heartbeat shows that this replica has lost entries that it acknowledged.
    /// A leader never sends a commit index above the index that the recipient has acknowledged. A commit index beyond
    /// the end of the log therefore proves a loss, and would make raft-rs panic.
    fn detect_lost_entries(&self, message: &Message) -> Option<String> {
        let (raft, last) = (&self.raw.raft, self.raw.raft.raft_log.last_index());
        let is_missing = message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= raft.term
            && message.commit > last;
        is_missing.then(|| {
            format!(
                "the disk has lost synced writes: this replica has acknowledged entry {}, but its log ends at {last}",
                message.commit
            )
        })
    }

    /// Processes a message from another replica.
    pub(super) fn step(&mut self, message: Message) {
        if self.halted || !self.accepts(&message) || self.is_for_discarded_log(&message) {
            return;
        }
        if let Some(reason) = self.detect_lost_entries(&message) {
            self.state.set_lost_entries();
            self.halt(&reason);
            return;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.is_leader() {
            self.responders.insert(message.from, 0);
        }
        let heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        self.log_unverified &= !(heartbeat && message.term >= self.raw.raft.term);
        if let Err(e) = self.raw.step(message) {
            tracing::trace!(group = self.replica_key.name(), %e, "message rejected");
        }
    }

    /// Proposes an entry. Returns false if this replica is not the leader or has too many uncommitted entries.
    pub(super) fn propose(&mut self, data: Vec<u8>, now: Duration) -> bool {
        if self.halted || !self.is_leader() {
            return false;
        }
        let accepted = self.raw.propose(Vec::new(), data).is_ok();
        if accepted && self.proposed.len() < 4096 {
            self.proposed.push_back((self.raw.raft.raft_log.last_index(), now));
        }
        accepted
    }

    /// Applies committed entries.
    pub(super) fn apply(&mut self, entries: Vec<Entry>, now: Duration, disk: &mut Disk) {
        for entry in entries {
            if self.halted {
                return;
            }
            let (index, term) = (entry.index, entry.term);
            let result = match entry.get_entry_type() {
                // A new leader's first entry is empty and needs no action. An empty ConfChangeV2 entry, in contrast,
                // must be applied, because it ends the joint configuration.
                EntryType::EntryNormal if entry.data.is_empty() => Ok(()),
                EntryType::EntryNormal => self.machine.apply(index, &entry.data),
                EntryType::EntryConfChange => {
                    Err("unsupported legacy configuration change".to_owned())
                }
                EntryType::EntryConfChangeV2 => {
                    let mut cc = ConfChangeV2::default();
                    match cc.merge_from_bytes(&entry.data) {
                        Ok(()) => self.reconfigure(index, &cc, disk),
                        Err(e) => Err(e.to_string()),
                    }
                }
            };
            if let Err(reason) = result {
                self.halt(&format!("entry {index} cannot be applied: {reason}"));
                return;
            }
            self.raw.mut_store().set_applied(index);
            count(&self.metrics.applied_entries);
            if let Some((proposed_term, waiter)) = self.barriers.remove(&index)
                && proposed_term == term
            {
                // The caller may have stopped waiting.
                let _ = waiter.send(index);
            }
            while let Some((_, at)) = self.proposed.front().filter(|(i, _)| *i <= index) {
                let us = now.saturating_sub(*at).as_micros();
                self.metrics.commit_latency.observe_us(us as u64);
                self.proposed.pop_front();
            }
        }
        self.reads.applied(self.raw.store().applied(), &self.state);
    }

    fn reconfigure(
        &mut self,
        index: u64,
        change: &ConfChangeV2,
        disk: &mut Disk,
    ) -> Result<(), String> {
        // After a restart, this replica has only the configuration of its checkpoint. The commit index must therefore
        // be on disk before the change takes effect. A restarted raft-rs node then sees that the change is committed,
        // and refuses to start an election until it has applied the change again.
        let mut batch = Batch::default();
        let log = self.raw.mut_store();
        log.set_commit(index);
        log.put_hard_state(&mut batch);
        disk.write_through(batch)?;
        let conf = self.raw.apply_conf_change(change).map_err(|e| e.to_string())?;
        tracing::info!(
            group = self.replica_key.name(),
            voters = ?conf.voters,
            learners = ?conf.learners,
            outgoing = ?conf.voters_outgoing,
            "configuration changed"
        );
        self.state.set_conf(conf.clone());
        self.machine.set_voters(&conf.voters);
        self.raw.mut_store().set_conf(conf);
        Ok(())
    }

    /// Installs a snapshot and restarts the log after it.
    pub(super) fn install(
        &mut self,
        batch: &mut Batch,
        snapshot: &raft::eraftpb::Snapshot,
    ) -> Result<(), String> {
        if let Some(task) = self.loading.take() {
            let (switch, records) = task.join()??;
            switch(&mut self.machine);
            batch.append(records);
        } else {
            let image: codec::disk::MachineImage =
                codec::decode(&snapshot.data).map_err(|e| e.to_string())?;
            self.machine.install(image.records)?;
        }
        self.subscription = None;
        self.state.set_subscriber(false);
        self.raw.mut_store().restart_at(batch, snapshot);
        let meta: &SnapshotMetadata = snapshot.get_metadata();
        self.state.set_conf(meta.get_conf_state().clone());
        self.machine.set_voters(&meta.get_conf_state().voters);
        self.put_checkpoint(batch)?;
        count(&self.metrics.snapshots_installed);
        tracing::info!(group = self.replica_key.name(), index = meta.index, "snapshot installed");
        Ok(())
    }

    /// Adds the state machine's changed records and the position of the last applied entry to a write batch.
    pub(super) fn put_checkpoint(&mut self, batch: &mut Batch) -> Result<(), String> {
        let group = self.replica_key.group;
        let dirty = self.machine.take_dirty();
        if dirty.replaced {
            let from = storage::key(group, Tag::Record, &[]);
            batch.delete_range(from, storage::end(group, Tag::Record));
        }
        for (key, value) in dirty.records {
            let key = storage::key(group, Tag::Record, &key);
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        let meta = self.raw.store().meta(self.replica_key.generation, self.replica_key.replica);
        let meta = meta.map_err(|e| e.to_string())?;
        batch.put(storage::key(group, Tag::Meta, &[]), codec::encode(&meta));
        self.raw.mut_store().checkpoint_begun();
        Ok(())
    }

    /// Whether a follower has responded recently. raft-rs clears its own flag once per election timeout, and the next
    /// heartbeat response may be delayed, so the flag alone would often report all followers as inactive.
    pub(super) fn is_active(&self, replica: u64) -> bool {
        self.responders.contains_key(&replica)
            || self.raw.raft.prs().get(replica).is_some_and(|p| p.recent_active)
    }

    /// Whether a replica is active and at most `CAUGHT_UP_ENTRIES` entries behind. Valid only on the leader.
    pub(super) fn replica_caught_up(&self, replica: u64) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        replica == self.replica_key.replica
            || self.raw.raft.prs().get(replica).is_some_and(|p| {
                self.is_active(replica) && p.matched > 0 && p.matched + CAUGHT_UP_ENTRIES >= last
            })
    }

    /// Handles a change of leader, and publishes the replica's progress.
    pub(super) fn update_status(&mut self) {
        self.handle_leader_change();
        self.publish();
    }

    fn publish(&self) {
        if let Some(subscription) = &self.subscription {
            return self.state.publish(subscription.progress());
        }
        let raft = &self.raw.raft;
        self.state.publish(Progress {
            leader: self.leader(),
            term: raft.term,
            committed: raft.raft_log.committed,
            applied: self.raw.store().applied(),
            sessions: self.machine.sessions(),
            is_leader: self.is_leader() && !self.halted,
        });
    }

    fn handle_leader_change(&mut self) {
        let leader = self.leader();
        if leader != self.leader {
            self.leader = leader;
            count(&self.metrics.leader_changes);
            self.machine.role_changed();
            self.proposed.clear();
            self.reads.fail_all();
            if leader != self.replica_key.replica {
                self.barriers.clear();
            }
        }
    }
}
