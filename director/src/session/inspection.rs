//! Gives operators' requests access to sessions from threads other than the workers.
#![forbid(unsafe_code)]

use holdfast_schema::flow::FlowKey;

use super::table::{Lookup, SessionTable};
use super::{Session, Slot};

impl SessionTable {
    /// Takes the selected sessions out of the fast lane, so that workers receive their packets.
    pub(crate) fn pause_fast_lane_where(&self, selected: impl Fn(Slot, &Session<'_>) -> bool) {
        for slot in (0..self.slab.high_water()).map(Slot) {
            if self.fast_lane_status(slot).1 {
                let _guest = self.slab.epochs.guest();
                if self.record(slot).live_version().is_some() && selected(slot, &self.session(slot))
                {
                    self.pause_fast_lane(slot);
                }
            }
        }
    }

    /// Like [`SessionTable::is_in_fast_lane`], for a thread that is not a worker.
    pub fn has_flow_entries(&self, key: &FlowKey) -> bool {
        let _guest = self.slab.epochs.guest();
        self.is_in_fast_lane(key)
    }

    /// Whether a session [is uncommitted](Session::is_uncommitted), although its client may be connected.
    pub fn has_uncommitted_session(&self, key: &FlowKey) -> bool {
        let _guest = self.slab.epochs.guest();
        matches!(self.lookup(key), Lookup::Found(slot, _) if self.session(slot).is_uncommitted() && !self.session(slot).awaits_commit())
    }
}
