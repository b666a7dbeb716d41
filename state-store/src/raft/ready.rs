//! Processes the raft-rs `Ready`s of all groups of a driver. Processing sends their messages, writes their data to disk
//! as one batch, and applies their committed entries.
//!
//! The driver uses the asynchronous interface of raft-rs and does not wait for its disk. A leader's messages are sent
//! at once. A follower's messages are sent when the state that they refer to is on disk. Until
//! [`raft::RawNode::on_persist_ready`] confirms that an entry is on the local disk, raft-rs does not count this replica
//! towards the entry's quorum, and does not return the entry as committed.
//!
//! A message is sent only after the writes that it depends on, which makes a crash equivalent to lost messages. If the
//! disk stalls for 5 s, the driver transfers its leaderships, because it cannot apply entries. The memory for pending
//! writes is bounded, and further entries are refused while it is full.
//!
//! Installing a snapshot, changing a Raft configuration and re-creating a group still block the driver. raft-rs needs a
//! snapshot in the log before it continues, and a configuration's commit must be durable before it takes effect.

use std::time::Duration;

use raft::Ready;
use raft::eraftpb::{Message, MessageType};

use super::disk::{Job, WriteItem};
use super::driver::Driver;
use super::machine::Machine;
use crate::metrics::count;
use crate::storage::Batch;

/// A group's `Ready` while it is being processed.
struct GroupReady {
    at: usize,
    ready: Ready,
    /// Whether the `Ready` has to be written to disk.
    unwritten: bool,
    /// Whether term or vote changed.
    changes_vote: bool,
}

impl<M: Machine> Driver<M> {
    /// Works until every group is idle or waiting for the disk. A disk error is fatal for the driver.
    pub(super) fn process_ready(&mut self, now: Duration) -> Result<(), String> {
        // Limit the number of rounds, so that ticks and inputs are still handled under a flood of entries.
        for _ in 0..16 {
            self.handle_reports(now)?;
            let mut busy = Vec::new();
            for at in 0..self.groups.len() {
                if self.groups[at].is_halted() {
                    continue;
                }
                let urgent = self.groups[at].take_urgent();
                self.send(at, urgent, now);
                if self.groups[at].raw.has_ready() && !self.groups[at].awaits_load() {
                    busy.push(at);
                }
            }
            if busy.is_empty() {
                break;
            }
            if self.disk.is_full() {
                count(&self.config.metrics.write_queue_full);
                for at in busy.iter() {
                    self.groups[*at].update_status();
                }
                break;
            }
            self.process_round(&busy, now)?;
        }
        self.outbox.flush();
        Ok(())
    }

    /// Handles the writes that the storage thread has completed.
    pub(super) fn handle_reports(&mut self, now: Duration) -> Result<(), String> {
        while let Some(item) = self.disk.next_written()? {
            match item {
                WriteItem::Ready { group, generation, number } => {
                    let at = self.groups.iter().position(|g| {
                        (g.replica_key.group, g.replica_key.generation) == (group, generation)
                            && !g.is_halted()
                    });
                    if let Some(at) = at {
                        self.groups[at].inflight.mark_written(number);
                        self.complete_writes(at, now);
                    }
                }
                WriteItem::Checkpoint { group, generation, index } => {
                    self.finish_checkpoint(group, generation, index)?;
                }
            }
        }
        Ok(())
    }

    /// Notifies raft-rs of completed writes, and sends the messages that waited for them.
    fn complete_writes(&mut self, at: usize, now: Duration) {
        let group = &mut self.groups[at];
        if let Some((number, messages)) = group.inflight.take_done() {
            group.raw.mut_store().mark_written(number);
            group.raw.on_persist_ready(number);
            self.send(at, messages, now);
        }
    }

    fn process_round(&mut self, busy: &[usize], now: Duration) -> Result<(), String> {
        let mut job = Job::default();
        let mut all: Vec<GroupReady> = Vec::with_capacity(busy.len());
        for &at in busy {
            let ready = self.groups[at].raw.ready();
            let mut group_ready = GroupReady { at, ready, unwritten: false, changes_vote: false };
            let result = if group_ready.ready.snapshot().is_empty() {
                self.write(&mut group_ready, &mut job)
            } else {
                self.install(&mut group_ready)
            };
            match result {
                Ok(()) => all.push(group_ready),
                Err(reason) => self.groups[at].halt(&reason),
            }
        }
        if !job.batch.is_empty() {
            self.disk.submit(job)?;
        }
        for group_ready in all {
            self.advance_ready(group_ready, now);
        }
        Ok(())
    }

    /// Adds the entries and state changes of a group's `Ready` to `job`, the next disk write.
    fn write(&mut self, group_ready: &mut GroupReady, job: &mut Job) -> Result<(), String> {
        let group = &mut self.groups[group_ready.at];
        let (ready, replica_key) = (&group_ready.ready, group.replica_key);
        let log = group.raw.mut_store();
        let entries = ready.entries();
        log.append(&mut job.batch, entries, ready.number()).map_err(|e| e.to_string())?;
        group_ready.unwritten = !entries.is_empty();
        job.sync |= self.config.sync_entries && ready.must_sync();
        if let Some(hard) = ready.hs() {
            group_ready.changes_vote = log.set_hard_state(hard);
            // Votes and terms are always synced, because a replica that lost its vote could vote twice.
            job.sync |= group_ready.changes_vote;
            group_ready.unwritten |= group_ready.changes_vote;
        }
        // A changed commit index alone does not justify a write, because the replica can learn the index again.
        // However, every entry is written together with the current commit index, because joint configurations need
        // this. A leader proposes the entry that ends a joint configuration only after the entry that began it is
        // committed. A replica that has stored the ending entry must still know after a crash that the beginning entry
        // is committed. Otherwise it might hold an election among only the old voters.
        if group_ready.unwritten {
            log.put_hard_state(&mut job.batch);
            let (group, generation, number) =
                (replica_key.group, replica_key.generation, ready.number());
            job.items.push(WriteItem::Ready { group, generation, number });
        } else if self.config.sync_entries && ready.hs().is_some() {
            // In the control group, sync the hard state even if only the commit index has changed. A director that
            // restarts without a leader must serve the last committed configuration, even after a power failure.
            // Nothing waits for this write.
            log.put_hard_state(&mut job.batch);
            job.sync = true;
        }
        Ok(())
    }

    /// Installs a snapshot and waits until it is on disk, because the raft-rs log has a gap until then.
    fn install(&mut self, group_ready: &mut GroupReady) -> Result<(), String> {
        let (group, ready) = (&mut self.groups[group_ready.at], &group_ready.ready);
        let mut batch = Batch::default();
        group
            .install(&mut batch, ready.snapshot())
            .map_err(|reason| format!("a snapshot cannot be installed: {reason}"))?;
        let log = group.raw.mut_store();
        log.append(&mut batch, ready.entries(), ready.number()).map_err(|e| e.to_string())?;
        if let Some(hard) = ready.hs() {
            log.set_hard_state(hard);
        }
        log.put_hard_state(&mut batch);
        self.disk.write_through(batch)?;
        group.inflight.mark_written(ready.number());
        Ok(())
    }

    fn advance_ready(&mut self, group_ready: GroupReady, now: Duration) {
        let GroupReady { at, mut ready, unwritten, changes_vote } = group_ready;
        let group = &mut self.groups[at];
        let reads = ready.take_read_states();
        let committed = ready.take_committed_entries();
        // One of these two lists is always empty.
        let (mut immediate, mut deferred) =
            (ready.take_messages(), ready.take_persisted_messages());
        let number = ready.number();
        group.raw.advance_append_async(ready);
        // A sole voter becomes leader before its vote is on disk. Hold back its messages until the vote is written.
        if changes_vote || !group.inflight.is_vote_persisted() {
            deferred.append(&mut immediate);
        }
        group.inflight.add(number, unwritten, changes_vote, deferred);
        self.send(at, immediate, now);
        self.complete_writes(at, now);
        let group = &mut self.groups[at];
        for read in reads {
            group.reads.confirmed(&read.request_ctx, read.index);
        }
        group.apply(committed, now, &mut self.disk);
        if !group.is_halted() {
            group.raw.advance_apply_to(group.raw.store().applied());
        }
        group.update_status();
    }

    fn send(&mut self, at: usize, messages: Vec<Message>, now: Duration) {
        for mut message in messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.send_snapshot(at, message, now);
                continue;
            }
            if message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject {
                self.groups[at].nonce += 1;
            }
            if self.is_idle() {
                self.groups[at].mark_idle(&mut message);
            }
            let to = message.to;
            match self.director_of(at, to) {
                Some(director) => {
                    let address = self.groups[at].address(to);
                    self.outbox.add(director, address, &message);
                }
                None => self.groups[at].raw.report_unreachable(to),
            }
        }
    }
}
