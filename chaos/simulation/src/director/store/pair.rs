//! Performs this director's take-overs in a pair, and reacts when the other director takes over.

use holdfast_state_store::codec::wire::Address;
use holdfast_state_store::history::superseded::{self, Superseded};
use holdfast_state_store::simulation::{Input, Rebuild, View, archiving, taking_over};
use tokio::sync::oneshot;

use super::{DriverKind, SimStore};

impl SimStore {
    /// Makes this director the only voter. Returns whether it succeeded.
    pub fn take_over(&mut self, now_us: u64) -> bool {
        self.recreate_control_group(now_us, taking_over(self.me))
    }

    /// Adds the other director's superseded revisions to the history. Returns whether it succeeded.
    pub fn archive(&mut self, now_us: u64, lost: Vec<Superseded>) -> bool {
        self.recreate_control_group(now_us, archiving(self.me, lost))
    }

    pub(super) fn recreate_control_group(&mut self, now_us: u64, rebuild: Rebuild) -> bool {
        let (reply, mut answer) = oneshot::channel();
        let input = Input::Recover(Address::CONTROL, rebuild, reply);
        self.handle_input(DriverKind::Control, input, now_us);
        self.poll(DriverKind::Control, now_us);
        answer.try_recv() == Ok(Ok(()))
    }

    /// Handles the first cluster state that arrives from a newer generation of the control group.
    pub(super) fn follow_take_over(&mut self, old: &View, new: &View) {
        self.superseded.extend(superseded::superseded(&old.history, &new.history));
        let (identity, known) = (self.disks.identity.borrow(), &new.cluster.members[&self.me]);
        let keeps_sessions = known.replica.0 == identity.replica;
        if self.start_recorded && (known.incarnation < identity.incarnation || !keeps_sessions) {
            let kind = if keeps_sessions { DriverKind::Control } else { DriverKind::Sessions };
            self.failed.get_or_insert((kind, "the take-over has no record of this start".into()));
        }
    }
}
