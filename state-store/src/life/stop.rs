//! Stops a member in order: hands over each of its votes that a majority would otherwise lack.

use std::time::Duration;

use holdfast_schema::cluster::{ControlCommand, DirectorId, ExtensionCommand, MemberState};

use super::audit::compared_partner;
use super::{Action, CONTACT_TIMEOUT, Facts, Life};
use crate::control::take_over::partner;

/// The time limit for moving the votes.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) enum Stop {
    /// The record lets the leaders replace this voter. It also lets the other director of a pair change active backends
    /// alone, once this director is down.
    Recording,
    HandingOver(Duration),
    Done,
}

impl Stop {
    pub(super) fn deadline(&self) -> Option<Duration> {
        if let Stop::HandingOver(until) = self { Some(*until) } else { None }
    }
}

impl Life {
    pub(super) fn begin_stop(&mut self, facts: &Facts<'_>) {
        if self.stop.is_some() {
            return;
        }
        let (cluster, me) = (&facts.view.cluster, self.run.me);
        let is_other_director = |id: &DirectorId| *id != me && (facts.is_running)(*id);
        let can_act = self.end.is_none()
            && !facts.has_failed
            && cluster.members.keys().any(is_other_director);
        let is_recorded = compared_partner(cluster, me).is_some() || self.is_needed(facts);
        self.stop = Some(Stop::Recording);
        if !can_act {
            self.end_stop(true);
        } else if is_recorded {
            let stop = ControlCommand::Extension(ExtensionCommand::Stop(me, self.run.incarnation));
            self.actions.push(Action::Propose(stop, Some(CONTACT_TIMEOUT)));
        } else {
            self.hand_over(facts);
        }
    }

    pub(super) fn hand_over(&mut self, facts: &Facts<'_>) {
        let (cluster, me) = (&facts.view.cluster, self.run.me);
        let other = partner(cluster, me);
        let serves = other.is_some_and(|other| other.state == MemberState::Active && !other.down);
        if serves {
            self.actions.push(Action::HandOver(cluster.is_bare_pair()));
        }
        if serves || !cluster.is_bare_pair() && cluster.extensions.stopped.contains(&me) {
            self.stop = Some(Stop::HandingOver(facts.now + HAND_OVER_TIMEOUT))
        } else {
            self.end_stop(true)
        }
    }

    pub(super) fn advance_stop(&mut self, facts: &Facts<'_>) {
        let Some(Stop::HandingOver(until)) = self.stop else { return };
        let is_needed = self.is_needed(facts);
        if !is_needed || facts.now >= until || self.end.is_some() {
            self.end_stop(!is_needed);
        }
    }

    /// Whether a group would have no majority without this member.
    fn is_needed(&self, facts: &Facts<'_>) -> bool {
        let me = self.run.me;
        (facts.voters)().iter().any(|set| {
            let others = set.members.iter().filter(|id| **id != me && (facts.is_running)(**id));
            set.members.contains(&me) && 2 * others.count() <= set.count
        })
    }

    fn end_stop(&mut self, is_handed_over: bool) {
        self.stop = Some(Stop::Done);
        self.actions.push(Action::Stopped(is_handed_over));
    }
}
