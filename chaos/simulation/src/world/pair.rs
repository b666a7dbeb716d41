//! Submits the operators' take-overs and revocations in a pair, and checks the results of the members' lives.

use holdfast_schema::cluster::{AccessCommand, ControlCommand};
use holdfast_state_store::life::{End, Event as LifeEvent, Recreation};

use super::World;
use super::coverage::CoveragePoint;
use super::rules::Rule;
use super::trace_event::TraceEvent;
use crate::director::store::Milestone;
use crate::plan::cluster;

impl World {
    /// Asks director `id` to take over, unless it sees the other director on the LAN.
    pub(super) fn take_over(&mut self, id: u32) {
        let is_alone = self.lan.threads.get(&id).is_none_or(|thread| thread.view.alive.is_empty());
        let now_us = self.queue.now_us();
        let director = self.director(id);
        let (local_us, may) = (director.clock.local_us(now_us), director.is_running() && is_alone);
        if let Some(process) = director.process.as_mut().filter(|_| may) {
            process.store.live(local_us, Some(LifeEvent::TakeOver));
        }
    }

    /// Removes a token through one director.
    pub(super) fn revoke(&mut self, id: u32, token: u32) {
        let (now_us, name) = (self.queue.now_us(), cluster::token_name(token));
        let director = self.director(id);
        let (local_us, is_running) = (director.clock.local_us(now_us), director.is_running());
        if let Some(process) = director.process.as_mut().filter(|_| is_running) {
            process
                .submit_command(local_us, ControlCommand::Access(AccessCommand::Remove { name }));
        }
    }

    /// A token that one director has revoked, and that is still in force somewhere.
    pub(super) fn surviving_token(&self) -> Option<String> {
        let mut tokens = self
            .processes()
            .flat_map(|(id, p)| p.cluster().access.keys().map(move |name| (id, name)));
        let (id, name) =
            tokens.find(|(_, name)| self.revoked.contains(*name) && !self.has_reverted_disk())?;
        Some(format!("director {id} accepts the revoked token {name}"))
    }

    fn has_reverted_disk(&self) -> bool {
        self.directors.iter().any(|d| d.disks.identity.borrow().was_reverted)
    }

    pub(super) fn check_life(&mut self, id: u32) {
        let tokens = cluster::tokens(&self.plan);
        let Some(process) = &mut self.directors[id as usize - 1].process else { return };
        self.revoked.extend(tokens.filter(|name| !process.cluster().access.contains_key(name)));
        for milestone in std::mem::take(&mut process.store.milestones) {
            let assumes_revert = match &milestone {
                Milestone::Recreated(how) => {
                    self.coverage.reach(CoveragePoint::PairTakeOver, 1);
                    self.record_event(None, TraceEvent::Stage(id, "the only voter"));
                    *how != Recreation::TakeOver
                }
                Milestone::Merged => {
                    self.coverage.reach(CoveragePoint::RevisionSuperseded, 1);
                    false
                }
                Milestone::Stopped(_) => false,
                Milestone::Ended(End::Restart(restart)) => {
                    restart.discards_log && restart.saved.is_none()
                }
                Milestone::Ended(End::Removed(_)) => return self.end_removed(id),
                Milestone::Ended(_) => true,
            };
            if assumes_revert && !self.has_reverted_disk() {
                let description =
                    format!("no disk was reverted, but director {id} reports {milestone:?}");
                self.violate(Rule::Acknowledged, description, None);
            }
        }
    }
}
