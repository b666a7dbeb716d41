//! Follows the other director's take-over, and has the leader merge the changes that only this director had.

use std::time::Duration;

use holdfast_schema::cluster::ClusterState;

use super::start::Start;
use super::{Action, End, Facts, Life, MERGE_TIMEOUT, Restart};
use crate::control::merge;
use crate::history::superseded::{self, Superseded};
use crate::view::View;

pub(super) struct Merge {
    superseded: Vec<Superseded>,
    /// The number of changes in the request under way.
    sent: Option<usize>,
    retry_at: Option<Duration>,
}

impl Merge {
    pub(super) fn new(superseded: Vec<Superseded>) -> Merge {
        Merge { superseded, sent: None, retry_at: None }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }
}

impl Life {
    /// The changes that a take-over has superseded, and that the leader has not merged yet.
    pub fn superseded(&self) -> &[Superseded] {
        &self.merge.superseded
    }

    /// `old` is the last view before a take-over, and `new` is the first view of the new generation.
    pub(super) fn follow_take_over(&mut self, old: &View, new: &View) {
        let (me, control) = (self.run.me, &new.cluster.control);
        let mut lost = superseded::superseded(&old.history, &new.history);
        let is_merge =
            control.generation == old.cluster.control.generation + superseded::MERGE_STEP;
        if !is_merge && control.first != control.replica(me) && old.cluster.is_bare_pair() {
            let state = |view: &View| ClusterState {
                ca_key: view.ca_key.clone(),
                ..view.cluster.as_ref().clone()
            };
            let changes = merge::changes(&state(old), &state(new));
            lost.extend(changes.into_iter().map(|change| Superseded::Item(change.into())));
        }
        if !lost.is_empty() {
            self.merge.superseded.extend(lost);
            self.actions.push(Action::Save(self.merge.superseded.clone()));
        }
        let Some(known) = new.cluster.members.get(&me) else { return };
        // The replica ID may date from before the take-over.
        let discards_sessions = Some(known.replica) != self.run.replica;
        if (known.incarnation < self.run.incarnation || discards_sessions)
            && matches!(self.start, Start::Recorded(generation) if generation < control.generation)
        {
            self.finish(End::Restart(Restart {
                reason: "the other director has taken over, and has no record of this start",
                boot_count: 0,
                discards_sessions,
                discards_log: false,
                saved: None,
            }));
        }
    }

    pub(super) fn advance_merge(&mut self, facts: &Facts<'_>) {
        let merge = &mut self.merge;
        merge.retry_at.take_if(|at| facts.now >= *at);
        let is_due =
            !merge.superseded.is_empty() && merge.sent.is_none() && merge.retry_at.is_none();
        if let Some(leader) = facts.leader.filter(|_| is_due && facts.view.cluster.is_bare_pair()) {
            merge.sent = Some(merge.superseded.len());
            self.actions.push(Action::Merge(leader, merge.superseded.clone()));
        }
    }

    pub(super) fn on_merged(&mut self, facts: &Facts<'_>, is_merged: bool) {
        let merge = &mut self.merge;
        match merge.sent.take().filter(|_| is_merged) {
            Some(sent) => {
                merge.superseded.drain(..sent);
                self.actions.push(Action::Save(merge.superseded.clone()));
            }
            None => merge.retry_at = Some(facts.now + MERGE_TIMEOUT),
        }
    }
}
