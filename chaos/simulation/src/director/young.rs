//! Young sessions: registering them with witnesses, acting as a witness, and querying witnesses. The real cores are
//! connected as the store's shell and the node's `hf-young` thread connect them.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_director::session::{SessionTable, Slot, YoungWalk};
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionRecord, SessionSink};
use holdfast_state_store::codec::wire::{Register, Registration};
use holdfast_state_store::homes::{self, AckTag, Answer, Keeper, Kept, Part, Saying, bucket_of};
use parking_lot::Mutex;

use super::message::Message;
use crate::plan::Without;

/// The most young sessions that a witness stores. `WAITING` limits the pending registrations for one witness.
const KEPT: usize = 512;
const WAITING: usize = 256;

/// Slots examined in one step of a walk over all sessions.
const SLOTS: usize = 256;

/// A director's registrar and witness store.
pub struct YoungSessions {
    table: Arc<SessionTable>,
    part: Part,
    walk: Option<YoungWalk>,
    /// Number of sessions opened here whose duplicate had already expired.
    pub expired_twins: u64,
}

impl YoungSessions {
    /// Creates the state for one incarnation of a director.
    pub fn new(
        me: DirectorId,
        incarnation: u64,
        table: &Arc<SessionTable>,
        cluster: &ClusterState,
        without: Option<Without>,
    ) -> YoungSessions {
        let off = homes::Without {
            registration: without == Some(Without::Tier1),
            twins: without == Some(Without::Twins),
            authority: without == Some(Without::Authority),
        };
        let (mut saying, mut keeper) =
            (Saying::new(me, incarnation, WAITING), Keeper::new(me, KEPT));
        saying.set_without(off);
        keeper.set_without(off);
        YoungSessions {
            table: table.clone(),
            part: Part::new(saying, keeper, Some(cluster)),
            walk: None,
            expired_twins: 0,
        }
    }

    /// The witness store. The replicated store notifies it of applied changes.
    pub fn keeper(&self) -> Arc<Mutex<Keeper>> {
        self.part.keeping().clone()
    }

    /// Applies the last committed membership. Returns whether the witnesses changed for a bucket with sessions here.
    pub fn membership(&mut self, now_ms: u64, cluster: &ClusterState) -> bool {
        let kept: BTreeSet<_> =
            self.records(now_ms).iter().map(|(r, _)| r.bucket(&cluster.bucket_key)).collect();
        let homes =
            || -> Vec<_> { kept.iter().map(|bucket| self.asked(now_ms, *bucket)).collect() };
        let before = homes();
        self.part.membership(now_ms, cluster);
        before != homes()
    }

    /// Registers a session that was opened here.
    pub fn opened(&mut self, now_ms: u64, slot: Slot) {
        let Some(record) = self.table.young(slot, now_ms) else { return };
        for first in self.part.opened(now_ms, &[record], Some(&*self.table)) {
            self.expired_twins += u64::from(first.idle_ms() >= first.idle_limit_ms());
        }
    }

    /// Continues any full resync and sends pending registrations.
    pub fn turn(&mut self, now_ms: u64, out: &mut Vec<(DirectorId, Message)>) {
        while let Some(slot) = self.table.next_said_again() {
            self.opened(now_ms, slot);
        }
        if self.part.begins_walk(now_ms) {
            self.walk = Some(YoungWalk::default());
        }
        if let (Some(walk), Some(room)) = (&mut self.walk, self.part.room()) {
            let mut records = Vec::new();
            let visit = |record| records.push(record);
            let complete = walk.step(&self.table, now_ms, SLOTS, room, visit);
            self.part.walked(now_ms, &records, complete);
            if complete {
                self.walk = None;
            }
        } else {
            self.walk = None;
        }
        let batches = self.part.batches(now_ms, false, |_| false);
        out.extend(batches.into_iter().map(|(to, batch)| (to, Message::Register(batch))));
    }

    /// Number of sessions that wait to be registered with a witness.
    pub fn queued(&self) -> u64 {
        self.part.saying().lock().stats().queued
    }

    /// Whether registrations or a full resync are pending.
    pub fn waits(&self) -> bool {
        self.part.saying().lock().stats().queued > 0 || self.walk.is_some()
    }

    /// Established sessions of directors that are gone, to be handed to their shards.
    pub fn orphans(&mut self, now_ms: u64) -> Vec<SessionRecord> {
        self.part.orphans(now_ms, Some(&*self.table))
    }

    /// Handles another director's registration of young sessions.
    pub fn register(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        out: &mut Vec<(DirectorId, Message)>,
    ) {
        let answers = self.part.register(now_ms, from, batch, Some(&*self.table)).into_iter();
        out.extend(answers.map(|(to, answer)| (to, Message::Registration(answer))));
    }

    /// Handles a witness's reply to a registration.
    pub fn answered(&mut self, now_ms: u64, from: DirectorId, answer: &Registration) {
        self.part.answered(now_ms, from, answer, Some(&*self.table));
    }

    /// The witnesses of a bucket.
    pub fn asked(&self, now_ms: u64, bucket: Bucket) -> Vec<DirectorId> {
        self.part.with_homes(|homes| homes.asked(now_ms, bucket).0.to_vec()).unwrap_or_default()
    }

    /// The underlying registrar and witness store.
    pub fn part(&self) -> &Part {
        &self.part
    }

    /// Looks a key up in the session table and the witness store.
    pub fn look(&self, now_ms: u64, cluster: &ClusterState, key: &FlowKey) -> Answer {
        let kept = self.part.keeping().lock().find(now_ms, bucket_of(cluster, key), key);
        self.table.tick(now_ms);
        homes::known(kept, self.table.find(key))
    }

    /// Like `look`, for a query that carries the client's acknowledgement number.
    pub fn look_by_ack(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        key: &FlowKey,
        tag: AckTag,
    ) -> Answer {
        self.table.tick(now_ms);
        self.part.find_by_ack(now_ms, (bucket_of(cluster, key), key), tag, || self.table.find(key))
    }

    /// Whether the witness store holds this session of a dead director.
    pub fn keeps(&self, now_ms: u64, cluster: &ClusterState, record: &SessionRecord) -> bool {
        match self.part.keeping().lock().find(now_ms, bucket_of(cluster, &record.key), &record.key)
        {
            Kept::Session(young) => young.incarnation == record.incarnation,
            _ => false,
        }
    }

    /// Whether the witness store holds a session that was opened by the same SYN.
    pub fn keeps_opening(
        &self,
        now_ms: u64,
        cluster: &ClusterState,
        record: &SessionRecord,
    ) -> bool {
        match self.part.keeping().lock().find(now_ms, bucket_of(cluster, &record.key), &record.key)
        {
            Kept::Session(young) => young.incarnation.isn == record.incarnation.isn,
            _ => false,
        }
    }

    /// The young sessions in the witness store, each with the director and incarnation that registered it.
    pub fn records(&self, now_ms: u64) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.part.keeping().lock().records(now_ms)
    }

    /// Whether live young sessions may recently have been refused for lack of room, so that this witness denies none.
    pub fn is_unsure(&self, now_ms: u64) -> bool {
        self.part.keeping().lock().stats(now_ms).unsure_buckets > 0
    }

    /// Number of young sessions in the witness store.
    pub fn kept(&self, now_ms: u64) -> u64 {
        self.part.keeping().lock().stats(now_ms).kept
    }
}
