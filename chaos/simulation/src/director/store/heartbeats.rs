//! Sends the heartbeats between members, and lets the control leader declare members down or up.

use holdfast_schema::cluster::{ControlCommand, DirectorId};
use holdfast_state_store::liveness::{CommittedMember, Liveness, Verdict};

use super::SimStore;
use crate::director::message::Message;

const INTERVAL_US: u64 = 100_000;
const SILENT_MS: u64 = 1_000;

pub(super) fn is_running(liveness: &Liveness, now_ms: u64, id: DirectorId) -> bool {
    liveness.last_heartbeat(now_ms, id).is_some_and(|(age_ms, _)| age_ms < SILENT_MS)
}

impl SimStore {
    /// Whether a member's heartbeats arrive.
    pub fn is_running(&self, now_ms: u64, id: DirectorId) -> bool {
        is_running(&self.liveness, now_ms, id)
    }

    pub(super) fn track_members(&mut self, now_us: u64) {
        let members = self.cluster.control_members().map(|m| CommittedMember {
            director: m.id,
            incarnation: m.incarnation,
            down: m.down,
        });
        self.liveness.set_members(now_us / 1_000, members);
    }

    /// The members to which this one connects.
    pub fn peers(&self) -> impl Iterator<Item = DirectorId> + use<'_> {
        let is_new = |id: &DirectorId| {
            *id >= self.cluster.first_unknown_director()
                && self.cluster.control_member(*id).is_none()
        };
        let known = self.cluster.control_members().map(|member| member.id);
        known.chain(self.reported.iter().copied().filter(is_new)).filter(|id| *id != self.me)
    }

    /// Sends the heartbeats, if they are due. Idle Raft groups become quiescent while the cluster is
    /// *steady*: all members are up and in contact.
    pub fn send_heartbeats(&mut self, now_us: u64, out: &mut Vec<(DirectorId, Message)>) {
        if now_us < self.heartbeat_us || !self.is_start_recorded() {
            return;
        }
        let now_ms = now_us / 1_000;
        self.heartbeat_us = now_us + INTERVAL_US;
        self.liveness.advance(now_ms);
        self.set_steady(now_us, self.liveness.is_steady(now_ms));
        let (incarnation, views) = (self.incarnation, self.liveness.views(now_ms));
        let heartbeat = Message::Heartbeat { incarnation, sequence: now_ms, views };
        out.extend(self.peers().map(|to| (to, heartbeat.clone())));
    }

    /// Proposes the changes of the members' liveness, if this member leads the control group.
    pub fn declare_liveness(&mut self, now_us: u64) {
        let changes = self.leads_control().then(|| self.liveness.evaluate(now_us / 1_000));
        for change in changes.into_iter().flatten() {
            let command = ControlCommand::SetDown {
                director: change.director,
                incarnation: change.incarnation,
                down: change.verdict == Verdict::Down,
            };
            self.submit_command(now_us, command);
        }
    }
}
