//! Registers this director's young sessions with their witnesses, and acts as a witness for other directors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::format::Format;
use holdfast_schema::session::{
    Incarnation, SessionChange, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};
use parking_lot::{Mutex, MutexGuard};

use super::Store;
use super::member::Member;
use crate::codec;
use crate::codec::wire::{Register, Registration};
use crate::metrics::count;
use crate::peer::TrafficClass;
use crate::witness::{Registrar, RegistrarStats, Roles, WitnessStats, WitnessStore};

/// This director's young-session state, as owner and as witness, and the clock that drives it.
pub struct YoungSessions {
    pub(super) roles: Roles,
    started: Instant,
}

impl YoungSessions {
    pub(super) fn new(
        me: DirectorId,
        incarnation: u64,
        limits: &crate::limits::Limits,
    ) -> YoungSessions {
        let registrar = Registrar::new(me, incarnation, limits.registrations_per_witness);
        let witness_store = WitnessStore::new(me, limits.young_sessions);
        YoungSessions { roles: Roles::new(registrar, witness_store, None), started: Instant::now() }
    }

    pub(super) fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_us() / 1_000
    }

    /// The witness store, which holds the young sessions of other directors.
    pub(super) fn witness_store(&self) -> Arc<Mutex<WitnessStore>> {
        self.roles.witness_store().clone()
    }

    /// Updates the membership to the last committed state.
    pub(super) fn set_membership(&self, cluster: &ClusterState) {
        self.roles.set_membership(self.now_ms(), cluster);
    }
}

/// A handle to the registrar, which sends this director's young sessions to their witnesses. It is meant to be used by
/// a single thread of the daemon.
pub struct RegistrarHandle {
    store: Store,
    member: Arc<Member>,
    sink: Option<Arc<dyn SessionSink>>,
}

impl RegistrarHandle {
    fn roles_and_time(&self) -> (&Roles, u64) {
        let young = &self.member.young;
        (&young.roles, young.now_ms())
    }

    /// Queues new sessions for registration with their witnesses in the next batch.
    pub fn on_opened(&self, records: &[SessionRecord]) {
        let (roles, now_ms) = self.roles_and_time();
        roles.on_opened(now_ms, records, self.sink.as_deref());
    }

    /// Reports that some new sessions were lost before reaching the registrar. All young sessions must then be found by
    /// a scan of the session table and registered again.
    pub fn on_sessions_dropped(&self) {
        let (roles, now_ms) = self.roles_and_time();
        roles.registrar().lock().on_sessions_dropped(now_ms);
    }

    /// Sets whether many of this director's new sessions are probably forged. If so, their registration may be delayed.
    pub fn set_flooded(&self, is_flooded: bool) {
        self.roles_and_time().0.registrar().lock().set_flooded(is_flooded);
    }

    /// Whether a scan of all young sessions must start now. If so, the scan counts as started.
    pub fn begin_walk_if_due(&self) -> bool {
        let (roles, now_ms) = self.roles_and_time();
        roles.begin_walk_if_due(now_ms)
    }

    /// The number of records that the scan may deliver now. `None` if the scan is no longer needed.
    pub fn walk_capacity(&self) -> Option<usize> {
        self.roles_and_time().0.walk_capacity()
    }

    /// Delivers sessions found by the scan. `complete` marks the end of the scan.
    pub fn on_walked(&self, records: &[SessionRecord], complete: bool) {
        let (roles, now_ms) = self.roles_and_time();
        roles.on_walked(now_ms, records, complete);
    }

    /// Sends the batches that are due. Call this function every one or two milliseconds. `behind` indicates that there
    /// may be new sessions that have not been passed to [`RegistrarHandle::on_opened`] yet. Returns whether any orphans
    /// were proposed for replication, in which case more may be pending.
    pub fn send(&self, behind: bool) -> bool {
        let (roles, now_ms) = self.roles_and_time();
        // Send nothing over a congested link. A full send queue drops its oldest messages, which may be Raft
        // heartbeats, and those are more urgent than registrations.
        let congested =
            |witness| self.member.transport.is_congested(witness, TrafficClass::Control);
        let format =
            self.store.shared.published.view().map_or(Format(1), |view| view.cluster.format);
        let mut heartbeats = Vec::new();
        for (witness, batch) in roles.batches(now_ms, behind, congested) {
            let is_empty = batch.records.is_empty();
            let message = Bytes::from(batch.into_frame(format));
            match is_empty {
                true => heartbeats.push((witness, message)),
                false => self.member.transport.send(witness, TrafficClass::Control, message),
            }
        }
        if !heartbeats.is_empty() {
            self.member.transport.send_with_heartbeat(heartbeats);
        }
        self.hand_over()
    }

    /// Milliseconds until the next heartbeat is due. Call [`RegistrarHandle::send`] by then, even if no session opens.
    pub fn heartbeats_in_ms(&self) -> u64 {
        let (roles, now_ms) = self.roles_and_time();
        roles.registrar().lock().heartbeats_in_ms(now_ms)
    }

    /// Proposes orphans to their shards. Returns whether there were any.
    fn hand_over(&self) -> bool {
        let (roles, now_ms) = self.roles_and_time();
        let orphans = roles.orphans(now_ms, self.sink.as_deref());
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
    /// The handle for registering new sessions with witnesses. `None` until this director is a member.
    pub fn registrar(&self) -> Option<RegistrarHandle> {
        let (store, sink) = (self.clone(), self.shared.sink.read().clone());
        Some(RegistrarHandle { store, member: self.shared.member()?, sink })
    }

    /// Registration statistics of this director as an owner and as a witness.
    pub fn young_stats(&self) -> Option<(RegistrarStats, WitnessStats)> {
        let member = self.shared.member()?;
        Some(member.young.roles.stats(member.young.now_ms()))
    }

    /// Handles a batch of young sessions from another director.
    pub(super) fn handle_registrations(&self, member: &Member, from: DirectorId, batch: Register) {
        let sink = self.shared.sink.read().clone();
        let young = &member.young;
        let replies = young.roles.register(young.now_ms(), from, batch, sink.as_deref());
        for (to, reply) in replies {
            if reply.resync.is_some() {
                count(&self.shared.metrics.registrations_missed);
            }
            let message = Bytes::from(codec::encode(&reply));
            member.transport.send(to, TrafficClass::Control, message);
        }
    }

    pub(super) fn handle_registration_reply(
        &self,
        member: &Member,
        from: DirectorId,
        reply: &Registration,
    ) {
        let sink = self.shared.sink.read().clone();
        member.young.roles.on_reply(member.young.now_ms(), from, reply, sink.as_deref());
    }
}

/// After a snapshot is installed, this many sessions are removed from the witness store per lock acquisition.
const FORGET_CHUNK: usize = 256;

/// Passes applied session changes to the attached session table (the sink), and then to the witness store, which no
/// longer needs its copies of those sessions.
pub(super) struct WitnessSink {
    pub(super) sink: Arc<dyn SessionSink>,
    pub(super) witness_store: Arc<Mutex<WitnessStore>>,
}

impl WitnessSink {
    fn forget(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.witness_store.lock().forget(key, incarnation);
    }
}

impl SessionSink for WitnessSink {
    fn created(&self, record: &SessionRecord) {
        // Add the session to the sink before removing it from the witness store, so that a concurrent query finds the
        // session in at least one of them.
        self.sink.created(record);
        self.witness_store.lock().on_replicated(record);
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

    fn released(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.sink.released(key, incarnation);
    }

    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        self.sink.installed(shard, records);
        let mut witness_store = self.witness_store.lock();
        for chunk in records.chunks(FORGET_CHUNK) {
            chunk.iter().for_each(|record| witness_store.on_replicated(record));
            // A shard can have many sessions, so let waiting threads take the lock between chunks.
            MutexGuard::bump(&mut witness_store);
        }
    }

    fn duplicate_found(&self, first: &SessionRecord) {
        self.sink.duplicate_found(first);
    }

    fn registered(&self, records: &[SessionRecord]) {
        self.sink.registered(records);
    }

    fn is_removed(&self, record: &SessionRecord) -> bool {
        self.sink.is_removed(record)
    }

    fn find(&self, key: &FlowKey) -> SessionLookup {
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
    use crate::store::tests::null_sink;
    use crate::witness::WitnessLookup;

    /// Returns a witness that holds sessions 1 to 3. The sessions have the stamp 5, and their owner has died.
    fn witness() -> WitnessSink {
        let cluster = Cluster::of(3).record.cluster;
        let mut witness_store = WitnessStore::new(DirectorId(1), 100);
        witness_store.set_membership(&cluster);
        let records = (1..=3).map(|n| record(n, 5, 0)).collect();
        let batch = Register { epoch: 1, incarnation: 77, sequence: 0, synced_from: None, records };
        witness_store.register(0, DirectorId(2), batch, &[]);
        assert_eq!(witness_store.stats(0).records, 3);
        WitnessSink { sink: null_sink().0, witness_store: Arc::new(Mutex::new(witness_store)) }
    }

    fn hand_over(witness: &WitnessSink, shard: &mut Shard, now_ms: u64) -> usize {
        let orphans = witness.witness_store.lock().orphans(now_ms, 16);
        let (handed, remaining) = (orphans.len(), orphans.into_iter());
        let creates = remaining.map(|o| SessionChange::Create(o.record)).collect();
        shard.apply(&entry(0, creates), Some(witness)).unwrap();
        handed
    }

    #[test]
    fn rejected_orphans_are_not_proposed_again() {
        let (witness, mut shard) = (witness(), Shard::new());
        // Meanwhile the client has reused the port of the first session, and the second session has ended.
        let newer = SessionChange::Create(record(1, 9, 0));
        let mut ended = record(2, 5, 0);
        ended.flags = ended.flags.with(SessionFlags::RESET);
        let (key, incarnation) = (ended.key, ended.incarnation);
        let expiry = SessionChange::Expire { key, incarnation, last_seen_ms: 1 << 40 };
        let before = vec![newer, SessionChange::Create(ended), expiry];
        shard.apply(&entry(0, before), None).unwrap();
        assert_eq!(hand_over(&witness, &mut shard, 10), 3);
        assert_eq!(hand_over(&witness, &mut shard, 5_000), 0);
        assert_eq!(witness.witness_store.lock().stats(5_000).records, 0);
        assert!(shard.find(&key).is_none());
    }

    #[test]
    fn witness_forgets_sessions_of_removed_backend() {
        let store = Arc::into_inner(witness().witness_store).unwrap().into_inner();
        let roles = Roles::new(Registrar::new(DirectorId(1), 1, 100), store, None);
        let session = record(1, 5, 0);
        let bucket = session.bucket(&Cluster::of(3).record.cluster.bucket_key);
        let finds = |is_removed| {
            matches!(
                roles.find(0, (bucket, &session.key), |_| is_removed),
                WitnessLookup::Session(_)
            )
        };
        assert_eq!([false, true, false].map(finds), [true, false, false]);
    }

    #[test]
    fn witness_drops_sessions_of_installed_snapshot() {
        let (witness, count) = (witness(), 3 * FORGET_CHUNK as u16 / 2);
        let records = (0..count).map(|n| record(n, 5, 0)).collect();
        let more = Register { epoch: 1, incarnation: 77, sequence: 1, synced_from: None, records };
        let witness_store = WitnessStore::new(DirectorId(1), usize::from(count));
        *witness.witness_store.lock() = witness_store;
        witness.witness_store.lock().register(0, DirectorId(2), more, &[]);
        assert_eq!(witness.witness_store.lock().stats(0).records, u64::from(count));
        let installed: Vec<SessionRecord> = (0..count).map(|n| record(n, 5, 0)).collect();
        witness.installed(ShardId(1), &installed);
        assert_eq!(witness.witness_store.lock().stats(0).records, 0);
    }

    #[test]
    fn newer_orphans_replace_stored_sessions() {
        let (witness, mut shard) = (witness(), Shard::new());
        let older = (1..=3).map(|n| SessionChange::Create(record(n, 3, 0))).collect();
        shard.apply(&entry(0, older), Some(&witness)).unwrap();
        assert_eq!(hand_over(&witness, &mut shard, 10), 3);
        assert!(shard.records().iter().all(|r| r.incarnation.stamp == 5));
        assert_eq!(hand_over(&witness, &mut shard, 5_000), 0);
    }
}
