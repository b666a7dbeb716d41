//! Implements the driver's work outside raft-rs: proposals, membership changes, checkpoints and snapshots.

use std::time::Duration;

use bytes::Bytes;
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Message};
use tokio::sync::oneshot;

use super::disk::{Job, WriteItem};
use super::driver::Driver;
use super::feed::Feed;
use super::group::{Group, ReplicaKey, SnapshotTransfer};
use super::machine::Machine;
use super::spread::{Candidate, preferred_leader};
use crate::codec;
use crate::codec::wire::{Address, ChangeBatch, Forward, SnapshotHeader};
use crate::membership::{self, Conf, MemberView, Role, Step};
use crate::metrics::count;
use crate::peer::TrafficClass;
use crate::storage::Batch;

/// The maximum total size, in bytes, of the change batches that are packed into one log entry.
const ENTRY_BYTES: usize = 512 << 10;
/// The maximum number of batches per group that may wait to be appended to the leader's log.
const MAX_PENDING_BATCHES: usize = 128;
/// If raft-rs has not left a joint configuration within this time, the driver proposes to leave it.
const JOINT_TIMEOUT: Duration = Duration::from_secs(1);
/// A snapshot transfer with no reported outcome after this time counts as failed.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// A prepared snapshot is discarded after this time, unless it is being sent.
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(10);
/// A leader transfers its leadership when the same disk write is still outstanding after this many checks. The checks
/// are one second apart.
const MAX_STALLED_CHECKS: u32 = 5;
/// The number of checkpoints for which older log entries may be kept. Slow followers and recipients of snapshots may
/// still need those entries.
const CHECKPOINTS_KEPT: usize = 4;
/// While checkpoints of more than this many bytes are being written, further checkpoints are postponed.
const CHECKPOINT_BYTES: usize = 2 << 20;

impl<M: Machine> Driver<M> {
    /// Forwards or proposes all changes that have been collected.
    pub(super) fn send_changes(&mut self, now: Duration) {
        self.feed_at = None;
        self.drain_feed();
        self.propose_pending(now, true);
    }

    /// Moves changes from the feed to the leaders of their shards.
    pub(super) fn drain_feed(&mut self) {
        let Some(feed) = self.feed.clone() else { return };
        feed.clear_notified();
        for at in 0..self.groups.len() {
            let group = &self.groups[at];
            let (shard, leader) = (group.replica_key.group, group.leader());
            if group.is_halted() || leader == 0 {
                continue;
            }
            if group.is_leader() {
                while self.groups[at].pending.len() < MAX_PENDING_BATCHES
                    && let Some(batch) = self.next_batch(at, &feed)
                {
                    self.groups[at].pending.push_back(batch);
                }
                continue;
            }
            let Some(director) = self.director_of(at, leader) else { continue };
            // A full send queue drops its oldest messages, which may be Raft acknowledgements. While the queue is
            // congested, changes therefore stay in the feed. The feed's size limit then slows down the proposers.
            while !self.peers.is_congested(director, TrafficClass::Log)
                && let Some(batch) = self.next_batch(at, &feed)
            {
                let forward = codec::encode(&Forward { shard, batch });
                self.peers.send(director, TrafficClass::Log, Bytes::from(forward));
            }
        }
    }

    fn next_batch(&mut self, at: usize, feed: &Feed) -> Option<Vec<u8>> {
        let group = &self.groups[at];
        let mut changes = feed.take(group.replica_key.group, self.config.limits.batch_changes);
        if changes.is_empty() {
            return None;
        }
        self.pacing.count_batch();
        let me = self.director_of(at, group.replica_key.replica);
        group.machine.add_holds(&mut changes, me.filter(|_| group.subscribes()));
        Some(codec::encode(&ChangeBatch { changes }))
    }

    pub(super) fn handle_forwarded(&mut self, shard: u16, batch: Vec<u8>) {
        let metrics = self.config.metrics.clone();
        self.pacing.count_batch();
        // The batch can safely be dropped, because its sender proposes unacknowledged changes again.
        match self.group(shard).filter(|g| g.is_leader() && g.pending.len() < MAX_PENDING_BATCHES) {
            Some(group) if group.machine.is_valid_batch(&batch) => group.pending.push_back(batch),
            Some(_) => count(&metrics.messages_malformed),
            None => count(&metrics.forwarded_dropped),
        }
    }

    /// Packs the pending batches into log entries and proposes them. Unless `all` is set, skips the groups that have
    /// only a few pending batches.
    pub(super) fn propose_pending(&mut self, now: Duration, all: bool) {
        let now_ms = now.as_millis() as u64;
        for group in self.groups.iter_mut().filter(|g| !g.is_halted()) {
            if !group.is_leader() {
                if !group.pending.is_empty() {
                    self.config.metrics.forwarded_dropped.fetch_add(
                        group.pending.len() as u64,
                        std::sync::atomic::Ordering::Relaxed,
                    );
                    group.pending.clear();
                }
                continue;
            }
            if !all && group.pending.len() < MAX_PENDING_BATCHES / 4 {
                continue;
            }
            while !group.pending.is_empty() {
                // Stay below the log's limit for uncommitted entries. Further batches wait in `pending`, and then in
                // the feed.
                if group.raw.raft.uncommitted_size() > super::UNCOMMITTED_BYTES as usize / 2 {
                    break;
                }
                let (mut batches, mut bytes) = (Vec::new(), 0);
                while let Some(batch) = group.pending.front() {
                    if bytes > 0 && bytes + batch.len() > ENTRY_BYTES {
                        break;
                    }
                    bytes += batch.len();
                    batches.extend(group.pending.pop_front());
                }
                let entry = group.machine.build_entry(now_ms, batches);
                if !group.propose(entry, now) {
                    count(&self.config.metrics.forwarded_dropped);
                }
            }
        }
    }

    /// Commits a no-op entry and replies with its index.
    pub(super) fn barrier(&mut self, number: u16, reply: oneshot::Sender<u64>, now: Duration) {
        self.send_changes(now);
        let now_ms = now.as_millis() as u64;
        let Some(group) = self.group(number).filter(|g| g.is_leader()) else { return };
        let entry = group.machine.build_entry(now_ms, Vec::new());
        if group.propose(entry, now) {
            let term = group.raw.raft.term;
            group.barriers.insert(group.raw.raft.raft_log.last_index(), (term, reply));
        }
    }

    /// Begins one ReadIndex round per group. The round serves all requests that arrived since the previous round.
    pub(super) fn begin_reads(&mut self, now: Duration) {
        for group in self.groups.iter_mut().filter(|g| !g.is_halted() && g.reads.has_waiting()) {
            if group.is_leader() && group.raw.raft.commit_to_current_term() {
                let round_id = group.reads.begin(group.replica_key.replica, false, now);
                group.raw.read_index(round_id);
            } else {
                group.reads.fail_all();
            }
        }
    }

    /// Requests the leader's commit index for each replica that has not caught up since it started.
    pub(super) fn catch_up(&mut self, now: Duration) {
        for group in self.groups.iter_mut().filter(|g| !g.is_halted() && !g.state.caught_up()) {
            if group.leader() != 0 && group.subscription.is_none() && !group.reads.is_catching_up()
            {
                let round_id = group.reads.begin(group.replica_key.replica, true, now);
                group.raw.read_index(round_id);
            }
        }
    }

    /// Runs the periodic work of each group that this director leads. If a replica is its group's only voter but not
    /// yet the leader, starts an election.
    pub(super) fn run_leader_tasks(&mut self, now: Duration) -> Result<(), String> {
        let now_ms = now.as_millis() as u64;
        for at in 0..self.groups.len() {
            let group = &mut self.groups[at];
            if group.is_halted() {
                continue;
            }
            if group.is_leader() {
                manage_members(group, self.hands_over, now);
                for entry in group.machine.leader_proposals(now_ms) {
                    group.propose(entry, now);
                }
                let timed_out: Vec<u64> = group
                    .transfers
                    .iter()
                    .filter(|(_, s)| now.saturating_sub(s.since) > SNAPSHOT_TIMEOUT)
                    .map(|(to, _)| *to)
                    .collect();
                let addresses: Vec<Address> =
                    timed_out.iter().map(|to| group.address(*to)).collect();
                for a in addresses {
                    self.snapshot_sent(a, false);
                }
            } else {
                if group.is_sole_voter()
                    && group.raw.raft.state == StateRole::Follower
                    && group.may_campaign()
                {
                    // A sole voter need not wait for the election timeout. raft-rs refuses to campaign while a
                    // configuration change is unapplied.
                    if let Err(e) = group.raw.campaign() {
                        tracing::debug!(group = group.replica_key.name(), %e, "cannot start an election");
                    }
                }
            }
            self.checkpoint(at)?;
            let group = &mut self.groups[at];
            release_entries(group);
            let is_expired = group
                .raw
                .store()
                .prepared
                .as_ref()
                .is_some_and(|p| now.saturating_sub(p.created_at) > SNAPSHOT_RETENTION);
            if is_expired && group.transfers.is_empty() {
                group.raw.mut_store().prepared = None;
            }
        }
        Ok(())
    }

    /// Begins a checkpoint of a group if its log has grown enough since the last checkpoint.
    fn checkpoint(&mut self, at: usize) -> Result<(), String> {
        // The groups' logs grow at the same rate, so their checkpoints are due together. A checkpoint is built in
        // memory, so a large one makes the others wait, unless they are far overdue.
        let outstanding: usize = self.groups.iter().filter_map(|g| g.checkpoint_bytes).sum();
        let factor = if outstanding > CHECKPOINT_BYTES { 2 } else { 1 };
        let group = &mut self.groups[at];
        let bytes = group.raw.store().bytes_since_checkpoint() / factor;
        let is_due = bytes > self.config.limits.log_bytes || group.machine.needs_checkpoint(bytes);
        if !is_due || group.checkpoint_bytes.is_some() {
            return Ok(());
        }
        let mut batch = Batch::default();
        if let Err(reason) = group.put_checkpoint(&mut batch) {
            group.halt(&reason);
            return Ok(());
        }
        let index = group.raw.store().applied();
        let ReplicaKey { group: number, generation, .. } = group.replica_key;
        group.checkpoint_bytes = Some(batch.bytes());
        let items = vec![WriteItem::Checkpoint { group: number, generation, index }];
        // Sync the checkpoint if log entries are synced. After a power failure, an unsynced write between synced writes
        // would look like corruption.
        self.disk.submit(Job { batch, sync: self.config.sync_entries, items })
    }

    pub(super) fn finish_checkpoint(
        &mut self,
        number: u16,
        generation: u32,
        index: u64,
    ) -> Result<(), String> {
        let metrics = self.config.metrics.clone();
        let Some(group) = self.group(number).filter(|g| g.replica_key.generation == generation)
        else {
            return Ok(());
        };
        group.checkpoint_bytes = None;
        group.checkpoints.push_back(index);
        if group.checkpoints.len() > CHECKPOINTS_KEPT {
            group.checkpoints.pop_front();
        }
        count(&metrics.checkpoints);
        let keep_from = keep_from(group, index);
        let mut batch = Batch::default();
        group.raw.mut_store().truncate(&mut batch, keep_from).map_err(|e| e.to_string())?;
        if batch.is_empty() {
            Ok(())
        } else {
            let sync = self.config.sync_entries;
            self.disk.submit(Job { batch, sync, ..Job::default() })
        }
    }

    pub(super) fn send_snapshot(&mut self, at: usize, mut message: Message, now: Duration) {
        let to = message.to;
        let director = self.director_of(at, to);
        let group = &mut self.groups[at];
        let address = group.address(to);
        let index = message.get_snapshot().get_metadata().index;
        let prepared = group.raw.store().prepared.clone().filter(|p| p.index == index);
        let (Some(prepared), Some(director)) = (prepared, director) else {
            group.raw.report_snapshot(to, raft::SnapshotStatus::Failure);
            return;
        };
        message.mut_snapshot().data = Bytes::new();
        let Ok(bytes) = message.write_to_bytes() else { return };
        let length = prepared.image.len() as u64;
        let header = codec::encode(&SnapshotHeader { address, message: bytes, length });
        group.transfers.insert(to, SnapshotTransfer { index, since: now });
        tracing::info!(group = group.replica_key.name(), %director, index, bytes = length, "sending snapshot");
        self.peers.send_snapshot(director, address, Bytes::from(header), prepared.image);
    }

    /// Transfers leadership in every group where a live voter can take it.
    pub(super) fn resign(&mut self) {
        for group in self.groups.iter_mut().filter(|g| !g.is_halted() && g.is_leader()) {
            let me = group.replica_key.replica;
            let voters = group.raw.store().conf().voters.clone();
            let progress = group.raw.raft.prs();
            let successor = voters
                .into_iter()
                .filter(|v| *v != me && group.is_active(*v))
                .filter_map(|v| progress.get(v).map(|p| (p.matched, v)))
                .max();
            if let Some((_, successor)) = successor {
                group.raw.transfer_leader(successor);
            }
        }
    }

    /// Transfers leadership if the disk hangs. A leader that cannot write can commit only entries that the other
    /// replicas have stored, and cannot apply any. The transfer is delayed by a few seconds, so that a short disk stall
    /// has no visible effect while a failed disk still cannot block the groups that this director leads.
    pub(super) fn watch_disk(&mut self) {
        let awaited = self.disk.awaited_job();
        let (before, checks) = self.disk_checks;
        // Count checks instead of time, so that a pause of the whole process is not blamed on the disk.
        let checks = if awaited.is_some() && awaited == before { checks + 1 } else { 0 };
        self.disk_checks = (awaited, checks);
        if checks >= MAX_STALLED_CHECKS {
            let driver = self.config.name;
            tracing::warn!(driver, checks, "the disk is not responding; transferring leadership");
            self.resign();
        }
    }

    /// Whether a write has been outstanding for so long that leadership should be transferred.
    #[cfg(feature = "simulation")]
    pub fn disk_is_overdue(&self) -> bool {
        self.disk_checks.1 >= MAX_STALLED_CHECKS
    }

    /// Shuts down with a final checkpoint, so that the next start need not replay the log.
    pub fn finish(&mut self, now: Duration) -> Result<(), String> {
        self.process_ready(now)?;
        self.disk.wait_idle()?;
        // Finish the work that was waiting for the disk.
        self.process_ready(now)?;
        let mut batch = Batch::default();
        for group in self.groups.iter_mut().filter(|g| !g.is_halted()) {
            // Discard any snapshot that is being loaded. It has not been acknowledged, so the leader will send it
            // again.
            group.loading = None;
            group.put_checkpoint(&mut batch)?;
            group.reads.fail_all();
            group.barriers.clear();
        }
        self.disk.write_through(batch)
    }
}

/// Returns the index of the last entry that can be discarded now that a checkpoint covers `index`. Entries are kept, up
/// to a limit, if a slightly lagging follower or the recipient of a snapshot still needs them.
fn keep_from<M: Machine>(group: &Group<M>, index: u64) -> u64 {
    let floor = group.checkpoints.front().copied().unwrap_or(index);
    let mut keep = index;
    if let Some(oldest) = group.transfers.values().map(|s| s.index).min() {
        keep = keep.min(oldest);
    }
    if group.is_leader() {
        let progress = group.raw.raft.prs().iter();
        let slowest =
            progress.filter(|(id, _)| group.is_active(**id)).map(|(_, p)| p.matched).min();
        keep = keep.min(slowest.unwrap_or(index));
    } else {
        // Keep the entries since the previous checkpoint. If this replica becomes the leader, followers that lag
        // slightly will then not need a snapshot.
        let before = group.checkpoints.iter().rev().nth(1).copied();
        keep = keep.min(before.unwrap_or(index));
    }
    keep.max(floor).min(index)
}

/// Frees the memory of the entries that this replica has applied and no longer has to send.
fn release_entries<M: Machine>(group: &mut Group<M>) {
    let slowest = group.raw.raft.prs().iter().map(|(_, progress)| progress.matched).min();
    let needed = slowest.filter(|_| group.is_leader()).unwrap_or(u64::MAX);
    group.raw.mut_store().release_before(needed);
}

/// Takes the next step in changing the group's voters to match the cluster's current membership.
fn manage_members<M: Machine>(group: &mut Group<M>, hands_over: bool, now: Duration) {
    let raft = &group.raw.raft;
    if raft.has_pending_conf() || raft.lead_transferee.is_some() || !raft.commit_to_current_term() {
        return;
    }
    let state = group.raw.store().conf().clone();
    let joint = !state.voters_outgoing.is_empty();
    let conf = Conf { voters: state.voters, learners: state.learners, joint };
    if !joint {
        group.joint_since = None;
    }
    let mut members = group.machine.members();
    if members.is_empty() {
        return;
    }
    let me = group.replica_key.replica;
    members.iter_mut().filter(|m| m.replica == me).for_each(|m| m.serving &= !hands_over);
    let step = membership::plan(me, &members, &conf, &|r| group.replica_caught_up(r));
    match step {
        None => spread_leadership(group, &members, &conf.voters, now),
        Some(Step::Transfer(to)) => group.raw.transfer_leader(to),
        Some(Step::Leave) => {
            let since = *group.joint_since.get_or_insert(now);
            if now.saturating_sub(since) > JOINT_TIMEOUT {
                group.joint_since = None;
                propose_change(group, &ConfChangeV2::default());
            }
        }
        Some(Step::Change(changes)) => {
            let mut change = ConfChangeV2::default();
            for (replica, role) in changes {
                let mut single =
                    ConfChangeSingle { node_id: replica, ..ConfChangeSingle::default() };
                single.set_change_type(match role {
                    Role::Voter => ConfChangeType::AddNode,
                    Role::Learner => ConfChangeType::AddLearnerNode,
                    Role::Removed => ConfChangeType::RemoveNode,
                });
                change.mut_changes().push(single);
            }
            propose_change(group, &change);
        }
    }
}

/// Transfers the leadership to the group's preferred leader, once that replica is ready for it.
fn spread_leadership<M: Machine>(
    group: &mut Group<M>,
    members: &[MemberView],
    voters: &[u64],
    now: Duration,
) {
    let (raft, key) = (&group.raw.raft, group.replica_key);
    let placed = group.machine.preferred_leader().filter(|replica| voters.contains(replica));
    let preferred = placed
        .or_else(|| preferred_leader(key.group, members, voters))
        .filter(|replica| *replica != key.replica && group.machine.may_spread());
    let candidate = preferred.map(|replica| {
        let progress = raft.prs().get(replica).filter(|_| group.is_active(replica));
        Candidate { replica, stored: progress.map_or(0, |progress| progress.matched) }
    });
    let log_end = (raft.term, raft.raft_log.last_index());
    // A transfer would make the recipient of a snapshot start again.
    let candidate = candidate.filter(|_| group.transfers.is_empty());
    if let Some(replica) = group.spread.poll(candidate, log_end, now) {
        group.raw.transfer_leader(replica);
    }
}

fn propose_change<M: Machine>(group: &mut Group<M>, change: &ConfChangeV2) {
    count(&group.metrics.conf_changes);
    if let Err(e) = group.raw.propose_conf_change(Vec::new(), change.clone()) {
        tracing::debug!(group = group.replica_key.name(), %e, "configuration change rejected");
    }
}
