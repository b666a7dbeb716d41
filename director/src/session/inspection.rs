//! Gives operators' requests access to sessions from threads other than the workers.
#![forbid(unsafe_code)]

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionRecord, SessionSink};

use super::Slot;
use super::storage::record::TIME_BASE_MS;
use super::table::{Lookup, SessionTable};

/// Reads sessions for operators and tests, from threads other than the workers.
#[derive(Clone, Copy)]
pub struct Inspection<'t> {
    pub(super) table: &'t SessionTable,
}

impl Inspection<'_> {
    /// Whether a session [is uncommitted](super::Session::is_uncommitted), although its client may be connected.
    pub fn has_uncommitted_session(self, key: &FlowKey) -> bool {
        let _guest = self.table.slab.epochs.guest();
        matches!(self.table.lookup(key), Lookup::Found(slot, _) if self.table.session(slot).is_uncommitted() && !self.table.session(slot).awaits_commit())
    }

    /// Calls `visit` with each session's record and with a flag that is true if the store is known to have the session.
    /// This function serves operators' requests. It runs concurrently with other threads and skips records that change
    /// while being read.
    pub fn for_each(self, now_ms: u64, mut visit: impl FnMut(&SessionRecord, bool)) {
        self.for_each_seen(now_ms, |record, acknowledged, _| visit(record, acknowledged));
    }

    /// Like `for_each`, but reads a session only if `selects` accepts its listener and backend.
    pub fn for_each_of(
        self,
        now_ms: u64,
        selects: impl Fn(ListenerId, BackendId) -> bool,
        mut visit: impl FnMut(&SessionRecord),
    ) {
        let slots = (0..self.table.slab.high_water()).map(Slot).filter(|slot| {
            let session = self.table.session(*slot);
            selects(session.listener(), session.backend())
        });
        self.visit_slots(slots, now_ms, |record, _, _| visit(record));
    }

    /// Like `for_each`, but also passes the number of milliseconds since this director last saw a packet from the
    /// client, or `None` if it never saw one.
    pub fn for_each_seen(self, now_ms: u64, visit: impl FnMut(&SessionRecord, bool, Option<u32>)) {
        self.visit_slots((0..self.table.slab.high_water()).map(Slot), now_ms, visit);
    }

    /// Calls `visit` for each open session of another director that this table could continue. A witness's copies are
    /// included, because they are not inherited without a majority.
    pub fn for_each_held_for(self, owner: DirectorId, mut visit: impl FnMut(Bucket, BackendId)) {
        for slot in (0..self.table.slab.high_water()).map(Slot) {
            let record = self.table.record(slot);
            let Some(version) = record.live_version() else { continue };
            let state = record.state();
            if record.owner() != owner || !state.flags().is_ongoing() || state.is_expiring() {
                continue;
            }
            let has_session = || {
                let key = record.describe(self.table.now()).key;
                self.table.find(&key).session().is_some()
            };
            let is_held = if state.is_copy() { !has_session() } else { !state.is_detached() };
            let bucket = record.bucket();
            let backend = self.table.session(slot).backend();
            if is_held && record.is_unchanged(version) {
                visit(bucket, backend);
            }
        }
    }

    /// The number of open sessions that this director has adopted from a departed director, for the selected backends.
    pub fn adopted_from(self, owner: DirectorId, selects: impl Fn(BackendId) -> bool) -> u64 {
        let counts = self.table.counts.adopted_from.lock();
        let selected = counts.iter().filter(|((from, to), _)| *from == owner && selects(*to));
        selected.map(|(_, count)| count).sum()
    }

    /// Resets [`Inspection::adopted_from`] for all directors that `keeps` rejects.
    pub fn retain_adoptions(self, keeps: impl Fn(DirectorId) -> bool) {
        self.table.counts.adopted_from.lock().retain(|(owner, _), _| keeps(*owner));
    }

    /// Whether this director has adopted a session, and the store has not told the other directors yet.
    pub fn has_unconfirmed_adoptions(self) -> bool {
        let mut records =
            (0..self.table.slab.high_water()).map(|slot| self.table.record(Slot(slot)));
        records.any(|record| {
            let state = record.state();
            record.live_version().is_some()
                && state.is_adoption_unconfirmed()
                && state.flags().is_ongoing()
        })
    }

    fn visit_slots(
        self,
        slots: impl Iterator<Item = Slot>,
        now_ms: u64,
        mut visit: impl FnMut(&SessionRecord, bool, Option<u32>),
    ) {
        for slot in slots {
            let record = self.table.record(slot);
            let Some(version) = record.live_version() else { continue };
            self.table.flow_entries().collect_activity(record);
            let now = now_ms + TIME_BASE_MS;
            let description = record.describe(now);
            let seen = record.local_client_age(now);
            let state = record.state();
            if record.is_unchanged(version) && !state.is_detached() {
                visit(&description, state.is_stored(), seen);
            }
        }
    }
}
