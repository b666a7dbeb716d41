//! Runs the operators' take-overs in a pair, and passes superseded revisions to the leader.

use holdfast_state_store::control::continuity::{Continuity, compare, is_outvoted};

use super::World;
use super::coverage::CoveragePoint;
use super::rules::Rule;
use super::trace_event::TraceEvent;

impl World {
    /// Makes director `id` take over, unless it can see that the other director is alive.
    pub(super) fn take_over(&mut self, id: u32) {
        let (now_us, other) = (self.queue.now_us(), 3 - id);
        let responds = self.peers.is_connected(id, other) && self.director(other).is_running();
        let is_alive =
            responds || self.lan.threads.get(&id).is_some_and(|t| !t.view.alive.is_empty());
        let director = self.director(id);
        let (local_us, may) = (director.clock.local_us(now_us), director.is_running() && !is_alive);
        if may && director.process.as_mut().is_some_and(|p| p.store.take_over(local_us)) {
            self.coverage.reach(CoveragePoint::PairTakeOver, 1);
            self.record_event(None, TraceEvent::Stage(id, "the only voter"));
        }
    }

    /// Compares the control logs of a pair after a start. Returns whether Raft messages may pass.
    pub(super) fn verify_logs(&mut self, ids: [u32; 2]) -> bool {
        if ids
            .iter()
            .all(|id| self.director(*id).process.as_ref().is_none_or(|p| p.store.is_verified))
        {
            return true;
        }
        let now_us = self.queue.now_us();
        let read = |id| {
            let director = Some(self.director(id)).filter(|director| director.is_running())?;
            let (local_us, process) = (director.clock.local_us(now_us), director.process.as_mut()?);
            Some((id, local_us, process.incarnation, process.store.control_log(local_us)?))
        };
        let [Some(a), Some(b)] = ids.map(read) else { return false };
        for ((id, local_us, _, own), (other, _, incarnation, log)) in [(&a, &b), (&b, &a)] {
            let Some(process) = &mut self.director(*id).process else { continue };
            let verdict = compare(own, log);
            process.store.is_verified = verdict == Continuity::Intact;
            if verdict == Continuity::Broken
                && process.store.replace_reverted(*local_us, *incarnation)
            {
                self.coverage.reach(CoveragePoint::PairTakeOver, 1);
                self.record_event(None, TraceEvent::Stage(*id, "the only voter"));
                if !self.directors.iter().any(|d| d.disks.identity.borrow().was_reverted) {
                    self.violate(
                        Rule::Acknowledged,
                        format!("director {other} counts as reverted: {own:?}, {log:?}"),
                        None,
                    );
                }
            }
        }
        compare(&a.3, &b.3) == Continuity::Intact
    }

    /// Makes a director discard its control log if that log has diverged from the logs of a majority.
    pub(super) fn audit_log(&mut self, id: u32) {
        let (now_us, members) = (self.queue.now_us(), self.plan.directors);
        let mut read = |other| {
            let is_connected = other == id || self.peers.is_connected(id, other);
            let director = Some(self.director(other)).filter(|d| is_connected && d.is_running())?;
            director.process.as_mut()?.store.control_log(director.clock.local_us(now_us))
        };
        let Some(own) = read(id) else { return };
        let logs: Vec<_> = (1..=members).filter_map(read).collect();
        if is_outvoted(&own, &logs, members as usize) {
            if !self.directors.iter().any(|d| d.disks.identity.borrow().was_reverted) {
                self.violate(
                    Rule::Acknowledged,
                    format!("director {id} is outvoted: {logs:?}"),
                    None,
                );
            }
            self.director(id).process.iter_mut().for_each(|p| p.store.restart_after_revert(0));
        }
    }

    /// Makes the other director of the pair archive the superseded revisions of director `id`.
    pub(super) fn archive_superseded(&mut self, id: u32) {
        let lost = self.director(id).process.as_ref().map(|p| p.store.superseded.clone());
        let Some(lost) = lost.filter(|lost| !lost.is_empty()) else { return };
        let (now_us, is_connected) = (self.queue.now_us(), self.peers.is_connected(1, 2));
        let mut leaders = self.directors.iter_mut().filter(|d| is_connected && d.is_running());
        let is_archived = leaders.any(|director| {
            let local_us = director.clock.local_us(now_us);
            let leader = director.process.as_mut().filter(|p| p.store.leads_control());
            leader.is_some_and(|leader| leader.store.archive(local_us, lost.clone()))
        });
        if let Some(process) = self.director(id).process.as_mut().filter(|_| is_archived) {
            process.store.superseded.clear();
            self.coverage.reach(CoveragePoint::RevisionSuperseded, 1);
        }
    }
}
