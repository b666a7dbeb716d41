//! Spreads slow work over several polls of a driver. Two tasks are slow when there are many sessions. The first is
//! encoding a group's state as a snapshot image for a follower. The second is sending a group's whole state to a new
//! sink.
//!
//! Each poll performs each task for at most one group, so that all groups can send heartbeats in between. Without this
//! limit, a director that leads all groups would send no heartbeat until the last group was done, and would lose the
//! leadership of all of them.

use std::time::Duration;

use super::background::Task;
use super::driver::Driver;
use super::image;
use super::log::PreparedSnapshot;
use super::machine::Machine;

impl<M: Machine> Driver<M> {
    /// Whether slow work is left for the next poll.
    pub(super) fn has_slow_work(&self) -> bool {
        self.can_sync_sink()
            || self.groups.iter().any(|g| !g.is_halted() && g.raw.store().needs_snapshot())
    }

    /// Whether the next group can send its state to the sink. A group must wait while it loads a snapshot, because its
    /// old state would overwrite the snapshot's sessions in the sink.
    fn can_sync_sink(&self) -> bool {
        self.groups.get(self.next_unsynced).is_some_and(|group| group.loading.is_none())
    }

    /// Sends at most one group's state to the sink, and builds at most one snapshot image.
    pub(super) fn run_slow_work(&mut self, now: Duration) -> Result<(), String> {
        if self.can_sync_sink() {
            self.groups[self.next_unsynced].sync_sink();
            self.next_unsynced += 1;
        }
        // Visit the groups in round-robin order, so that a group that keeps needing images cannot starve the others.
        for _ in 0..self.groups.len() {
            self.image_cursor = (self.image_cursor + 1) % self.groups.len();
            if self.prepare_snapshot(self.image_cursor, now) {
                return self.process_ready(now);
            }
        }
        Ok(())
    }

    /// Prepares a snapshot of the applied state for a follower. Returns whether a snapshot is ready to be sent.
    fn prepare_snapshot(&mut self, at: usize, now: Duration) -> bool {
        let group = &mut self.groups[at];
        let Some(to) = group.raw.store().take_snapshot_requester() else { return false };
        // The replica that requested the snapshot may have been removed since.
        let known = group.raw.raft.prs().get(to).is_some();
        if group.is_halted() || !group.is_leader() || !known {
            return false;
        }
        let log = group.raw.store();
        let (index, conf) = (log.applied(), log.conf().clone());
        let term = match log.term_of(index) {
            Ok(term) => term,
            Err(e) => {
                group.halt(&e.to_string());
                return false;
            }
        };
        let is_large = group.machine.sessions() > group.inline_records;
        if is_large && !self.may_build_image(at) {
            return false;
        }
        let group = &mut self.groups[at];
        let records = group.machine.freeze();
        let build = move || PreparedSnapshot {
            index,
            term,
            conf,
            image: image::encode(records),
            created_at: now,
        };
        if is_large {
            group.building = Task::start(build).map(|task| (to, task));
            return false;
        }
        group.raw.mut_store().prepared = Some(build());
        group.raw.raft.send_append(to);
        true
    }
}
