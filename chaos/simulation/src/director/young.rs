//! Young sessions: telling homes of them, being a home, asking homes. The real cores, joined as the
//! store's shell and the node's thread `hf-young` join them.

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

/// Young sessions that a home keeps, and new ones that may wait to be told to one home.
const KEPT: usize = 512;
const WAITING: usize = 256;

/// Slots that a walk over all sessions looks at, at a visit.
const SLOTS: usize = 256;

/// A director's part in young sessions.
pub struct YoungSessions {
    table: Arc<SessionTable>,
    part: Part,
    walk: Option<YoungWalk>,
    /// Twins of what was opened here that had expired.
    pub expired_twins: u64,
}

impl YoungSessions {
    /// Of a life of a director.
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

    /// What it keeps as a home: the store tells it what is applied.
    pub fn keeper(&self) -> Arc<Mutex<Keeper>> {
        self.part.keeping().clone()
    }

    /// The members as last committed. Whether a bucket of which something is kept here got other homes.
    pub fn membership(&mut self, now_ms: u64, cluster: &ClusterState) -> bool {
        let kept: BTreeSet<_> =
            self.records(now_ms).iter().map(|(r, _)| r.bucket(&cluster.bucket_key)).collect();
        let homes =
            || -> Vec<_> { kept.iter().map(|bucket| self.asked(now_ms, *bucket)).collect() };
        let before = homes();
        self.part.membership(now_ms, cluster);
        before != homes()
    }

    /// A session was opened here.
    pub fn opened(&mut self, now_ms: u64, slot: Slot) {
        let Some(record) = self.table.young(slot, now_ms) else { return };
        for first in self.part.opened(now_ms, &[record], Some(&*self.table)) {
            self.expired_twins += u64::from(first.idle_ms() >= first.idle_limit_ms());
        }
    }

    /// Goes on with what is to be told.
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

    /// Sessions that wait to be told to a home.
    pub fn queued(&self) -> u64 {
        self.part.saying().lock().stats().queued
    }

    /// Whether something waits to be told.
    pub fn waits(&self) -> bool {
        self.part.saying().lock().stats().queued > 0 || self.walk.is_some()
    }

    /// Established sessions of directors that are gone, to be handed to their shards.
    pub fn orphans(&mut self, now_ms: u64) -> Vec<SessionRecord> {
        self.part.orphans(now_ms, Some(&*self.table))
    }

    /// Others' young sessions have come.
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

    /// A home has something to say about what it was told.
    pub fn answered(&mut self, now_ms: u64, from: DirectorId, answer: &Registration) {
        self.part.answered(now_ms, from, answer, Some(&*self.table));
    }

    /// The homes of a bucket.
    pub fn asked(&self, now_ms: u64, bucket: Bucket) -> Vec<DirectorId> {
        self.part.with_homes(|homes| homes.asked(now_ms, bucket).0.to_vec()).unwrap_or_default()
    }

    /// Its part in young sessions.
    pub fn part(&self) -> &Part {
        &self.part
    }

    /// What is known here, in the table and as a home.
    pub fn look(&self, now_ms: u64, cluster: &ClusterState, key: &FlowKey) -> Answer {
        let kept = self.part.keeping().lock().find(now_ms, bucket_of(cluster, key), key);
        self.table.tick(now_ms);
        homes::known(kept, self.table.find(key))
    }

    /// The same for a query that carries the client's acknowledgement number.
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

    /// Whether a home keeps this session of a director that died.
    pub fn keeps(&self, now_ms: u64, cluster: &ClusterState, record: &SessionRecord) -> bool {
        match self.part.keeping().lock().find(now_ms, bucket_of(cluster, &record.key), &record.key)
        {
            Kept::Session(young) => young.incarnation == record.incarnation,
            _ => false,
        }
    }

    /// Whether a home keeps a session of the same opening.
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

    /// Young sessions of others kept here, and who said them in which life.
    pub fn records(&self, now_ms: u64) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.part.keeping().lock().records(now_ms)
    }

    /// Whether young sessions that live may have found no room here lately, so that it denies none.
    pub fn is_unsure(&self, now_ms: u64) -> bool {
        self.part.keeping().lock().stats(now_ms).unsure_buckets > 0
    }

    /// Young sessions of others kept here.
    pub fn kept(&self, now_ms: u64) -> u64 {
        self.part.keeping().lock().stats(now_ms).kept
    }
}
