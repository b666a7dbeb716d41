//! Registers a simulated director's young sessions with their witnesses, and acts as a witness for other directors.
//!
//! This module drives the product's I/O-free logic. It stands in for the real store's I/O layer and the daemon's
//! `hf-young` thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_director::session::{SessionTable, Slot, YoungScan};
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::codec::wire::{Register, Registration};
use holdfast_state_store::witness::{self, Registrar, Roles, Witness};

use super::message::Message;
use crate::plan::Without;

/// The maximum number of young sessions that a witness stores. `MAX_PENDING` is the maximum number of registrations
/// that may wait to be sent to one witness.
pub const MAX_COPIES: u32 = 512;
const MAX_PENDING: usize = 256;

/// The number of session table slots that are examined in one step of a walk over all sessions.
const SLOTS_PER_STEP: usize = 256;

/// A director's two roles: the registrar sends the director's own young sessions to witnesses, and the witness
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
        let (mut registrar, mut witness) =
            (Registrar::new(me, incarnation, MAX_PENDING), Witness::new(me));
        registrar.disable(disabled);
        witness.disable(disabled);
        YoungSessions {
            table: table.clone(),
            state: Roles::new(registrar, witness, Some(cluster)),
            walk: None,
            expired_duplicates: 0,
            received: 0,
        }
    }

    /// Applies the last committed membership. Returns whether the witnesses changed for any bucket of which this
    /// director has copies.
    pub fn apply_membership(&mut self, now_ms: u64, cluster: &ClusterState) -> bool {
        let stored: BTreeSet<_> =
            self.records().iter().map(|(r, _)| r.bucket(&cluster.bucket_key)).collect();
        let witnesses = || -> Vec<_> {
            stored.iter().map(|bucket| self.witnesses_of(now_ms, *bucket)).collect()
        };
        let before = witnesses();
        self.state.set_membership(now_ms, cluster);
        before != witnesses()
    }

    /// Registers a session that this director has opened.
    pub fn register_opened(&mut self, now_ms: u64, slot: Slot) {
        let Some(record) = self.table.registrations().young_record(slot, now_ms) else { return };
        for first in self.state.on_opened(now_ms, &[record], Some(&*self.table)) {
            self.expired_duplicates += u64::from(first.idle_ms() >= first.idle_limit_ms());
        }
    }

    /// Sends pending registrations and continues any full resync. A full resync registers all young sessions with a
    /// witness again.
    pub fn turn(&mut self, now_ms: u64, out: &mut Vec<(DirectorId, Message)>) {
        for count in 0.. {
            let Some(slot) = self.table.duplicates().next_reregistration() else { break };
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
        self.state.report_owners(Some(&*self.table));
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

    /// The underlying registrar and witness.
    pub fn state(&self) -> &Roles {
        &self.state
    }

    /// Whether this witness has a copy of the session.
    pub fn has_session(&self, record: &SessionRecord) -> bool {
        self.table
            .copy(&record.key)
            .is_some_and(|copy| copy.record.incarnation == record.incarnation)
    }

    /// Whether this witness has a copy of a session that was opened by the same SYN.
    pub fn has_session_of_same_syn(&self, record: &SessionRecord) -> bool {
        let copy = self.table.copy(&record.key);
        copy.is_some_and(|copy| copy.record.incarnation.isn == record.incarnation.isn)
    }

    /// This witness's copies, each with the director and incarnation that registered it.
    pub fn records(&self) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.table
            .copies()
            .all()
            .map(|copy| (copy.record, (copy.batch.director, copy.batch.boot)))
            .collect()
    }

    /// Whether this witness may recently have refused live young sessions for lack of room. If so, the witness cannot
    /// answer authoritatively that a session does not exist.
    pub fn may_lack_sessions(&self) -> bool {
        self.table.copy_stats().incomplete_buckets > 0
    }

    /// The number of copies.
    pub fn stored(&self) -> u64 {
        let stats = self.table.copy_stats();
        stats.records + stats.finished
    }
}
