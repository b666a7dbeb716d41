//! Carries out the actions of the member's [life](holdfast_state_store::life), and reports their results to it.

use std::time::Duration;

use holdfast_schema::cluster::{DirectorId, Refusal, RefusalCode};
use holdfast_state_store::codec::wire::{Address, LogState};
use holdfast_state_store::control::removal::{GroupVoters, check_removal};
use holdfast_state_store::history::superseded::Superseded;
use holdfast_state_store::life::{
    Action, CONTACT_TIMEOUT, End, Event, Facts, Logs, MERGE_TIMEOUT, PeerLog, Purpose,
    RESPONSE_TIMEOUT, RETRY_DELAY, Recreation, Voters,
};
use holdfast_state_store::simulation::{Input, Rebuild, archiving};
use tokio::sync::oneshot;

use super::heartbeats::is_running;
use super::{DriverKind, SimStore, StoreMessage, to_duration};
use crate::plan::Without;

/// A result that the world checks or counts.
#[derive(Clone, Debug)]
pub enum Milestone {
    /// This director has made itself the only voter.
    Recreated(Recreation),
    /// The leader has merged this director's changes.
    Merged,
    /// The process may stop. The value is false if the cluster still needs its vote.
    Stopped(bool),
    /// The process no longer takes part in the cluster.
    Ended(End),
}

/// An action that waits for other directors, or for the driver.
pub(super) struct Pending {
    round: u64,
    until: Duration,
    work: Work,
}

enum Work {
    /// The time is that of the next attempt.
    Contact(Purpose, DirectorId, Duration),
    /// The number counts the missing responses.
    ReadLogs(Purpose, Logs, usize),
    Recreate(Recreation, oneshot::Receiver<Result<(), String>>),
    Merge,
}

impl SimStore {
    /// Passes an event to the member's life, and carries out all that follows.
    pub fn live(&mut self, now_us: u64, event: Option<Event>) {
        let (mut event, now) = (event, to_duration(now_us));
        while let Some(view) = self.view.clone() {
            let (control, shards) = (&self.states[0], &self.states[1..]);
            let facts = Facts {
                now,
                view: &view,
                leader: self.control_leader(),
                replica: control.replica(),
                generation: control.generation(),
                is_caught_up: control.caught_up(),
                is_steady: self.is_steady,
                has_failed: self.failed.is_some(),
                is_running: &|id| is_running(&self.liveness, now_us / 1_000, id),
                voters: &|| Voters::of(&view, control, shards),
            };
            for action in self.life.step(&facts, event.take()) {
                self.carry_out(now_us, action);
            }
            self.apply_cluster_state(now_us);
            event = self.next_result(now);
            if event.is_none() {
                break;
            }
        }
    }

    /// Makes the leader's check that all groups keep their quorums without a director.
    pub fn may_remove(&self, now_us: u64, director: DirectorId, is_forced: bool) -> bool {
        let Some(view) = &self.view else { return false };
        let describe = |set: Voters| {
            let mut voters = Vec::from_iter(set.members.into_iter().map(Some));
            voters.resize(set.count, None);
            GroupVoters { name: String::new(), control: set.is_control, halves: vec![voters] }
        };
        let sets = Voters::of(view, &self.states[0], &self.states[1..]);
        let groups = Vec::from_iter(sets.into_iter().map(describe));
        let is_alive = |id| {
            let is_up = view.cluster.control_member(id).is_some_and(|member| !member.down);
            id == self.me || is_up && is_running(&self.liveness, now_us / 1_000, id)
        };
        let objection = check_removal(&view.cluster, &groups, director, &is_alive);
        objection.is_none_or(|objection| objection.forcible && is_forced)
    }

    /// Notes a message on the connection with this number, which changes when the connection is replaced.
    pub fn note_connection(&mut self, from: DirectorId, number: u64) {
        if self.connections.insert(from, number) != Some(number) {
            self.life.note_connection(&self.cluster);
        }
    }

    fn carry_out(&mut self, now_us: u64, action: Action) {
        let now = to_duration(now_us);
        self.rounds += 1;
        let round = self.rounds;
        let (work, limit) = match action {
            Action::Contact(purpose, other) => {
                (Work::Contact(purpose, other, now), CONTACT_TIMEOUT)
            }
            Action::ReadLogs(purpose, peers) => {
                let logs = Logs { own: self.control_log(now_us), peers: Vec::new() };
                for peer in peers.iter() {
                    self.out.push(*peer, StoreMessage::GetLog(round));
                }
                (Work::ReadLogs(purpose, logs, peers.len()), RESPONSE_TIMEOUT)
            }
            Action::Recreate(how) => {
                let answer = self.recreate_control_group(now_us, how.rebuild(self.me));
                (Work::Recreate(how, answer), Duration::MAX)
            }
            Action::Merge(leader, lost) if leader == self.me => {
                let is_merged = self.merge(now_us, lost);
                return self.results.push_back(Event::Merged(is_merged));
            }
            Action::Merge(leader, lost) => {
                self.out.push(leader, StoreMessage::Merge(round, lost));
                (Work::Merge, MERGE_TIMEOUT)
            }
            action => return self.carry_out_at_once(now_us, action),
        };
        self.pending.push(Pending { round, until: now.saturating_add(limit), work });
    }

    fn carry_out_at_once(&mut self, now_us: u64, action: Action) {
        match action {
            Action::Propose(command, limit) => {
                let incarnation = self.disks.identity.borrow().incarnation;
                let until_us = limit.map_or(u64::MAX, |limit| now_us + limit.as_micros() as u64);
                self.commands.submit_own(command, incarnation, until_us, &self.published);
            }
            // No two simulated machines run with one identity.
            Action::Probe(_) => self.results.push_back(Event::Probed(false)),
            Action::Save(lost) => self.disks.identity.borrow_mut().superseded = lost,
            Action::Serve(_) if self.is_tie_breaker() => {}
            Action::Serve(replica) => {
                let number = replica.unwrap_or_default().0;
                let before =
                    std::mem::replace(&mut self.disks.identity.borrow_mut().replica, number);
                self.new_replica_ids += u64::from(before == 0 && number != 0);
                if self.sessions.is_none() {
                    self.start_sessions(now_us);
                }
            }
            Action::Connect(members) => self.reported = members.iter().map(|m| m.id).collect(),
            Action::Follow(generation) => {
                self.handle_input(DriverKind::Control, Input::Follow(generation), now_us);
            }
            Action::HandOver(with_control) => {
                let kinds = with_control
                    .then_some(DriverKind::Control)
                    .into_iter()
                    .chain([DriverKind::Sessions]);
                kinds.for_each(|kind| self.handle_input(kind, Input::HandOver, now_us));
            }
            Action::Stopped(is_handed_over) => {
                self.milestones.push(Milestone::Stopped(is_handed_over))
            }
            Action::End(end) => self.end(end),
            _ => {}
        }
    }

    fn end(&mut self, end: End) {
        let mut kind = DriverKind::Control;
        if let End::Restart(restart) = &end {
            let identity = &mut *self.disks.identity.borrow_mut();
            identity.incarnation = identity.incarnation.max(restart.boot_count);
            identity.lost_log |= restart.discards_log;
            if let Some(saved) = &restart.saved {
                identity.cluster = Some(saved.clone());
                identity.generations.fill(1);
            }
            if restart.discards_sessions {
                kind = DriverKind::Sessions;
            }
        }
        self.failed.get_or_insert((kind, end.cause().to_owned()));
        self.milestones.push(Milestone::Ended(end));
    }

    /// The next event of an action that has finished or timed out.
    fn next_result(&mut self, now: Duration) -> Option<Event> {
        let SimStore { pending, results, out, milestones, .. } = self;
        pending.retain_mut(|Pending { round, until, work }| {
            let result = match work {
                Work::Contact(purpose, ..) if now >= *until => Event::Contacted(*purpose, false),
                Work::Contact(_, other, next) if now >= *next => {
                    *next = now + RETRY_DELAY;
                    out.push(*other, StoreMessage::GetLog(*round));
                    return true;
                }
                Work::ReadLogs(purpose, logs, missing) if *missing == 0 || now >= *until => {
                    Event::Logs(*purpose, std::mem::take(logs))
                }
                Work::Recreate(how, answer) => {
                    let Ok(result) = answer.try_recv() else { return true };
                    milestones.extend(result.is_ok().then_some(Milestone::Recreated(*how)));
                    let refusal = |message| Refusal {
                        code: RefusalCode::Precondition,
                        message,
                        hint: String::new(),
                    };
                    Event::Recreated(*how, result.map_err(refusal))
                }
                Work::Merge if now >= *until => Event::Merged(false),
                _ => return true,
            };
            results.push_back(result);
            false
        });
        let is_empty = self.states[0].progress().applied == 0;
        let outcome =
            || self.commands.next_outcome(now.as_micros() as u64, &self.cluster, is_empty);
        self.results.pop_front().or_else(outcome)
    }

    pub(super) fn answer_log(&mut self, now_us: u64, from: DirectorId, round: u64) {
        let (incarnation, members) =
            (self.incarnation, self.cluster.control_members().cloned().collect());
        let log =
            self.control_log(now_us).map(|log| Box::new(PeerLog { log, incarnation, members }));
        self.out.push(from, StoreMessage::Log(round, log));
    }

    pub(super) fn receive_log(&mut self, round: u64, log: Option<PeerLog>) {
        let Some(at) = self.pending.iter().position(|pending| pending.round == round) else {
            return;
        };
        match &mut self.pending[at].work {
            Work::ReadLogs(_, logs, missing) => {
                logs.peers.extend(log);
                *missing -= 1;
            }
            Work::Contact(purpose, ..) => {
                self.results.push_back(Event::Contacted(*purpose, true));
                self.pending.remove(at);
            }
            Work::Recreate(..) | Work::Merge => {}
        }
    }

    pub(super) fn receive_merged(&mut self, round: u64, is_merged: bool) {
        if let Some(at) = self.pending.iter().position(|pending| pending.round == round) {
            self.pending.remove(at);
            self.results.push_back(Event::Merged(is_merged));
        }
    }

    /// Merges the other director's changes. Returns whether that has succeeded.
    pub(super) fn merge(&mut self, now_us: u64, mut lost: Vec<Superseded>) -> bool {
        if self.without == Some(Without::MergedRevocations) {
            lost.retain(|change| matches!(change, Superseded::Revision(_)));
        }
        let is_merged =
            self.recreate_control_group(now_us, archiving(self.me, lost)).try_recv() == Ok(Ok(()));
        self.milestones.extend(is_merged.then_some(Milestone::Merged));
        is_merged
    }

    fn recreate_control_group(
        &mut self,
        now_us: u64,
        rebuild: Rebuild,
    ) -> oneshot::Receiver<Result<(), String>> {
        let (reply, answer) = oneshot::channel();
        self.handle_input(
            DriverKind::Control,
            Input::Recover(Address::CONTROL, rebuild, reply),
            now_us,
        );
        self.poll(DriverKind::Control, now_us);
        answer
    }

    /// The state of the control group's log, or `None` while the group's driver is blocked.
    fn control_log(&mut self, now_us: u64) -> Option<LogState> {
        let (reply, mut answer) = oneshot::channel();
        self.handle_input(DriverKind::Control, Input::LogEnd(Address::CONTROL, reply), now_us);
        answer.try_recv().ok()
    }
}
