//! Combines a director's two roles for young sessions: the director registers its own sessions with their witnesses,
//! and is a witness for other directors.
//!
//! This module coordinates the [`Registrar`], the [`WitnessStore`] and the session table. The caller supplies the time
//! and delivers the messages.

use std::sync::Arc;

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionRecord, SessionSink};
use parking_lot::{Mutex, RwLock};

use super::answer::{local_answer, local_answer_by_ack};
use super::{
    AckTag, Answer, Orphan, Recipients, Registrar, RegistrarStats, WitnessAssignment,
    WitnessLookup, WitnessStats, WitnessStore, bucket_of,
};
use crate::codec::wire::{Lookup, Register, Registration};

/// Maximum number of orphans (established young sessions whose owners are gone) that one call hands to their shards.
const HANDOVER_BATCH: usize = 16;

/// The registrar, the witness store and the assignment of witnesses. Times are milliseconds of any monotonic clock.
pub struct Roles {
    registrar: Mutex<Registrar>,
    witness_store: Arc<Mutex<WitnessStore>>,
    assignment: RwLock<Option<WitnessAssignment>>,
}

impl Roles {
    /// Creates the state for one boot of a director. Without `cluster`, there are no witnesses until the first
    /// membership update.
    pub fn new(
        registrar: Registrar,
        witness_store: WitnessStore,
        cluster: Option<&ClusterState>,
    ) -> Roles {
        Roles {
            registrar: Mutex::new(registrar),
            witness_store: Arc::new(Mutex::new(witness_store)),
            assignment: RwLock::new(cluster.map(WitnessAssignment::of)),
        }
    }

    /// The witness store, which holds the young sessions of other directors. It is notified when a session has been
    /// replicated.
    pub fn witness_store(&self) -> &Arc<Mutex<WitnessStore>> {
        &self.witness_store
    }

    /// The registrar, which queues this director's sessions for their witnesses.
    pub fn registrar(&self) -> &Mutex<Registrar> {
        &self.registrar
    }

    /// Applies the last committed membership.
    pub fn set_membership(&self, now_ms: u64, cluster: &ClusterState) {
        // Update the witness store first. After a membership change, the witness must not answer authoritatively that a
        // session does not exist merely because it was in sync before the change.
        self.witness_store.lock().set_membership(cluster);
        match &mut *self.assignment.write() {
            Some(assignment) => assignment.update(now_ms, cluster),
            none => *none = Some(WitnessAssignment::of(cluster)),
        }
        self.registrar.lock().set_membership(now_ms, cluster);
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

    /// Looks up a key in this director's witness store. A session whose listener or backend was removed has ended,
    /// although no registration reports that, so the witness forgets it.
    pub fn find(
        &self,
        now_ms: u64,
        (bucket, key): (Bucket, &FlowKey),
        is_removed: impl Fn(&SessionRecord) -> bool,
    ) -> WitnessLookup {
        let found = self.witness_store.lock().find(now_ms, bucket, key);
        match found {
            WitnessLookup::Session(record) if is_removed(&record) => {
                let mut witness_store = self.witness_store.lock();
                witness_store.forget(&record.key, &record.incarnation);
                witness_store.find(now_ms, bucket, key)
            }
            found => found,
        }
    }

    /// Answers a lookup from the witness store and the session table. The requester expects this director to hold
    /// certain sessions of the shard. `is_complete` states whether `table` has them all.
    pub fn answer(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        Lookup { key, shard, .. }: &Lookup,
        table: &dyn SessionSink,
        is_complete: bool,
    ) -> Answer {
        let witnessed =
            self.find(now_ms, (bucket_of(cluster, key), key), |record| table.is_removed(record));
        if let Some(tag) = AckTag::from_wire(*shard) {
            let duplicate = self.witness_store.lock().find_duplicate(now_ms, key, tag);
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
        let duplicates: Vec<SessionRecord> = {
            let mut witness_store = self.witness_store.lock();
            records
                .iter()
                .filter_map(|local_session| witness_store.duplicate_of(now_ms, local_session))
                .collect()
        };
        if let Some(table) = table {
            duplicates.iter().for_each(|first| table.duplicate_found(first));
        }
        let mut registrar = self.registrar.lock();
        records.iter().for_each(|record| registrar.on_opened(now_ms, record));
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
        records.iter().for_each(|record| registrar.queue_walked(now_ms, record));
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

    /// Returns established sessions whose owners are gone, so that the caller can propose them to their shards. They
    /// must be replicated because the next membership change reassigns their witnesses, and no owner would register
    /// them with the new witnesses. A session is returned repeatedly until its shard has it.
    pub fn orphans(&self, now_ms: u64, table: Option<&dyn SessionSink>) -> Vec<SessionRecord> {
        let orphans = self.witness_store.lock().orphans(now_ms, HANDOVER_BATCH);
        let mut due = Vec::with_capacity(orphans.len());
        for Orphan { record, is_retry } in orphans {
            let known = table.and_then(|table| table.find(&record.key).session());
            // The session table has the session, so the witness's copy is not needed. Either the session was replicated
            // before it was registered with this witness, or this director now forwards and replicates it.
            if is_retry && known.is_some_and(|known| known.incarnation == record.incarnation) {
                self.witness_store.lock().forget(&record.key, &record.incarnation);
            } else {
                due.push(record);
            }
        }
        due
    }

    /// Handles a batch of young sessions from another director. Returns the replies and their recipients.
    pub fn register(
        &self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        table: Option<&dyn SessionSink>,
    ) -> Vec<(DirectorId, Registration)> {
        let known = |record: &SessionRecord| table?.find(&record.key).session();
        let local_sessions: Vec<Option<SessionRecord>> = batch.records.iter().map(known).collect();
        let records = batch.records.clone();
        let actions = self.witness_store.lock().register(now_ms, from, batch, &local_sessions);
        if let Some(table) = table {
            table.registered(&records);
            actions.adopt.iter().for_each(|duplicate| table.duplicate_found(duplicate));
        }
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

    /// Statistics of the registrar and of the witness store.
    pub fn stats(&self, now_ms: u64) -> (RegistrarStats, WitnessStats) {
        (self.registrar.lock().stats(), self.witness_store.lock().stats(now_ms))
    }
}
