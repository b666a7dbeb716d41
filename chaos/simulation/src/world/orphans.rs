//! Checks the sessions that are lost because the only director that had them died.
//!
//! A session must survive the death of its director in three cases: the replicated store has acknowledged the session,
//! the session is old enough to be replicated (a *long* session), or it has had time to reach its witnesses. These
//! rules are checked against the state of the other directors when the director dies, not when the client notices the
//! loss.
//!
//! These rules also bind unprotected sessions. Whether the client may lose its connection depends on its
//! [protection](super::protection), unless the session's shard has lost its majority.
//!
//! A lost session does not count as a loss if its client has already ended the connection.

use std::collections::BTreeSet;

use holdfast_schema::copies::CopyTable;
use holdfast_schema::session::{
    ForwardingMode, SessionFlags, SessionLookup, SessionRecord, SessionSink,
};

use super::World;
use super::coverage::CoveragePoint;
use super::losses::{Cause, is_open};
use super::rules::Rule;
use crate::director::Director;
use crate::director::process::Process;
use crate::plan::forwarding;

/// The time, in milliseconds, that a session may take to reach the store once it is old enough to be replicated. This
/// allows for one periodic pass over the session table, the retry of a lost Raft proposal, and an election.
pub(super) const PROMOTION_MS: u32 = 4_000;

/// The time, in milliseconds, that a session may take to reach its witnesses. `STABLE_US` is the time, in microseconds,
/// for which the witnesses must have been running and reachable. By then, a full resync has delivered any sessions that
/// they missed.
pub(super) const REGISTRATION_MS: u64 = 500;
pub(super) const STABLE_US: u64 = 3_000_000;

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Death {
    /// Only the process ends. The director's disks keep their contents.
    Process,
    /// The machine dies too, and everything in memory is lost.
    Machine,
    /// The process exits because its session data on disk is incomplete, and that data is discarded.
    Sessions,
}

/// Whether the client may consider this record's connection established. A client does so as soon as it receives a
/// SYN-ACK. With direct server return, the SYN-ACK bypasses all directors, so the record does not show it.
pub(super) fn may_be_connected(record: &SessionRecord) -> bool {
    record.flags.has(SessionFlags::BACKEND_ANSWERED)
        || record.flags.is_verified()
        || record.mode.is_direct()
}

impl World {
    /// Whether all other directors have been running and reachable for at least `STABLE_US`.
    fn witnesses_are_reachable(&self, id: u32) -> bool {
        let now_us = self.queue.now_us();
        let is_up = |d: &Director| d.is_running() && now_us >= d.started_us + STABLE_US;
        let mut others = self.directors.iter().filter(|d| d.id != id);
        let since_us = self.changed_us;
        self.plan.directors > 1
            && self.peers.is_fully_connected()
            && others.all(is_up)
            && now_us >= since_us + STABLE_US
    }

    /// Checks the sessions of a director whose process has just ended. `known` holds each session together with whether
    /// the store had acknowledged it.
    pub(super) fn check_death(
        &mut self,
        id: u32,
        death: Death,
        known: Vec<(SessionRecord, bool)>,
        process: &Process,
    ) {
        self.note_quorum(None);
        let quorum_ms = self.quorum_for_ms();
        let (cut_ms, contact_ms) = self.cut_for_ms(id);
        let reachable = self.witnesses_are_reachable(id);
        let used = self.hosts.sockets();
        let established = self.hosts.established();
        for (record, acknowledged) in known {
            // With `dnat`, the SYN-ACK may have passed through another director, so the record may not show it.
            let answered = may_be_connected(&record)
                || record.mode == ForwardingMode::Dnat
                    && established.iter().any(|(_, socket)| *socket == record.key.source());
            // A session that has been idle for too long may have expired.
            let unexpired = record.idle_ms() < record.idle_limit_ms();
            if !answered || !unexpired || self.held_elsewhere(id, &record) {
                continue;
            }
            let flow = forwarding::encode_socket(record.key.source());
            if !used.contains(&record.key.source())
                || !self.oracle.is_latest_connection(flow, &record)
            {
                // The connection has ended and the other directors have removed its session, but this director missed
                // the end.
                self.coverage.reach(CoveragePoint::RecordOutlived, 1);
                continue;
            }
            let shard_failed = self.has_lost_majority(&record.key);
            let quorum_ms = if shard_failed { 0 } else { quorum_ms };
            let on_disk =
                acknowledged && death == Death::Process && !self.is_outside(process, &record.key)
                    || self.on_a_disk(id, &record);
            if quorum_ms == 0 && on_disk {
                continue; // The majority is down, but the session will be restored from disk.
            }
            let long = record.created_age_ms.saturating_sub(cut_ms)
                > self.plan.replicate_after_ms + PROMOTION_MS
                && quorum_ms.min(contact_ms) > PROMOTION_MS;
            // Only the owner registers a session. A witness that inherits one proposes it to the store instead.
            let is_registrar =
                record.owner.0 == id && !process.table.copies().is_inherited(&record.key);
            let due = u64::from(record.created_age_ms) > REGISTRATION_MS && reachable;
            let stalled =
                due && !acknowledged && !long && self.witnesses_are_stalled(id, process, &record);
            self.coverage.reach(CoveragePoint::WitnessesStalled, u64::from(stalled));
            let young = due && !stalled;
            let closing = record.flags.closing();
            if closing && (acknowledged || long || young) {
                continue; // Directors that saw both ends close may already have removed the session.
            }
            if acknowledged && shard_failed {
                self.losses.permit(flow, Cause::ShardLost);
            } else {
                self.permit_uncovered(flow, &BTreeSet::new());
            }
            if closing || !record.flags.established() {
                continue; // The latest state change was still in flight, or no guarantee covers the session.
            }
            if self.has_equivalent(id, &record) {
                continue;
            }
            let rule = match (acknowledged, long, young) {
                // More than a minority has failed: other directors are down, and this director lost its data.
                (true, ..) if shard_failed || quorum_ms == 0 && self.plan.placement.is_none() => {
                    continue;
                }
                (true, ..) => Rule::Acknowledged,
                (false, true, _) => Rule::LongSessionSurvives,
                (false, false, true) if is_registrar => Rule::YoungSessionSurvives,
                // No registration was due. Only a commit can have protected the session.
                (false, false, _) => continue,
            };
            let description = format!(
                "director {id} died, and no other director has {} (age {} ms, {:?})",
                record.key, record.created_age_ms, record.flags
            );
            self.violate(rule, description, Some(flow));
        }
    }

    /// Whether another director has a later session with the same key. If so, the client has ended the connection of
    /// `record`, and director `id` missed the end.
    pub(super) fn is_superseded(&self, id: u32, record: &SessionRecord) -> bool {
        let later = |known| match known {
            SessionLookup::Session(other) => {
                other.incarnation.isn != record.incarnation.isn && other.supersedes(record)
            }
            _ => false,
        };
        let others = self.directors.iter().filter(|d| d.id != id);
        let mut processes = others.filter_map(|d| d.process.as_deref());
        processes.any(|process| later(process.table.find(&record.key)))
    }

    /// Whether the client of a session had used the same port before.
    pub(super) fn is_reused(&self, record: &SessionRecord) -> bool {
        self.sockets_reused.contains(&forwarding::encode_socket(record.key.source()))
    }

    /// Whether another director, even a frozen one, has the session.
    fn held_elsewhere(&self, id: u32, record: &SessionRecord) -> bool {
        let others = self.directors.iter().filter(|d| d.id != id && !d.dead);
        let mut processes = others.filter_map(|d| d.process.as_deref());
        processes.any(|process| {
            process.young.has_session(record)
                || match process.table.find(&record.key) {
                    SessionLookup::Session(other) => other.incarnation == record.incarnation,
                    // The lookup is inconclusive, so assume that the director has the session.
                    SessionLookup::Inconclusive => true,
                    SessionLookup::NotFound => false,
                }
        })
    }

    /// Whether another director has an open session or copy that forwards the connection exactly as `record` does.
    /// Without full NAT, two directors can each create one, and the witnesses and the store keep only one of the two.
    fn has_equivalent(&self, id: u32, record: &SessionRecord) -> bool {
        let path =
            |r: &SessionRecord| (r.key, r.reply, r.backend, r.mode, r.incarnation.isn, r.isn_delta);
        self.processes().filter(|(other, _)| *other != id).any(|(_, process)| {
            let copy = process.table.copy(&record.key).map(|copy| copy.record);
            let mut known = process.table.find(&record.key).session().into_iter().chain(copy);
            known.any(|other| is_open(&other) && path(&other) == path(record))
        })
    }

    /// Whether the session is on the disk of another director whose process is dead.
    fn on_a_disk(&self, id: u32, record: &SessionRecord) -> bool {
        self.directors.iter().any(|d| d.id != id && d.has_on_disk(record))
    }

    /// Returns two durations in milliseconds: how long a director has been cut off from the quorum, and how long it was
    /// in contact with the quorum before that. A director that is cut off keeps forwarding but cannot replicate, so the
    /// sessions that it has opened since then are not in the store.
    fn cut_for_ms(&self, id: u32) -> (u32, u32) {
        let director = &self.directors[id as usize - 1];
        let now_us = self.queue.now_us();
        let until_us = director.cut_since.unwrap_or(now_us);
        let ms = |from: u64, to: u64| (to.saturating_sub(from) / 1_000) as u32;
        (ms(until_us, now_us), ms(director.contact_since, until_us))
    }

    /// Returns the time, in milliseconds, for which there has been a quorum without interruption.
    pub(super) fn quorum_for_ms(&self) -> u32 {
        let since = self.quorum_since_us.unwrap_or(u64::MAX);
        (self.queue.now_us().saturating_sub(since) / 1_000) as u32
    }

    /// Records whether there is a quorum, and which directors are cut off from it. If `only` names a director, the
    /// other processes are not examined again.
    pub(super) fn note_quorum(&mut self, only: Option<u32>) {
        let now_us = self.queue.now_us();
        let is_due = |d: &&mut Director| d.process.is_none() || only.is_none_or(|id| id == d.id);
        for director in self.directors.iter_mut().filter(is_due) {
            let has_quorum = |p: &Process| p.store.has_quorum();
            director.set_in_contact(director.process.as_deref().is_some_and(has_quorum), now_us);
        }
        let count =
            self.directors.iter().filter(|d| d.is_running() && d.cut_since.is_none()).count();
        if count > self.plan.directors as usize / 2 {
            self.quorum_since_us = Some(self.quorum_since_us.unwrap_or(now_us))
        } else {
            self.quorum_since_us = None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    /// Runs three directors with `no-wait`. Returns the world and the clients whose sessions are replicated.
    fn world_with_replicated_sessions() -> (World, Vec<u64>) {
        let seed = (1..)
            .find(|seed| Plan::fault_free(*seed).founding == 3)
            .expect("some seed has three directors");
        let mut world = World::new(Plan::fault_free(seed).no_wait());
        world.begin();
        while world.step(12_000_000) {}
        let mut flows = Vec::new();
        let process = world.directors[0].process.as_deref().expect("the director is running");
        process.table.inspection().for_each(0, |record, acknowledged| {
            if acknowledged && record.flags.established() && !record.flags.closing() {
                flows.push(forwarding::encode_socket(record.key.source()));
            }
        });
        assert!(!flows.is_empty() && world.violations.is_empty());
        (world, flows)
    }

    fn permitted_losses(deaths: [Death; 3]) -> usize {
        let (mut world, flows) = world_with_replicated_sessions();
        for (id, death) in (1..).zip(deaths) {
            world.kill(id, death);
        }
        assert!(world.violations.is_empty());
        flows.iter().filter(|flow| world.losses.is_permitted(**flow)).count()
    }

    #[test]
    fn last_dnat_record_without_syn_ack_counts_as_orphaned() {
        let (mut world, _) = world_with_replicated_sessions();
        let processes: Vec<_> =
            world.directors.iter_mut().filter_map(|d| d.process.take()).collect();
        let established = world.hosts.established();
        let mut connected = None;
        processes[0].table.inspection().for_each(0, |record, _| {
            let socket = record.key.source();
            if established.iter().any(|(_, other)| *other == socket)
                && world.oracle.is_latest_connection(forwarding::encode_socket(socket), record)
            {
                connected = Some(record.clone());
            }
        });
        let mut record = connected.expect("some client is connected");
        let flow = forwarding::encode_socket(record.key.source());
        // No disk has this incarnation.
        record.incarnation.counter += 1_000_000;
        record.flags = SessionFlags::CLIENT_OPENED;
        (record.client.age_ms, record.backend_seen.age_ms) = (0, 0);
        for (mode, permitted) in [(ForwardingMode::FullNat, false), (ForwardingMode::Dnat, true)] {
            record.mode = mode;
            world.check_death(1, Death::Process, vec![(record.clone(), false)], &processes[0]);
            assert_eq!(world.losses.is_permitted(flow), permitted, "{mode:?}");
        }
    }

    #[test]
    fn equivalent_session_needs_the_same_path() {
        let (world, _) = world_with_replicated_sessions();
        let mut open = None;
        world.process(2).unwrap().table.inspection().for_each(0, |record, _| {
            if world.has_equivalent(1, record) {
                open = Some(record.clone());
            }
        });
        let mut record = open.expect("some session is open");
        record.incarnation.counter += 1_000_000;
        assert!(world.has_equivalent(1, &record) && !world.held_elsewhere(1, &record));
        record.reply.dst_port ^= 1;
        assert!(!world.has_equivalent(1, &record));
    }

    #[test]
    fn session_is_not_lost_while_a_dead_director_has_it_on_disk() {
        use Death::{Machine, Process, Sessions};
        assert_eq!(permitted_losses([Process, Process, Sessions]), 0);
        assert_eq!(
            permitted_losses([Machine, Process, Machine]),
            0,
            "the sessions are still on one disk"
        );
        assert!(permitted_losses([Machine, Sessions, Machine]) > 0, "no disk has the sessions");
    }
}
