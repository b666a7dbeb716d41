//! Registers a simulated director's young sessions with their witnesses, and acts as a witness for other directors.
//!
//! This module drives the product's I/O-free logic. It stands in for the real store's I/O layer and the daemon's
//! `hf-young` thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_director::session::{SessionTable, Slot, YoungScan};
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::codec::wire::{Register, Registration};
use holdfast_state_store::witness::{
    self, Registrar, Roles, WitnessLookup, WitnessStore, bucket_of,
};
use parking_lot::Mutex;

use super::message::Message;
use crate::plan::Without;

/// The maximum number of young sessions that a witness stores. `MAX_PENDING` is the maximum number of registrations
/// that may wait to be sent to one witness.
const MAX_STORED: usize = 512;
const MAX_PENDING: usize = 256;

/// The number of session table slots that are examined in one step of a walk over all sessions.
const SLOTS_PER_STEP: usize = 256;

/// A director's two roles: the registrar sends the director's own young sessions to witnesses, and the witness store
/// holds the young sessions for which the director is a witness.
pub struct YoungSessions {
    table: Arc<SessionTable>,
    state: Roles,
    walk: Option<YoungScan>,
    /// Number of sessions that this director opened after another session from the same SYN had already expired.
    pub expired_duplicates: u64,
    /// Number of records that other directors have registered with this witness.
    pub received: u64,
}

impl YoungSessions {
    /// Creates the state for one incarnation (one start) of a director.
    pub fn new(
        me: DirectorId,
        incarnation: u64,
        table: &Arc<SessionTable>,
        cluster: &ClusterState,
        without: Option<Without>,
    ) -> YoungSessions {
        let disabled = witness::DisabledMechanisms {
            registration: without == Some(Without::Witnesses),
            duplicates: without == Some(Without::DuplicateDetection),
            authority: without == Some(Without::Authority),
        };
        let (mut registrar, mut witness_store) =
            (Registrar::new(me, incarnation, MAX_PENDING), WitnessStore::new(me, MAX_STORED));
        registrar.disable(disabled);
        witness_store.disable(disabled);
        YoungSessions {
            table: table.clone(),
            state: Roles::new(registrar, witness_store, Some(cluster)),
            walk: None,
            expired_duplicates: 0,
            received: 0,
        }
    }

    /// The witness store. The replicated store reports each change that it applies to the witness store.
    pub fn witness_store(&self) -> Arc<Mutex<WitnessStore>> {
        self.state.witness_store().clone()
    }

    /// Applies the last committed membership. Returns whether the witnesses changed for any bucket of which this
    /// director's witness store holds sessions.
    pub fn apply_membership(&mut self, now_ms: u64, cluster: &ClusterState) -> bool {
        let stored: BTreeSet<_> =
            self.records(now_ms).iter().map(|(r, _)| r.bucket(&cluster.bucket_key)).collect();
        let witnesses = || -> Vec<_> {
            stored.iter().map(|bucket| self.witnesses_of(now_ms, *bucket)).collect()
        };
        let before = witnesses();
        self.state.set_membership(now_ms, cluster);
        before != witnesses()
    }

    /// Registers a session that this director has opened.
    pub fn register_opened(&mut self, now_ms: u64, slot: Slot) {
        let Some(record) = self.table.young_record(slot, now_ms) else { return };
        for first in self.state.on_opened(now_ms, &[record], Some(&*self.table)) {
            self.expired_duplicates += u64::from(first.idle_ms() >= first.idle_limit_ms());
        }
    }

    /// Sends pending registrations and continues any full resync. A full resync registers all young sessions with a
    /// witness again.
    pub fn turn(&mut self, now_ms: u64, out: &mut Vec<(DirectorId, Message)>) {
        for count in 0.. {
            let Some(slot) = self.table.next_reregistration() else { break };
            assert!(count < 100_000, "a session is registered again in an endless loop");
            self.register_opened(now_ms, slot);
        }
        if self.state.begin_walk_if_due(now_ms) {
            self.walk = Some(YoungScan::default());
        }
        if let (Some(walk), Some(room)) = (&mut self.walk, self.state.walk_capacity()) {
            let mut records = Vec::new();
            let visit = |record| records.push(record);
            let complete = walk.step(&self.table, now_ms, SLOTS_PER_STEP, room, visit);
            self.state.on_walked(now_ms, &records, complete);
            if complete {
                self.walk = None;
            }
        } else {
            self.walk = None;
        }
        let batches = self.state.batches(now_ms, false, |_| false);
        out.extend(batches.into_iter().map(|(to, batch)| (to, Message::Register(batch))));
    }

    /// Number of sessions that wait to be registered with a witness.
    pub fn queued(&self) -> u64 {
        self.state.registrar().lock().stats().queued
    }

    /// Whether registrations or a full resync are pending.
    pub fn has_pending(&self) -> bool {
        self.state.registrar().lock().stats().queued > 0 || self.walk.is_some()
    }

    /// Returns the orphans: established young sessions whose director has failed. The caller proposes them to the
    /// store.
    pub fn orphans(&mut self, now_ms: u64) -> Vec<SessionRecord> {
        self.state.orphans(now_ms, Some(&*self.table))
    }

    /// Handles another director's registration of young sessions.
    pub fn handle_register(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        out: &mut Vec<(DirectorId, Message)>,
    ) {
        self.received += batch.records.len() as u64;
        let answers = self.state.register(now_ms, from, batch, Some(&*self.table)).into_iter();
        out.extend(answers.map(|(to, answer)| (to, Message::Registration(answer))));
    }

    /// Handles a witness's reply to a registration.
    pub fn handle_reply(&mut self, now_ms: u64, from: DirectorId, answer: &Registration) {
        self.state.on_reply(now_ms, from, answer, Some(&*self.table));
    }

    /// The witnesses of a bucket.
    pub fn witnesses_of(&self, now_ms: u64, bucket: Bucket) -> Vec<DirectorId> {
        self.state
            .with_assignment(|witnesses| witnesses.query_targets(now_ms, bucket).0.to_vec())
            .unwrap_or_default()
    }

    /// The underlying registrar and witness store.
    pub fn state(&self) -> &Roles {
        &self.state
    }

    /// Whether the witness store holds this session of a dead director.
    pub fn has_session(&self, now_ms: u64, cluster: &ClusterState, record: &SessionRecord) -> bool {
        match self.state.witness_store().lock().find(
            now_ms,
            bucket_of(cluster, &record.key),
            &record.key,
        ) {
            WitnessLookup::Session(young) => young.incarnation == record.incarnation,
            _ => false,
        }
    }

    /// Whether the witness store holds a session that was opened by the same SYN.
    pub fn has_session_of_same_syn(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        record: &SessionRecord,
    ) -> bool {
        match self.state.witness_store().lock().find(
            now_ms,
            bucket_of(cluster, &record.key),
            &record.key,
        ) {
            WitnessLookup::Session(young) => young.incarnation.isn == record.incarnation.isn,
            _ => false,
        }
    }

    /// The young sessions in the witness store, each with the director and incarnation that registered it.
    pub fn records(&self, now_ms: u64) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.state.witness_store().lock().records(now_ms)
    }

    /// Whether this witness may recently have refused live young sessions for lack of room. If so, the witness cannot
    /// answer authoritatively that a session does not exist.
    pub fn may_lack_sessions(&self, now_ms: u64) -> bool {
        self.state.witness_store().lock().stats(now_ms).incomplete_buckets > 0
    }

    /// Number of young sessions in the witness store.
    pub fn stored(&self, now_ms: u64) -> u64 {
        self.state.witness_store().lock().stats(now_ms).records
    }
}
