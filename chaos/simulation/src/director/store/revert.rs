//! Repairs a director whose disk was reverted to a snapshot.

use holdfast_schema::cluster::{ControlCommand, ControlFormation, DirectorId};
use holdfast_state_store::codec::wire::{Address, LogState};
use holdfast_state_store::simulation::{Input, replacing_reverted};
use tokio::sync::oneshot;

use super::{DriverKind, SimStore};

impl SimStore {
    /// Returns the leader that a `NotLeader` reply named, if that leader is not yet in this director's cluster state.
    pub fn newcomer(&self) -> Option<DirectorId> {
        self.commands.hint.map(|(id, _)| id).filter(|id| id.0 >= self.cluster.next.director)
    }

    /// The state of the control group's log, or `None` while the group's driver is blocked.
    pub fn control_log(&mut self, now_us: u64) -> Option<LogState> {
        let (reply, mut answer) = oneshot::channel();
        self.handle_input(DriverKind::Control, Input::LogEnd(Address::CONTROL, reply), now_us);
        answer.try_recv().ok()
    }

    /// Takes over from the other director of a pair, whose boot count is `incarnation`. Returns whether the take-over
    /// succeeded.
    pub fn replace_reverted(&mut self, now_us: u64, incarnation: u64) -> bool {
        self.recreate_control_group(now_us, replacing_reverted(self.me, incarnation))
    }

    /// Asks the cluster to record the ID of a re-created control replica. Also forces a restart if this director's boot
    /// count is higher in the cluster state than on its own disk.
    pub(super) fn repair_revert(&mut self, now_us: u64) {
        let (director, replica) = (self.me, self.states[0].replica());
        if self.cluster.control.replica(director) != replica && self.commands.is_empty() {
            self.submit_command(
                now_us,
                ControlCommand::TakeSeat { director, seat: ControlFormation::seat(replica) },
            );
        }
        let recorded = self.cluster.members[&director].incarnation;
        if self.start_recorded && recorded > self.disks.identity.borrow().incarnation {
            self.restart_after_revert(recorded);
        }
    }

    /// Forces a restart. The next start uses a boot count above `recorded`, and creates new replicas.
    pub fn restart_after_revert(&mut self, recorded: u64) {
        let mut identity = self.disks.identity.borrow_mut();
        identity.incarnation = identity.incarnation.max(recorded);
        identity.lost_log |= self.cluster.members.len() > 2;
        self.failed
            .get_or_insert((DriverKind::Sessions, "the cluster has recorded a later start".into()));
    }
}
