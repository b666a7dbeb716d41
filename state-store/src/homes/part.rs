//! A director's part in young sessions: it registers its own with their homes, and is a home of others'.
//!
//! What the two sides ([`Saying`], [`Keeper`]) have to do with each other and with the session table is decided here.
//! Whoever uses it brings the time and carries the messages.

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

/// Sessions of directors that are gone which are handed to their shards at a visit.
const HANDED_OVER: usize = 16;

/// Both sides, and who is a home of what. Times are milliseconds of any steady clock.
pub struct Part {
    saying: Mutex<Saying>,
    keeping: Arc<Mutex<Keeper>>,
    homes: RwLock<Option<Homes>>,
}

impl Part {
    /// The part of one life of a director. Without a cluster it knows no homes until it is told of a membership.
    pub fn new(saying: Saying, keeper: Keeper, cluster: Option<&ClusterState>) -> Part {
        Part {
            saying: Mutex::new(saying),
            keeping: Arc::new(Mutex::new(keeper)),
            homes: RwLock::new(cluster.map(Homes::of)),
        }
    }

    /// What it keeps as a home: it is told of what the store applies.
    pub fn keeping(&self) -> &Arc<Mutex<Keeper>> {
        &self.keeping
    }

    /// What it has to say to other homes.
    pub fn saying(&self) -> &Mutex<Saying> {
        &self.saying
    }

    /// The members as last committed.
    pub fn membership(&self, now_ms: u64, cluster: &ClusterState) {
        // As a home first: it must not deny by the old epoch's confirmations in the new one.
        self.keeping.lock().membership(cluster);
        match &mut *self.homes.write() {
            Some(homes) => homes.change(now_ms, cluster),
            none => *none = Some(Homes::of(cluster)),
        }
        self.saying.lock().membership(now_ms, cluster);
    }

    /// Looks at who is a home of what; none: no membership is known.
    pub fn with_homes<T>(&self, look: impl FnOnce(&Homes) -> T) -> Option<T> {
        self.homes.read().as_ref().map(look)
    }

    /// Whom to ask for a session.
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

    /// What this director knows as a home.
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

    /// These sessions were opened here. Tells the table of those that others have registered of the same openings, and
    /// returns them.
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

    /// Whether a walk over all young sessions has to begin now; it has begun, then.
    pub fn begins_walk(&self, now_ms: u64) -> bool {
        let mut saying = self.saying.lock();
        let wanted = saying.wants_walk(now_ms);
        if wanted {
            saying.begin_walk(now_ms);
        }
        wanted
    }

    /// How many records the walk may bring now; none: the walk is not wanted any more.
    pub fn room(&self) -> Option<usize> {
        let saying = self.saying.lock();
        saying.walking().then(|| saying.room())
    }

    /// Sessions that the walk has met; the last ones?
    pub fn walked(&self, now_ms: u64, records: &[SessionRecord], complete: bool) {
        let mut saying = self.saying.lock();
        records.iter().for_each(|record| saying.tell(now_ms, record));
        if complete {
            saying.end_walk();
        }
    }

    /// The batches that leave now. `behind`: sessions may have been opened that were not brought here yet. Nothing is
    /// said to a home while the way to it is crowded.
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

    /// Established sessions of directors that are gone, to be handed to their shards: their homes change with the next
    /// change of membership, and no owner would register them with the new ones. They come again until their shards
    /// have them.
    pub fn orphans(&self, now_ms: u64, table: Option<&dyn SessionSink>) -> Vec<SessionRecord> {
        let orphans = self.keeping.lock().orphans(now_ms, HANDED_OVER);
        let mut due = Vec::with_capacity(orphans.len());
        for Orphan { record, again } in orphans {
            let known = table.and_then(|table| table.find(&record.key).session());
            // It was applied before it was registered here, or this director carries it and replicates it.
            if again && known.is_some_and(|known| known.incarnation == record.incarnation) {
                self.keeping.lock().applied(&record.key, &record.incarnation);
            } else {
                due.push(record);
            }
        }
        due
    }

    /// Another director has registered young sessions. Returns what to answer, and whom.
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

    /// A home has answered what was registered with it.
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

    /// How registration is doing, as an owner and as a home.
    pub fn stats(&self, now_ms: u64) -> (SayingStats, KeeperStats) {
        (self.saying.lock().stats(), self.keeping.lock().stats(now_ms))
    }
}
