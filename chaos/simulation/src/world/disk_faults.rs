//! Injects full, failing and stalled disks. A director's process exits when its store has failed. The restart of the
//! process is retried until the disk accepts writes again.

use super::coverage::CoveragePoint;
use super::orphans::Death;
use super::trace_event::TraceEvent;
use super::{Event, World};
use crate::director::store::DriverKind;
use crate::plan::Without;

/// The interval, in microseconds, at which a daemon checks whether its store has failed.
pub(super) const STORE_CHECK_US: u64 = 200_000;

/// The delay, in microseconds, after which the service manager restarts a daemon.
const RESTART_US: u64 = 1_000_000;

impl World {
    /// Sets whether a director's disk is full.
    pub(super) fn fill_disk(&mut self, id: u32, full: bool) {
        let director = self.director(id);
        director.disk_full = full;
        let reason = full.then_some("no space left on the disk");
        director.disks.control.fail(reason);
        director.disks.sessions.fail(reason);
    }

    /// Sets whether a director's writes to its session groups (the Raft groups that store sessions) fail.
    pub(super) fn fail_writes(&mut self, id: u32, fail: bool) {
        let director = self.director(id);
        if !director.disk_full {
            director.disks.sessions.fail(fail.then_some("error of the disk"));
        }
    }

    /// Stalls or resumes a director's disk.
    pub(super) fn stall_disk(&mut self, id: u32, stall: bool) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        if stall {
            director.disk_stalls += 1
        } else {
            director.disk_stalls -= 1
        }
        let stalls = director.disk_stalls > 0;
        director.disks.stalled.set(stalls);
        if stalls {
            return;
        }
        // Schedule the writes that were queued during the stall now, so that they complete before any new write.
        director.disk_batches.resume(now_us);
        let (backlog, max_us) = (std::mem::take(&mut director.disk_backlog), director.disk_us);
        for (boot_count, kind) in backlog {
            let takes_us = self.net.between(50, max_us);
            let at_us = self.director(id).disk_batches.done_at(now_us, takes_us);
            self.queue.at(at_us, Event::Written(id, boot_count, kind));
        }
        self.turn_at(id, now_us);
    }

    /// Makes a process exit if its store has failed.
    pub(super) fn check_store(&mut self, id: u32, boot_count: u32) {
        self.check_life(id);
        let director = self.director(id);
        let Some(process) =
            director.process.as_deref().filter(|_| director.boot_count == boot_count)
        else {
            return;
        };
        let failed = process.store.failed().filter(|_| director.is_running()).cloned();
        let Some((kind, reason)) = failed else {
            self.queue.after(STORE_CHECK_US, Event::StoreCheck(id, boot_count));
            return;
        };
        let full = director.disk_full;
        self.record_event(None, TraceEvent::Exited(id, reason));
        let loses_sessions = kind == DriverKind::Sessions && !full;
        self.kill(id, if loses_sessions { Death::Sessions } else { Death::Process });
        self.coverage.reach(CoveragePoint::DiskFull, u64::from(full));
        if loses_sessions {
            self.coverage.reach(CoveragePoint::WriteFailed, 1);
            self.fail_writes(id, false);
            // The director has recorded that its session data is incomplete, so it discards that data.
            let new_replica_id = self.plan.without != Some(Without::ReplicaIds);
            self.director(id).disks.lose_sessions(new_replica_id);
        }
        self.queue.after(RESTART_US, Event::Restart(id, boot_count));
    }

    /// Restarts a daemon after its process or machine died. If the disk is full or stalled, the start is retried later.
    pub(super) fn restart(&mut self, id: u32) {
        let director = self.director(id);
        director.dead = false;
        let (boot_count, full) = (director.boot_count, director.disk_full);
        if full || director.disk_stalls > 0 {
            self.coverage.reach(CoveragePoint::StartOnFullDisk, u64::from(full));
            self.queue.after(RESTART_US, Event::Restart(id, boot_count));
        } else {
            self.start(id)
        }
    }

    /// Restarts a daemon that exited by itself. The daemon cannot record its start on a full or stalled disk, so in
    /// that case the start is retried later.
    pub(super) fn retry_start(&mut self, id: u32, boot_count: u32) {
        let director = self.director(id);
        if director.boot_count != boot_count || director.process.is_some() || director.dead {
            return;
        }
        if director.disk_full || director.disk_stalls > 0 {
            self.queue.after(RESTART_US, Event::Restart(id, boot_count))
        } else {
            self.start(id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::DISK_US;
    use super::*;
    use crate::plan::Plan;

    /// Runs three directors without faults. Returns the world and the ID of a director that leads a session group.
    fn world() -> (World, u32) {
        let seed = (1..)
            .find(|seed| Plan::fault_free(*seed).founding == 3)
            .expect("some seed has three directors");
        let mut world = World::new(Plan::fault_free(seed));
        world.begin();
        while world.step(12_000_000) {}
        let leads = |d: &&crate::director::Director| {
            d.process.as_deref().is_some_and(|p| !p.store.shards_led().is_empty())
        };
        let leader = world.directors.iter().find(leads).expect("a session group has a leader").id;
        (world, leader)
    }

    fn outstanding(world: &World, id: u32) -> usize {
        let store = &world.directors[id as usize - 1]
            .process
            .as_deref()
            .expect("the director is running")
            .store;
        store.outstanding(DriverKind::Control) + store.outstanding(DriverKind::Sessions)
    }

    #[test]
    fn stalled_disk_writes_backlog_in_batches() {
        let (mut world, leader) = world();
        world.stall_disk(leader, true);
        while world.step(13_000_000) {}
        let backlog = outstanding(&world, leader);
        while world.step(15_000_000) {}
        assert!(outstanding(&world, leader) > backlog, "{backlog}");
        let backlog = outstanding(&world, leader);
        world.stall_disk(leader, false);
        // A batch takes at least 50 us.
        while world.step(15_000_040) {}
        assert!(backlog > 5 && outstanding(&world, leader) >= backlog, "{backlog}");
        let batches = 1 + backlog as u64 / 64;
        while world.step(15_000_000 + (1 + batches) * DISK_US) {}
        let left = outstanding(&world, leader);
        assert!(left < backlog / 2, "{left} of {backlog}");
        while world.step(20_000_000) {}
        assert!(outstanding(&world, leader) < 10 && world.violations.is_empty());
    }

    #[test]
    fn leader_with_stalled_disk_transfers_leadership() {
        let (mut world, leader) = world();
        let led = |world: &World| {
            let process = world.directors[leader as usize - 1].process.as_deref();
            process.map(|p| (p.store.shards_led().len(), p.store.leadership_transfers()))
        };
        let before = led(&world).map(|(led, _)| led);
        world.stall_disk(leader, true);
        while world.step(16_000_000) {}
        assert_eq!(led(&world), before.map(|led| (led, 0)), "a short stall moves no leadership");
        while world.step(20_000_000) {}
        assert!(
            led(&world).is_some_and(|(led, transferred)| led == 0 && transferred > 0),
            "{:?}",
            led(&world)
        );
        world.stall_disk(leader, false);
        while world.step(30_000_000) {}
        assert!(world.violations.is_empty());
    }

    #[test]
    fn restart_waits_for_stalled_disk() {
        let (mut world, leader) = world();
        world.stall_disk(leader, true);
        world.kill(leader, Death::Process);
        world.restart(leader);
        while world.step(18_000_000) {}
        assert!(world.director(leader).process.is_none());
        world.stall_disk(leader, false);
        while world.step(20_000_000) {}
        assert!(world.director(leader).process.is_some());
        assert_eq!(
            world.coverage.count(CoveragePoint::StartOnFullDisk),
            0,
            "a stalled disk must not be counted as a full disk"
        );
    }
}
