//! Finds out which directors have a client's session, either in their session table or as a witness.

use holdfast_director::session::{Lookup, Session};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;

use super::World;
use super::losses::{client, is_open};
use super::trace::FlowId;
use crate::director::Director;

impl World {
    /// The ordinary session that director `id` has for this key.
    pub(super) fn session_at(&self, id: u32, key: &FlowKey) -> Option<Session<'_>> {
        let table = &self.process(id)?.table;
        let Lookup::Found(slot, _) = table.lookup(key) else { return None };
        Some(table.session(slot))
    }

    /// Whether any process still has an earlier session, open or closed, of a client socket that is now being reused.
    pub(super) fn has_lingering_session(&self, flow: FlowId) -> bool {
        let mut processes = self.directors.iter().filter_map(|d| d.process.as_deref());
        processes.any(|process| {
            let mut found = false;
            process.table.inspection().for_each(0, |record, _| found |= client(record) == flow);
            found
        })
    }

    /// Whether any process has an open, unexpired session of this client socket, in its table or as a witness.
    pub(super) fn is_known(&self, flow: FlowId) -> bool {
        self.directors.iter().any(|director| self.is_known_at(director, flow, is_open))
    }

    /// Whether `director` has a usable session that satisfies `predicate`. Only the latest connection from the client
    /// socket `flow` is considered.
    pub(super) fn is_known_at(
        &self,
        director: &Director,
        flow: FlowId,
        predicate: impl Fn(&SessionRecord) -> bool,
    ) -> bool {
        let now_us = self.queue.now_us();
        let mut known = false;
        if let Some(process) = director.process.as_deref() {
            let is_match = |record: &SessionRecord| {
                client(record) == flow
                    && predicate(record)
                    && self.oracle.is_usable(flow, record)
                    && self.oracle.is_latest_connection(flow, record)
            };
            let local_ms = director.clock.local_us(now_us) / 1_000;
            process.table.inspection().for_each(local_ms, |record, _| known |= is_match(record));
            known = known || process.young.records().iter().any(|(record, _)| is_match(record));
        }
        known
    }
}
