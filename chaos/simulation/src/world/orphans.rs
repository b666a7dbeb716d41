//! Sessions that are lost because the only director that had them died.
//!
//! Such a loss may break the rules that acknowledged, long and young sessions survive their director. It is therefore
//! checked at the time of death, against the state of the other directors, and not when the client notices. The client
//! is permitted to lose its connection in these cases:
//!
//! - The session was too young to be replicated.
//! - Its director was cut off from the quorum until it died.
//! - Its registrations with all witnesses were held up by stalled streams.
//! - The cluster had no majority, and the only copy was lost with a machine or a disk.
//!
//! Only connections count: a lost record is no loss if its client is gone.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Known, SessionFlags, SessionRecord, SessionSink};

use super::World;
use super::excuses::Cause;
use super::marks::Mark;
use super::rules::Rule;
use crate::director::Director;
use crate::director::process::Process;
use crate::plan::way;

/// The time (ms) that a session may take to reach the store once it is old enough. It covers a pass of the sweep, the
/// retry of a lost create, and an election.
pub(super) const PROMOTION_MS: u32 = 4_000;

/// The time (ms) that a session may take to reach its witnesses. `CALM_US` is how long (us) the witnesses must have
/// been undisturbed, so that a full resync has delivered any registrations that they missed.
pub(super) const REGISTRATION_MS: u64 = 500;
pub(super) const CALM_US: u64 = 3_000_000;

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Death {
    /// Only the process ends. Its disks keep their contents.
    Process,
    /// The machine dies too, and everything in memory is lost.
    Machine,
    /// The process exits because its session data on disk is incomplete, and that data is discarded.
    Sessions,
}

/// Whether the client may consider this record's connection established. That needs only a SYN-ACK, which in direct
/// modes bypasses all directors.
pub(super) fn may_be_connected(record: &SessionRecord) -> bool {
    record.flags.has(SessionFlags::BACKEND_ANSWERED) || record.mode.is_direct()
}

impl World {
    /// Whether all other directors have been running and reachable for a while.
    fn homes_listen(&self, id: u32) -> bool {
        let now_us = self.queue.now_us();
        let listens = |d: &Director| d.runs() && now_us >= d.started_us + CALM_US;
        let mut others = self.directors.iter().filter(|d| d.id != id);
        let since_us = self.changed_us;
        self.plan.directors > 1
            && self.peers.whole()
            && others.all(listens)
            && now_us >= since_us + CALM_US
    }

    /// Checks the sessions (`known`) of a director whose process has just ended.
    pub(super) fn judge_death(
        &mut self,
        id: u32,
        death: Death,
        known: Vec<(SessionRecord, bool)>,
        process: &Process,
    ) {
        self.note_quorum();
        let quorum_ms = self.quorum_for_ms();
        let (cut_ms, heard_ms) = self.cut_for_ms(id);
        let calm = self.homes_listen(id);
        let used = self.hosts.sockets();
        for (record, acknowledged) in known {
            let answered = may_be_connected(&record);
            // A session that has been idle for too long may have expired.
            let lives = record.idle_ms() < record.idle_limit_ms();
            if !answered || !lives || self.held_elsewhere(id, &record) {
                continue;
            }
            let flow = way::number(record.key.source());
            if !used.contains(&record.key.source()) || !self.oracle.is_of_latest(flow, &record) {
                // The connection has ended and the others have removed it, but this director missed that.
                self.marks.reach(Mark::RecordOutlived, 1);
                continue;
            }
            let on_disk = acknowledged && death == Death::Process || self.on_a_disk(id, &record);
            if quorum_ms == 0 && on_disk {
                continue; // The majority is down, but the session is on disk and returns with it.
            }
            let long = record.created_age_ms.saturating_sub(cut_ms)
                > self.plan.replicate_after_ms + PROMOTION_MS
                && quorum_ms.min(heard_ms) > PROMOTION_MS;
            let due = u64::from(record.created_age_ms) > REGISTRATION_MS && calm;
            let deaf = due && !acknowledged && !long && self.homes_are_deaf(id, process, &record);
            self.marks.reach(Mark::HomesDeaf, u64::from(deaf));
            let young = due && !deaf;
            let closing = record.flags.closing();
            if closing && (acknowledged || long || young) {
                continue; // Directors that saw both ends close may already have removed the session.
            }
            self.excuses.grant(flow, Cause::Orphaned);
            if closing || !record.flags.established() {
                continue; // The update was still in flight, or no guarantee covers the session.
            }
            let rule = match (acknowledged, long, young) {
                // More than a minority has failed: the others are down, and this replica lost its data.
                (true, ..) if quorum_ms == 0 => continue,
                (true, ..) => Rule::Acknowledged,
                (false, true, _) => Rule::Long,
                (false, false, true) => Rule::Young,
                // Permitted: the session was too young, or its witnesses were unavailable.
                (false, false, false) => continue,
            };
            let what = format!(
                "director {id} died, and no other director has {} (age {} ms, {:?})",
                record.key, record.created_age_ms, record.flags
            );
            self.violate(rule, what, Some(flow));
        }
    }

    /// Whether another director has a later use of a session's key. The client has then ended the session, and this
    /// director missed that.
    pub(super) fn is_over(&self, id: u32, record: &SessionRecord) -> bool {
        let later = |known| match known {
            Known::Session(other) => {
                other.incarnation.isn != record.incarnation.isn && other.prevails_over(record)
            }
            _ => false,
        };
        let others = self.directors.iter().filter(|d| d.id != id);
        let mut processes = others.filter_map(|d| d.process.as_deref());
        processes.any(|process| later(process.table.find(&record.key)))
    }

    /// Whether the client of a session had used the same port before.
    pub(super) fn is_reused(&self, record: &SessionRecord) -> bool {
        self.sockets_reused.contains(&way::number(record.key.source()))
    }

    /// Whether another director, even a frozen one, has the session.
    fn held_elsewhere(&self, id: u32, record: &SessionRecord) -> bool {
        let others = self.directors.iter().filter(|d| d.id != id && !d.dead);
        let mut processes = others.filter_map(|d| d.process.as_deref());
        processes.any(|process| {
            process.young.keeps(0, process.cluster(), record)
                || match process.table.find(&record.key) {
                    Known::Session(other) => other.incarnation == record.incarnation,
                    // The lookup is inconclusive, so assume that the director has the session.
                    Known::Unsure => true,
                    Known::Nobody => false,
                }
        })
    }

    /// Whether a director whose process is dead has left a session on its disk.
    fn on_a_disk(&self, id: u32, record: &SessionRecord) -> bool {
        self.directors.iter().any(|d| d.id != id && d.has_on_disk(record))
    }

    /// For how long (ms) a director has been cut off from the quorum, and for how long it was in contact before that.
    /// Without a leader, forwarding continues but replication waits, so sessions from that time are not in the store.
    fn cut_for_ms(&self, id: u32) -> (u32, u32) {
        let director = &self.directors[id as usize - 1];
        let now_us = self.queue.now_us();
        let until_us = director.cut_since.unwrap_or(now_us);
        let ms = |from: u64, to: u64| (to.saturating_sub(from) / 1_000) as u32;
        (ms(until_us, now_us), ms(director.hears_since, until_us))
    }

    /// For how long (ms) there has been a quorum without interruption.
    pub(super) fn quorum_for_ms(&self) -> u32 {
        let since = self.quorum_since_us.unwrap_or(u64::MAX);
        (self.queue.now_us().saturating_sub(since) / 1_000) as u32
    }

    /// Records whether there is a quorum, and which directors are cut off from it.
    pub(super) fn note_quorum(&mut self) {
        let now_us = self.queue.now_us();
        for director in &mut self.directors {
            let hears = |p: &Process| p.share.has_quorum();
            director.hears(director.process.as_deref().is_some_and(hears), now_us);
            if director.process.as_deref().is_some_and(|p| p.share.announced()) {
                director.recorded_us.get_or_insert(now_us);
            }
        }
        let reached = |id: DirectorId| {
            self.directors.iter().any(|d| {
                d.id == id.0 && d.runs() && d.process.as_ref().is_some_and(|p| p.share.has_quorum())
            })
        };
        let count = (1..=self.plan.directors).filter(|id| reached(DirectorId(*id))).count();
        match count > self.plan.directors as usize / 2 {
            true => self.quorum_since_us = Some(self.quorum_since_us.unwrap_or(now_us)),
            false => self.quorum_since_us = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    /// Three directors without faults, and the clients whose sessions are replicated.
    fn stored() -> (World, Vec<u64>) {
        let seed = (1..)
            .find(|seed| Plan::fair(*seed).founding == 3)
            .expect("some seed has three directors");
        let mut world = World::new(Plan::fair(seed));
        world.begin();
        while world.step(12_000_000) {}
        let mut flows = Vec::new();
        let process = world.directors[0].process.as_deref().expect("the director is running");
        process.table.for_each(0, |record, acknowledged| {
            if acknowledged && record.flags.established() && !record.flags.closing() {
                flows.push(way::number(record.key.source()));
            }
        });
        assert!(!flows.is_empty() && world.violations.is_empty());
        (world, flows)
    }

    fn excused(deaths: [Death; 3]) -> usize {
        let (mut world, flows) = stored();
        for (id, death) in (1..).zip(deaths) {
            world.kill(id, death);
        }
        assert!(world.violations.is_empty());
        flows.iter().filter(|flow| world.excuses.has(**flow)).count()
    }

    #[test]
    fn session_on_dead_peers_disk_is_not_lost() {
        use Death::{Machine, Process, Sessions};
        assert_eq!(excused([Process, Process, Sessions]), 0);
        assert_eq!(excused([Machine, Process, Machine]), 0, "one disk has it");
        assert!(excused([Machine, Sessions, Machine]) > 0, "no disk has it");
    }
}
