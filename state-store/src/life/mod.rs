//! Decides a member's life, from the start of its process to its stop, restart or removal. This module does no I/O.
//!
//! The daemon and the simulation both call [`Life::step`] after each [`Event`], after each change of the [`Facts`], and at
//! [`Life::deadline`]. They carry out the returned [`Action`]s, and report each result as an event.
//!
//! A life has these states:
//!
//! - `Joining` begins with each start, and ends when the control group records the boot count. In a pair, the directors
//!   first compare their logs.
//! - `Reverted` begins if the start is refused, or the control replica was re-created. It ends when the member restarts
//!   above the recorded boot count, or the group accepts its new replica.
//! - `Serving` begins when the start is recorded.
//! - `TakingOver` begins at the operator's request. It ends when the member is the only voter, or the other director
//!   has responded.
//! - `Merging` begins when a take-over has superseded this member's changes, and ends when the leader has merged them.
//! - `Stopping` begins when the process is asked to stop. It ends when no majority needs its vote, or after 3 s.
//! - `Restarting` begins if the member's disk or take-over is outdated. The process exits after it has marked what the
//!   next one must discard.
//! - `Removed` begins when the member learns of its removal, or another machine has its identity. It never ends,
//!   because the file `REMOVED` prevents later starts.
//!
//! Each member reports its list of peers in its summary. `roster` derives drains and removals from those lists, and the
//! leader carries them out with the checks of the operator's commands (`admin/roster.rs` in the daemon).

mod audit;
pub mod gather;
mod merge;
mod protocol;
pub mod roster;
mod start;
mod stop;
mod take_over;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{ControlCommand, DirectorId, ExtensionCommand};

pub use self::protocol::*;
use self::{audit::Audit, merge::Merge, start::Start, stop::Stop, take_over::TakeOver};
use crate::control::past;
use crate::history::superseded::Superseded;
use crate::view::View;

/// The stage of a member's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The control group has not recorded this start yet.
    Joining,
    /// The disk seems to have returned to an older state, or the control group has not accepted the replica that
    /// replaces a lost one.
    Reverted,
    /// The member takes part in the cluster.
    Serving,
    /// The member is becoming the only voter of a pair.
    TakingOver,
    /// The member has changes that a take-over has superseded, and that the leader has not merged yet.
    Merging,
    /// The member is handing over its votes.
    Stopping,
    /// The process must restart.
    Restarting,
    /// The member was removed, or another machine has its identity.
    Removed,
}

/// The life of one process.
pub struct Life {
    run: Run,
    /// The view of the last step.
    view: Option<Arc<View>>,
    start: Start,
    /// The generation of the control group in which a new seat was last requested.
    seat_requested_in: Option<u32>,
    lacks_seat: bool,
    audit: Audit,
    take_over: Option<TakeOver>,
    merge: Merge,
    stop: Option<Stop>,
    end: Option<End>,
    actions: Vec<Action>,
}

impl Life {
    /// `superseded` is the content of the last [`Action::Save`] of an earlier process.
    pub fn new(run: Run, superseded: Vec<Superseded>) -> Life {
        Life {
            run,
            view: None,
            start: Start::New,
            seat_requested_in: None,
            lacks_seat: false,
            audit: Audit::default(),
            take_over: None,
            merge: Merge::new(superseded),
            stop: None,
            end: None,
            actions: Vec::new(),
        }
    }

    /// Notes that the replicas of the shards could not be opened. Call this before the first step.
    pub fn forget_replica(&mut self) {
        self.run.replica = None;
    }

    /// The stage of this life.
    pub fn state(&self) -> State {
        match (&self.end, &self.start) {
            (Some(End::Restart(_)), _) => State::Restarting,
            (Some(_), _) => State::Removed,
            _ if self.stop.is_some() => State::Stopping,
            _ if self.take_over.is_some() => State::TakingOver,
            (_, Start::Refused { .. }) => State::Reverted,
            _ if !self.is_recorded() => State::Joining,
            _ if self.lacks_seat => State::Reverted,
            _ if !self.superseded().is_empty() => State::Merging,
            _ => State::Serving,
        }
    }

    /// The reason why this process no longer takes part in the cluster.
    pub fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// The time of the next step, unless an event or a change of the facts comes first.
    pub fn deadline(&self) -> Option<Duration> {
        let take_over = self.take_over.as_ref().and_then(TakeOver::deadline);
        let duties =
            [self.start.deadline(), self.audit.deadline(), self.merge.deadline(), take_over];
        let duties = duties.into_iter().filter(|_| self.end.is_none());
        duties.chain([self.stop.as_ref().and_then(Stop::deadline)]).flatten().min()
    }

    /// Handles an event, if there is one, and returns all that is due.
    pub fn step(&mut self, facts: &Facts<'_>, event: Option<Event>) -> Vec<Action> {
        if self.end.is_none() {
            self.follow_view(facts);
        }
        match event {
            Some(Event::Stop) => self.begin_stop(facts),
            Some(Event::Outcome(ControlCommand::Extension(ExtensionCommand::Stop(id, _)), _))
                if id == self.run.me =>
            {
                self.hand_over(facts);
            }
            Some(event) if self.end.is_none() => self.handle(facts, event),
            _ => {}
        }
        if self.end.is_none() {
            self.advance_start(facts);
            self.advance_audit(facts);
            self.advance_take_over(facts);
            self.advance_merge(facts);
        }
        self.advance_stop(facts);
        std::mem::take(&mut self.actions)
    }

    fn handle(&mut self, facts: &Facts<'_>, event: Event) {
        match event {
            Event::Outcome(ControlCommand::Started { .. }, outcome) => {
                self.on_start_outcome(facts, outcome);
            }
            Event::Outcome(ControlCommand::Extension(_), outcome) => {
                self.on_partner_stopped(outcome);
            }
            Event::Contacted(Purpose::Start, responds) => self.on_partner_met(facts, responds),
            Event::Contacted(_, responds) => self.on_partner_tried(facts, responds),
            Event::Logs(Purpose::Start, logs) => self.on_records(facts, &logs),
            Event::Logs(Purpose::Comparison, logs) => self.compare(facts, &logs),
            Event::Logs(_, logs) => self.on_audit(facts, &logs),
            Event::Probed(is_running) => self.on_probe(facts, is_running),
            Event::Recreated(Recreation::TakeOver, result) => self.on_taken_over(facts, result),
            Event::Recreated(Recreation::ReplaceReverted(_), _) => self.compare_later(facts),
            Event::Merged(is_merged) => self.on_merged(facts, is_merged),
            Event::TakeOver => self.begin_take_over(facts),
            Event::Removed(by) => {
                let known = facts.view.cluster.control_member(by);
                let by = known.map_or_else(|| format!("with ID {by}"), |known| known.name.clone());
                self.finish(End::Removed(format!(
                    "this director was removed from the cluster (reported by director {by}), either with \
                     `holdfast node remove` or because it was declared lost"
                )));
            }
            Event::Outcome(..) | Event::Stop => {}
        }
    }

    /// Reacts to a new generation, and to this member's own record.
    fn follow_view(&mut self, facts: &Facts<'_>) {
        let (old, cluster) = (self.view.replace(facts.view.clone()), &facts.view.cluster);
        if let Some(old) =
            old.filter(|old| old.cluster.control.generation < cluster.control.generation)
        {
            self.follow_take_over(&old, facts.view);
        }
        match cluster.control_member(self.run.me) {
            // Until the local control replica has caught up, its state may predate this director's join.
            None if facts.is_caught_up => {
                self.finish(End::Removed("this director was removed from the cluster".to_owned()));
            }
            // A start that is not recorded yet will be refused, and the conflict is handled then.
            Some(known) if known.incarnation > self.run.incarnation && self.is_recorded() => {
                if known.address == self.run.address {
                    self.restart_after_revert(facts, known.incarnation)
                } else {
                    self.finish(End::Displaced {
                        cause: format!(
                            "another machine started with the identity of this director, at {}",
                            known.address
                        ),
                        remedy: crate::error::REJOIN_HINT.to_owned(),
                    })
                }
            }
            _ => {}
        }
    }

    /// Restarts with a boot count above `recorded`. The replicas are discarded, because they may have forgotten their
    /// votes. The voter of a pair keeps its control log, which may contain changes that must be merged.
    fn restart_after_revert(&mut self, facts: &Facts<'_>, recorded: u64) {
        let (cluster, me) = (&facts.view.cluster, self.run.me);
        let votes = (facts.voters)().iter().any(|set| set.is_control && set.members.contains(&me));
        let keeps_log = votes && cluster.control_members().count() <= 2;
        self.finish(End::Restart(Restart {
            reason: "the data directory has returned to an older state; restarting to fetch the current one",
            boot_count: recorded,
            discards_sessions: true,
            discards_log: !keeps_log && past::replaces_replicas(cluster.format),
            saved: None,
        }));
    }

    fn finish(&mut self, end: End) {
        if self.end.is_none() {
            self.take_over = None;
            self.actions.push(Action::End(end.clone()));
            self.end = Some(end);
        }
    }

    /// The members of the control group, except this one.
    fn others(&self, facts: &Facts<'_>) -> Vec<DirectorId> {
        let members = facts.view.cluster.control_members();
        members.map(|member| member.id).filter(|id| *id != self.run.me).collect()
    }
}
