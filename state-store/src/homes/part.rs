//! A director's two roles for young sessions: it registers its own with their witnesses, and is a witness for others.
//!
//! This module coordinates the [`Saying`], the [`Keeper`] and the session table. The caller
//! supplies the time and delivers the messages.

use std::sync::Arc;

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Known, SessionRecord, SessionSink};
use parking_lot::{Mutex, RwLock};

use super::{
    AckTag, Answer, Homes, Keeper, KeeperStats, Kept, Orphan, Saying, SayingStats, Whom,
    known_by_ack,
};
use crate::codec::wire::{Register, Registration};

/// Maximum number of orphaned sessions that are handed to their shards per call.
const HANDED_OVER: usize = 16;

/// The registrar, the witness store and the assignment of witnesses. Times are milliseconds of any monotonic clock.
pub struct Part {
    saying: Mutex<Saying>,
    keeping: Arc<Mutex<Keeper>>,
    homes: RwLock<Option<Homes>>,
}

impl Part {
    /// Creates the state for one boot of a director. Without `cluster`, there are no witnesses until the first
    /// membership update.
    pub fn new(saying: Saying, keeper: Keeper, cluster: Option<&ClusterState>) -> Part {
        Part {
            saying: Mutex::new(saying),
            keeping: Arc::new(Mutex::new(keeper)),
            homes: RwLock::new(cluster.map(Homes::of)),
        }
    }

    /// The witness store. It is notified of the sessions that the replicated store applies.
    pub fn keeping(&self) -> &Arc<Mutex<Keeper>> {
        &self.keeping
    }

    /// The registrar, which queues this director's sessions for their witnesses.
    pub fn saying(&self) -> &Mutex<Saying> {
        &self.saying
    }

    /// Applies the last committed membership.
    pub fn membership(&self, now_ms: u64, cluster: &ClusterState) {
        // Update the witness store first: it must not deny in the new epoch based on confirmations from the old one.
        self.keeping.lock().membership(cluster);
        match &mut *self.homes.write() {
            Some(homes) => homes.change(now_ms, cluster),
            none => *none = Some(Homes::of(cluster)),
        }
        self.saying.lock().membership(now_ms, cluster);
    }

    /// Calls `look` with the assignment of witnesses. Returns `None` if no membership is known yet.
    pub fn with_homes<T>(&self, look: impl FnOnce(&Homes) -> T) -> Option<T> {
        self.homes.read().as_ref().map(look)
    }

    /// Selects the directors to query for a session.
    pub fn whom(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        key: &FlowKey,
        leader: Option<DirectorId>,
        unchanged: bool,
    ) -> Option<Whom> {
        self.with_homes(|homes| Whom::of(cluster, homes, now_ms, key, leader, unchanged))
    }

    /// Looks up a key in this director's witness store.
    pub fn find(&self, now_ms: u64, bucket: Bucket, key: &FlowKey) -> Kept {
        self.keeping.lock().find(now_ms, bucket, key)
    }

    /// The answer to a query for the duplicate session that a client acknowledges. `table` looks the key up in this
    /// director's session table.
    pub fn find_by_ack(
        &self,
        now_ms: u64,
        (bucket, key): (Bucket, &FlowKey),
        tag: AckTag,
        table: impl FnOnce() -> Known,
    ) -> Answer {
        let (kept, rival) = {
            let mut keeping = self.keeping.lock();
            (keeping.find(now_ms, bucket, key), keeping.rival(now_ms, key, tag))
        };
        known_by_ack(kept, table(), rival, tag)
    }

    /// Registers sessions that were opened on this director. If other directors have registered duplicates of them,
    /// notifies the session table and returns the duplicates.
    pub fn opened(
        &self,
        now_ms: u64,
        records: &[SessionRecord],
        table: Option<&dyn SessionSink>,
    ) -> Vec<SessionRecord> {
        let twins: Vec<SessionRecord> = {
            let mut keeping = self.keeping.lock();
            records.iter().filter_map(|own| keeping.twin_of(now_ms, own)).collect()
        };
        if let Some(table) = table {
            twins.iter().for_each(|first| table.twin(first));
        }
        let mut saying = self.saying.lock();
        records.iter().for_each(|record| saying.opened(now_ms, record));
        twins
    }

    /// Begins a walk over all young sessions if one is due, and returns whether it did.
    pub fn begins_walk(&self, now_ms: u64) -> bool {
        let mut saying = self.saying.lock();
        let wanted = saying.wants_walk(now_ms);
        if wanted {
            saying.begin_walk(now_ms);
        }
        wanted
    }

    /// How many records the walk may add now, or `None` if the walk is no longer needed.
    pub fn room(&self) -> Option<usize> {
        let saying = self.saying.lock();
        saying.walking().then(|| saying.room())
    }

    /// Queues the sessions that the walk has found. `complete` marks the end of the walk.
    pub fn walked(&self, now_ms: u64, records: &[SessionRecord], complete: bool) {
        let mut saying = self.saying.lock();
        records.iter().for_each(|record| saying.tell(now_ms, record));
        if complete {
            saying.end_walk();
        }
    }

    /// Returns the batches to send now. `behind` means that there may be new sessions that have not been passed in yet.
    /// Nothing is sent to a witness while the link to it is congested.
    pub fn batches(
        &self,
        now_ms: u64,
        behind: bool,
        crowded: impl Fn(DirectorId) -> bool,
    ) -> Vec<(DirectorId, Register)> {
        let mut saying = self.saying.lock();
        saying.set_behind(behind);
        saying.hold(now_ms, crowded);
        saying.tick(now_ms)
    }

    /// Returns established sessions whose owners are gone, to be handed to their shards. This is necessary because the
    /// next membership change reassigns their witnesses, and no owner would register them with the new ones. A session
    /// is returned repeatedly until its shard has it.
    pub fn orphans(&self, now_ms: u64, table: Option<&dyn SessionSink>) -> Vec<SessionRecord> {
        let orphans = self.keeping.lock().orphans(now_ms, HANDED_OVER);
        let mut due = Vec::with_capacity(orphans.len());
        for Orphan { record, again } in orphans {
            let known = table.and_then(|table| table.find(&record.key).session());
            // The session was applied before it was registered here, or this director forwards and replicates it.
            if again && known.is_some_and(|known| known.incarnation == record.incarnation) {
                self.keeping.lock().applied(&record.key, &record.incarnation);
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
        let own: Vec<Option<SessionRecord>> = batch.records.iter().map(known).collect();
        let records = batch.records.clone();
        let heard = self.keeping.lock().register(now_ms, from, batch, &own);
        if let Some(table) = table {
            table.registered(&records);
            heard.adopt.iter().for_each(|agreed| table.twin(agreed));
        }
        heard.answers
    }

    /// Handles a witness's reply to a registration.
    pub fn answered(
        &self,
        now_ms: u64,
        from: DirectorId,
        answer: &Registration,
        table: Option<&dyn SessionSink>,
    ) {
        if let Some(before) = answer.resync {
            self.saying.lock().resync(now_ms, from, before);
        }
        if let Some(table) = table {
            answer.twins.iter().for_each(|first| table.twin(first));
        }
    }

    /// Statistics of the registrar and of the witness store.
    pub fn stats(&self, now_ms: u64) -> (SayingStats, KeeperStats) {
        (self.saying.lock().stats(), self.keeping.lock().stats(now_ms))
    }
}
