//! Young sessions: registering them with their witnesses, and acting as a witness for other directors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use holdfast_schema::bucket::{Bucket, ShardId};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, Known, SessionChange, SessionRecord, SessionSink, SessionUpdate,
};
use parking_lot::{Mutex, MutexGuard};

use super::Store;
use super::member::Member;
use crate::codec;
use crate::codec::wire::{Register, Registration};
use crate::homes::{AckTag, Answer, Keeper, KeeperStats, Kept, Part, Saying, SayingStats, Whom};
use crate::metrics::count;
use crate::peer::Lane;

/// This director's young-session state, as owner and as witness, and the clock that drives it.
pub struct Young {
    part: Part,
    started: Instant,
}

impl Young {
    pub(super) fn new(me: DirectorId, incarnation: u64, limits: &super::types::Limits) -> Young {
        let saying = Saying::new(me, incarnation, limits.registrations_per_home);
        let keeper = Keeper::new(me, limits.young_sessions);
        Young { part: Part::new(saying, keeper, None), started: Instant::now() }
    }

    pub(super) fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn now_ms(&self) -> u64 {
        self.now_us() / 1_000
    }

    /// The witness store.
    pub(super) fn keeping(&self) -> Arc<Mutex<Keeper>> {
        self.part.keeping().clone()
    }

    /// Updates the membership to the last committed state.
    pub(super) fn membership(&self, cluster: &ClusterState) {
        self.part.membership(self.now_ms(), cluster);
    }

    /// The directors to query for a session.
    pub(super) fn whom(
        &self,
        cluster: &ClusterState,
        key: &FlowKey,
        leader: Option<DirectorId>,
        unchanged: bool,
    ) -> Option<Whom> {
        self.part.whom(self.now_ms(), cluster, key, leader, unchanged)
    }

    /// Looks up a key in the witness store.
    pub(super) fn find(&self, bucket: Bucket, key: &FlowKey) -> Kept {
        self.part.find(self.now_ms(), bucket, key)
    }

    /// See [`Part::find_by_ack`].
    pub(super) fn find_by_ack(
        &self,
        flow: (Bucket, &FlowKey),
        tag: AckTag,
        table: impl FnOnce() -> Known,
    ) -> Answer {
        self.part.find_by_ack(self.now_ms(), flow, tag, table)
    }
}

/// Registers this director's young sessions with their witnesses. Meant to be used by a single thread of the node.
pub struct Registrar {
    store: Store,
    member: Arc<Member>,
    sink: Option<Arc<dyn SessionSink>>,
}

impl Registrar {
    fn young(&self) -> (&Part, u64) {
        let young = &self.member.young;
        (&young.part, young.now_ms())
    }

    /// Queues new sessions for registration with their witnesses in the next batch.
    pub fn opened(&self, records: &[SessionRecord]) {
        let (part, now_ms) = self.young();
        part.opened(now_ms, records, self.sink.as_deref());
    }

    /// Reports that some new sessions were lost before reaching the registrar, so all sessions must be scanned.
    pub fn missed(&self) {
        let (part, now_ms) = self.young();
        part.saying().lock().missed(now_ms);
    }

    /// Whether a scan of all young sessions must start now. If so, the scan counts as started.
    pub fn begins_walk(&self) -> bool {
        let (part, now_ms) = self.young();
        part.begins_walk(now_ms)
    }

    /// How many records the scan may deliver now; `None` if the scan is no longer needed.
    pub fn room(&self) -> Option<usize> {
        self.young().0.room()
    }

    /// Delivers sessions found by the scan. `complete` marks the end of the scan.
    pub fn walked(&self, records: &[SessionRecord], complete: bool) {
        let (part, now_ms) = self.young();
        part.walked(now_ms, records, complete);
    }

    /// Sends the batches that are due. Call it every one or two milliseconds. `behind` indicates that there may be new
    /// sessions that have not been passed to [`Registrar::opened`] yet. Returns whether it proposed sessions of a
    /// departed director, in which case more may be pending.
    pub fn send(&self, behind: bool) -> bool {
        let (part, now_ms) = self.young();
        // Registrations can wait, but the Raft heartbeats that they would evict from a full queue cannot.
        let crowded = |home| self.member.transport.crowded(home, Lane::Control);
        for (home, batch) in part.batches(now_ms, behind, crowded) {
            let message = Bytes::from(codec::encode(&batch));
            self.member.transport.send(home, Lane::Control, message);
        }
        self.hand_over()
    }

    /// Proposes the sessions of departed owners to their shards. Returns whether there were any.
    fn hand_over(&self) -> bool {
        let (part, now_ms) = self.young();
        let orphans = part.orphans(now_ms, self.sink.as_deref());
        let Some(view) = self.store.shared.published.view().filter(|_| !orphans.is_empty()) else {
            return false;
        };
        let cluster = &view.cluster;
        let mut changes: BTreeMap<ShardId, Vec<SessionChange>> = BTreeMap::new();
        for record in orphans {
            let shard = cluster.shards.shard(record.bucket(&cluster.bucket_key));
            changes.entry(shard).or_default().push(SessionChange::Create(record));
        }
        for (shard, changes) in changes {
            // If the queue is full or the proposal is lost, the witness store returns these sessions again later.
            let _ = self.store.propose(shard, changes);
        }
        true
    }
}

impl Store {
    /// The handle for registering new sessions with witnesses, once this director is a member.
    pub fn registrar(&self) -> Option<Registrar> {
        let (store, sink) = (self.clone(), self.shared.sink.read().clone());
        Some(Registrar { store, member: self.shared.member()?, sink })
    }

    /// Registration statistics of this director as an owner and as a witness.
    pub fn young_stats(&self) -> Option<(SayingStats, KeeperStats)> {
        let member = self.shared.member()?;
        Some(member.young.part.stats(member.young.now_ms()))
    }

    /// Handles a batch of young sessions from another director.
    pub(super) fn take_registrations(&self, member: &Member, from: DirectorId, batch: Register) {
        let sink = self.shared.sink.read().clone();
        let young = &member.young;
        let answers = young.part.register(young.now_ms(), from, batch, sink.as_deref());
        for (to, answer) in answers {
            if answer.resync.is_some() {
                count(&self.shared.metrics.registrations_missed);
            }
            let message = Bytes::from(codec::encode(&answer));
            member.transport.send(to, Lane::Control, message);
        }
    }

    /// Handles a witness's reply to a registration.
    pub(super) fn take_answer(&self, member: &Member, from: DirectorId, answer: &Registration) {
        let sink = self.shared.sink.read().clone();
        member.young.part.answered(member.young.now_ms(), from, answer, sink.as_deref());
    }
}

/// After a snapshot is installed, this many sessions are removed from the witness store per lock acquisition.
const FORGOTTEN: usize = 256;

/// Passes applied changes to the attached table, and then to the witness store, which can drop those sessions.
pub(super) struct Applied {
    pub(super) sink: Arc<dyn SessionSink>,
    pub(super) keeping: Arc<Mutex<Keeper>>,
}

impl Applied {
    fn forget(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.keeping.lock().applied(key, incarnation);
    }
}

impl SessionSink for Applied {
    fn created(&self, record: &SessionRecord) {
        // This order ensures that a concurrent query finds the session in at least one of the two places.
        self.sink.created(record);
        self.keeping.lock().replicated(record);
    }

    fn refused(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.sink.refused(key, incarnation);
        self.forget(key, incarnation);
    }

    fn updated(&self, update: &SessionUpdate) {
        self.sink.updated(update);
    }

    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.sink.expired(key, incarnation);
        self.forget(key, incarnation);
    }

    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        self.sink.installed(shard, records);
        let mut keeping = self.keeping.lock();
        for some in records.chunks(FORGOTTEN) {
            some.iter().for_each(|record| keeping.replicated(record));
            // A shard can have many sessions, so let waiting threads take the lock between chunks.
            MutexGuard::bump(&mut keeping);
        }
    }

    fn twin(&self, first: &SessionRecord) {
        self.sink.twin(first);
    }

    fn registered(&self, records: &[SessionRecord]) {
        self.sink.registered(records);
    }

    fn find(&self, key: &FlowKey) -> Known {
        self.sink.find(key)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::SessionFlags;

    use super::*;
    use crate::control::tests::Cluster;
    use crate::shard::Shard;
    use crate::shard::tests::{entry, record};
    use crate::store::tests::nowhere;

    /// A witness that holds sessions 1 to 3, with stamp 5, whose owner has died.
    fn home() -> Applied {
        let cluster = Cluster::of(3).record.cluster;
        let mut keeper = Keeper::new(DirectorId(1), 100);
        keeper.membership(&cluster);
        let records = (1..=3).map(|n| record(n, 5, 0)).collect();
        let heading = Register { epoch: 1, incarnation: 77, number: 0, told: None, records };
        keeper.register(0, DirectorId(2), heading, &[]);
        assert_eq!(keeper.stats(0).kept, 3);
        Applied { sink: nowhere().0, keeping: Arc::new(Mutex::new(keeper)) }
    }

    fn hand_over(home: &Applied, shard: &mut Shard, now_ms: u64) -> usize {
        let orphans = home.keeping.lock().orphans(now_ms, 16);
        let (handed, of) = (orphans.len(), orphans.into_iter());
        let creates = of.map(|o| SessionChange::Create(o.record)).collect();
        shard.apply(&entry(0, creates), Some(home)).unwrap();
        handed
    }

    #[test]
    fn rejected_orphans_are_not_proposed_again() {
        let (home, mut shard) = (home(), Shard::new());
        // Meanwhile the client has reused the port of the first session, and the second session has ended.
        let newer = SessionChange::Create(record(1, 9, 0));
        let mut ended = record(2, 5, 0);
        ended.flags = ended.flags.with(SessionFlags::RESET);
        let (key, incarnation) = (ended.key, ended.incarnation);
        let expiry = SessionChange::Expire { key, incarnation, last_seen_ms: 1 << 40 };
        let before = vec![newer, SessionChange::Create(ended), expiry];
        shard.apply(&entry(0, before), None).unwrap();
        assert_eq!(hand_over(&home, &mut shard, 10), 3);
        assert_eq!(hand_over(&home, &mut shard, 5_000), 0);
        assert_eq!(home.keeping.lock().stats(5_000).kept, 0);
        assert!(shard.find(&key).is_none());
    }

    #[test]
    fn witness_drops_sessions_of_installed_snapshot() {
        let (home, many) = (home(), 3 * FORGOTTEN as u16 / 2);
        let records = (0..many).map(|n| record(n, 5, 0)).collect();
        let more = Register { epoch: 1, incarnation: 77, number: 1, told: None, records };
        let keeper = Keeper::new(DirectorId(1), usize::from(many));
        *home.keeping.lock() = keeper;
        home.keeping.lock().register(0, DirectorId(2), more, &[]);
        assert_eq!(home.keeping.lock().stats(0).kept, u64::from(many));
        let installed: Vec<SessionRecord> = (0..many).map(|n| record(n, 5, 0)).collect();
        home.installed(ShardId(1), &installed);
        assert_eq!(home.keeping.lock().stats(0).kept, 0);
    }

    #[test]
    fn newer_orphans_replace_stored_sessions() {
        let (home, mut shard) = (home(), Shard::new());
        let older = (1..=3).map(|n| SessionChange::Create(record(n, 3, 0))).collect();
        shard.apply(&entry(0, older), Some(&home)).unwrap();
        assert_eq!(hand_over(&home, &mut shard, 10), 3);
        assert!(shard.records().iter().all(|r| r.incarnation.stamp == 5));
        assert_eq!(hand_over(&home, &mut shard, 5_000), 0);
    }
}
