//! Combines a director's two roles for young sessions: the director registers its own sessions with their witnesses,
//! and is a witness for other directors.
//!
//! This module coordinates the [`Registrar`], the [`Witness`] and the session table. The caller supplies the time
//! and delivers the messages.

use std::sync::atomic::AtomicBool;

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionRecord, SessionSink};
use parking_lot::{Mutex, RwLock};

use super::answer::{local_answer, local_answer_by_ack};
use super::protection::Protector;
use super::{
    AckTag, Answer, Recipients, Registrar, RegistrarStats, Witness, WitnessAssignment,
    WitnessLookup, WitnessStats, bucket_of,
};
use crate::codec::wire::{Lookup, Register, Registration};

/// The registrar, the witness and the assignment of witnesses. Times are milliseconds of any monotonic clock.
pub struct Roles {
    registrar: Mutex<Registrar>,
    pub(super) witness: Witness,
    pub(super) protector: Mutex<Protector>,
    pub(super) is_stopping: AtomicBool,
    assignment: RwLock<Option<WitnessAssignment>>,
}

impl Roles {
    /// Creates the state for one boot of a director. Without `cluster`, there are no witnesses until the first
    /// membership update.
    pub fn new(registrar: Registrar, witness: Witness, cluster: Option<&ClusterState>) -> Roles {
        Roles {
            registrar: Mutex::new(registrar),
            protector: Mutex::new(Protector::new(witness.me)),
            is_stopping: AtomicBool::new(false),
            witness,
            assignment: RwLock::new(cluster.map(WitnessAssignment::of)),
        }
    }

    /// The registrar, which queues this director's sessions for their witnesses.
    pub fn registrar(&self) -> &Mutex<Registrar> {
        &self.registrar
    }

    /// Applies the last committed membership.
    pub fn set_membership(&self, now_ms: u64, cluster: &ClusterState) {
        // Update the witness first. After a membership change, the witness must not answer authoritatively that a
        // session does not exist merely because it was in sync before the change.
        self.witness.set_membership(cluster);
        match &mut *self.assignment.write() {
            Some(assignment) => assignment.update(now_ms, cluster),
            none => *none = Some(WitnessAssignment::of(cluster)),
        }
        self.registrar.lock().set_membership(now_ms, cluster);
        self.protector.lock().set_membership(cluster);
    }

    /// Calls `read` with the assignment of witnesses. Returns `None` if no membership is known yet.
    pub fn with_assignment<T>(&self, read: impl FnOnce(&WitnessAssignment) -> T) -> Option<T> {
        self.assignment.read().as_ref().map(read)
    }

    /// Selects the directors to query for a session.
    pub fn recipients(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        key: &FlowKey,
        leader: Option<DirectorId>,
        unchanged: bool,
    ) -> Option<Recipients> {
        self.with_assignment(|assignment| {
            Recipients::select(cluster, assignment, now_ms, key, leader, unchanged)
        })
    }

    /// Answers a lookup from the session table, including its copies. The requester expects this director to hold
    /// certain sessions of the shard. `is_complete` states whether `table` has them all.
    pub fn answer(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        Lookup { key, shard, .. }: &Lookup,
        table: &dyn SessionSink,
        is_complete: bool,
    ) -> Answer {
        let witnessed = match table.copies() {
            Some(copies) => self.witness.find(now_ms, copies, bucket_of(cluster, key), key),
            None => WitnessLookup::Absent { authority: false },
        };
        if let Some(tag) = AckTag::from_wire(*shard) {
            let duplicate = self.witness.find_duplicate(now_ms, key, tag);
            return local_answer_by_ack(witnessed, table.find(key), duplicate, tag);
        }
        match local_answer(witnessed, table.find(key)) {
            Answer::NotFound { .. } if !is_complete => Answer::Unknown,
            answer => answer,
        }
    }

    /// Registers sessions that were opened on this director. If other directors have registered duplicates (sessions
    /// for the same connections), notifies the session table and returns the duplicates.
    pub fn on_opened(
        &self,
        now_ms: u64,
        records: &[SessionRecord],
        table: Option<&dyn SessionSink>,
    ) -> Vec<SessionRecord> {
        let duplicate = |local| self.witness.duplicate_of(table?.copies()?, local);
        let duplicates: Vec<SessionRecord> = records.iter().filter_map(duplicate).collect();
        if let Some(table) = table {
            for first in duplicates.iter() {
                table.duplicate_found(first);
            }
        }
        let mut registrar = self.registrar.lock();
        for record in records.iter() {
            registrar.on_opened(now_ms, record);
        }
        duplicates
    }

    /// Begins a walk (a scan of all young sessions, to register them again) if one is due, and returns whether it did.
    pub fn begin_walk_if_due(&self, now_ms: u64) -> bool {
        let mut registrar = self.registrar.lock();
        let due = registrar.is_walk_due(now_ms);
        if due {
            registrar.begin_walk(now_ms);
        }
        due
    }

    /// The number of records that the walk may add now, or `None` if the walk is no longer needed.
    pub fn walk_capacity(&self) -> Option<usize> {
        let registrar = self.registrar.lock();
        registrar.is_walking().then(|| registrar.walk_capacity())
    }

    /// Queues the sessions that the walk has found. `complete` marks the end of the walk.
    pub fn on_walked(&self, now_ms: u64, records: &[SessionRecord], complete: bool) {
        let mut registrar = self.registrar.lock();
        for record in records.iter() {
            registrar.queue_walked(now_ms, record);
        }
        if complete {
            registrar.end_walk();
        }
    }

    /// Returns the batches to send now. `behind` means that there may be new sessions that have not been passed in yet.
    /// Nothing is sent to a witness while the link to it is congested.
    pub fn batches(
        &self,
        now_ms: u64,
        behind: bool,
        congested: impl Fn(DirectorId) -> bool,
    ) -> Vec<(DirectorId, Register)> {
        let mut registrar = self.registrar.lock();
        registrar.set_behind(behind);
        registrar.pause_congested(now_ms, congested);
        registrar.tick(now_ms)
    }

    /// Returns the membership epoch, if this director has received the young sessions of all others in that epoch.
    pub fn resynced_epoch(&self) -> Option<u64> {
        self.witness.resynced_epoch()
    }

    /// Passes the live owners and their completed resyncs to the session table, which ends or inherits copies accordingly.
    pub fn report_owners(&self, table: Option<&dyn SessionSink>) {
        if let Some(copies) = table.and_then(SessionSink::copies) {
            copies.set_resyncs(self.witness.resyncs());
        }
    }

    /// Handles a batch of young sessions from another director. Returns the replies and their recipients.
    pub fn register(
        &self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        table: Option<&dyn SessionSink>,
    ) -> Vec<(DirectorId, Registration)> {
        // A batch that arrives before the table exists counts as missed, so a resync follows.
        let Some((table, copies)) = table.zip(table.and_then(SessionSink::copies)) else {
            return Vec::new();
        };
        let find_local = |key: &FlowKey| table.find(key).session();
        let actions = self.witness.register(now_ms, from, &batch, copies, find_local);
        table.registered(&batch.records);
        actions.adopt.iter().for_each(|duplicate| table.duplicate_found(duplicate));
        actions.replies
    }

    /// Handles a witness's reply to a registration.
    pub fn on_reply(
        &self,
        now_ms: u64,
        from: DirectorId,
        reply: &Registration,
        table: Option<&dyn SessionSink>,
    ) {
        if let Some(before) = reply.resync {
            self.registrar.lock().request_resync(now_ms, from, before);
        }
        if let Some(table) = table {
            reply.duplicates.iter().for_each(|first| table.duplicate_found(first));
        }
    }

    /// Statistics of the registrar and of the witness.
    pub fn stats(
        &self,
        now_ms: u64,
        table: Option<&dyn SessionSink>,
    ) -> (RegistrarStats, WitnessStats) {
        let witness =
            table.and_then(SessionSink::copies).map(|copies| self.witness.stats(now_ms, copies));
        (self.registrar.lock().stats(), witness.unwrap_or_default())
    }
}
