//! Opens a session: checks the limits, allocates a slot, writes the record and inserts both index entries.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, Incarnation, SessionFlags, TIME_WAIT_LINGER_MS};

use crate::session::EndReason;
use crate::session::state::{Initially, State, Transition};
use crate::session::stats::count;
use crate::session::storage::index::{Busy, Target, Wait};
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{TIME_BASE_MS, half, high, pack, pack_replicate_after, word};
use crate::session::table::SessionTable;
use crate::session::{Side, Slot};
use crate::syn_cookie::Cookie;

/// The parameters of a new session.
#[derive(Clone, Debug)]
pub struct NewSession {
    /// The flow key from the client to the VIP.
    pub key: FlowKey,
    /// The flow key from the backend to the LIP.
    pub reply: FlowKey,
    /// The session's listener.
    pub listener: ListenerId,
    /// The chosen backend.
    pub backend: BackendId,
    /// The forwarding mode, which determines how the session's packets are rewritten.
    pub mode: ForwardingMode,
    /// The session's bucket, a hash of the client's address, port and protocol. With full NAT, the local port belongs
    /// to the same bucket.
    pub bucket: Bucket,
    /// The listener's idle timeout.
    pub idle_timeout_ms: u32,
    /// The listener's `replicate-after` setting.
    pub replicate_after: ReplicateAfter,
    /// The creation time, as Unix time in milliseconds. If the session replaces an older session, `open` raises this
    /// value above the older session's stamp.
    pub stamp: u64,
    /// The client's initial sequence number (TCP), 0 for UDP.
    pub isn: u32,
    /// The flags after the first packet.
    pub flags: SessionFlags,
    /// The sequence number that follows the first packet.
    pub seq_end: u32,
    /// Acknowledgement number of the first packet.
    pub ack: u32,
    /// The old session with the same client key, which the new session replaces. This field is set when a SYN arrives
    /// for a closing session.
    pub replaces: Option<Slot>,
    /// The SYN cookie that the client has acknowledged, if any.
    pub cookie: Option<Cookie>,
}

/// The reason why a session was not opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// The table holds `max_sessions` sessions, or its freed slots cannot be reused yet.
    #[error("the session table is full")]
    Full,
    /// The limit on half-open sessions was reached.
    #[error("the pool of half-open sessions is full")]
    HalfOpenFull,
    /// Half-open sessions hold a quarter of this port class: try another LIP or backend.
    #[error("the half-open quota of this port class is exhausted")]
    ClassFull,
    /// Another session has this reply key: try another local port.
    #[error("the local port is in use")]
    ReplyTaken,
    /// The client key has a session already.
    #[error("the flow already has a session")]
    Exists(Slot),
    /// The listener or backend was removed. Retry in the next batch, with the new tables.
    #[error("the listener or the backend was removed")]
    Removed,
    /// Another thread held a lock for one of the keys. Retry in the next batch.
    #[error("another thread holds a lock for one of the keys")]
    Contended,
}

/// Opens sessions, and moves keys from old sessions to new ones.
#[derive(Clone, Copy)]
pub struct Opener<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Opener<'_> {
    /// Prefetches the parts of the index that the opening and the commit of a session need. `reply` is its reply key, if
    /// that is known already.
    #[inline]
    pub(crate) fn prefetch(self, key: &FlowKey, reply: Option<FlowKey>) {
        self.table.l2.prefetch_insertion(&PackedKey::new(key));
        self.table.l2.prefetch_lookup(&PackedKey::of_copy(key));
        if let Some(reply) = reply {
            self.table.l2.prefetch_insertion(&PackedKey::new(&reply));
        }
    }

    /// Opens a session. When this returns, every thread can look up both directions.
    pub fn open(self, new: NewSession, now_ms: u64) -> Result<Slot, OpenError> {
        let key = PackedKey::new(&new.key);
        let reply = PackedKey::new(&new.reply);
        self.table.l2.prefetch_insertion(&reply);
        // Check the reply key first, because a port in use is the most common failure and must be cheap.
        let closed = match self.table.target(&reply, Wait::No)? {
            Some(occupant) => Some(self.closed_dnat(occupant, &new).ok_or(OpenError::ReplyTaken)?),
            None => None,
        };
        let old = self.table.target(&key, Wait::No)?.map(Target::slot);
        let mut stamp = new.stamp;
        if let Some(old) = old {
            if self.table.record(old).live_version().is_none() {
                // The old session was freed, and its index entry is about to be removed.
                self.table.finish_free(old, Wait::No);
                return Err(self.contended());
            }
            if new.replaces != Some(old) {
                return Err(OpenError::Exists(old));
            }
            stamp = stamp.max(self.table.record(old).get(word::STAMP).saturating_add(1));
        }
        if let Some((closed, version)) = closed {
            // Make the new session newer than the closed one. Directors that still hold the closed session then assign
            // the reply key to the new session.
            stamp = stamp.max(self.table.record(closed).get(word::STAMP).saturating_add(1));
            if self.table.end(closed, version, Wait::No, EndReason::Replaced) {
                count(&self.table.counts.superseded);
            }
        }
        let half_open = !new.flags.established();
        let class =
            if half_open { Some(self.table.half_open().reserve(&reply, new.mode)?) } else { None };
        let Some(slot) = self.table.room().take_slot() else {
            if let Some(class) = class {
                self.table.half_open().release(class);
            }
            count(&self.table.counts.full);
            return Err(OpenError::Full);
        };
        let now = now_ms + TIME_BASE_MS;
        let version = self.write_new(slot, &new, &key, &reply, stamp, now);
        self.insert_keys(slot, version, old, Wait::No)?;
        self.table.counters().count_opened(slot);
        Ok(slot)
    }

    /// `occupant` is the session that currently has the reply key. Returns its slot and version if it is a closed
    /// `dnat` session. Such a session must give up the key to `new`.
    ///
    /// With `dnat`, the reply key contains the client's port, so the new session cannot choose another reply key.
    fn closed_dnat(self, occupant: Target, new: &NewSession) -> Option<(Slot, u64)> {
        if new.mode != ForwardingMode::Dnat || new.replaces == Some(occupant.slot()) {
            return None;
        }
        let record = self.table.record(occupant.slot());
        let version = record.live_version()?;
        let yields = record.mode() == ForwardingMode::Dnat && record.flags().closing();
        yields.then_some((occupant.slot(), version))
    }

    pub(in crate::session) fn write_new(
        self,
        slot: Slot,
        new: &NewSession,
        key: &PackedKey,
        reply: &PackedKey,
        stamp: u64,
        now: u64,
    ) -> u64 {
        let record = self.table.record(slot);
        let (replicate_after, never) = pack_replicate_after(new.replicate_after);
        record.begin_write();
        record.put_keys(key, reply, new.mode, new.bucket);
        record.put_counters(
            self.table.counter_slots.slot_for(new.listener, Some(new.backend)),
            self.table.load.client_bits(new.listener),
        );
        record.put(word::TARGET, pack(new.listener.0, new.backend.0));
        record.put_incarnation(&Incarnation {
            stamp,
            creator: self.table.me,
            counter: self.table.next_counter.fetch_add(1, Ordering::Relaxed),
            isn: new.isn,
        });
        record.put(word::CREATED, now);
        record.put(word::TIMES, pack(new.idle_timeout_ms, replicate_after));
        record.put(word::FLOW_ENTRIES, 0);
        record.put(word::OWNER, pack(self.table.me.0, 0));
        record.put(word::CLIENT + half::LOCAL, now);
        record.put(word::CLIENT + half::LOCAL_SEQ_ACK, pack(new.seq_end, new.ack));
        record.put(word::CLIENT + half::REMOTE, 0);
        record.put(word::BACKEND + half::LOCAL, 0);
        record.put(word::BACKEND + half::REMOTE, 0);
        record.put(word::REPORTED, 0);
        record.put(word::REFRESHED, now);
        record.put(word::DUE, 0);
        record.put(word::AWAITED, 0);
        let mut flags = new.flags;
        if let Some(cookie) = new.cookie {
            record.put_cookie(cookie);
            flags = flags.with(SessionFlags::SYN_COOKIE);
        }
        let mut state = State::new(flags).with(Initially::Owned);
        if !new.flags.established() {
            state = state.with(Initially::InPool);
        }
        if never {
            state = state.with(Initially::NeverReplicated);
        }
        if new.replaces.is_some_and(|old| self.table.record(old).key(Side::Backend) == *reply) {
            state = state.with(Initially::Reopened);
        }
        if new.replaces.is_none_or(|old| self.table.session(old).may_hide_connection())
            && self
                .table
                .shards()
                .shard_of(new.bucket)
                .is_some_and(|shard| !self.table.shards().stored().contains(shard))
        {
            state = state.with(Initially::Provisional);
        }
        // Never mark a reopened session as tentative (possibly part of a flood), because it may continue a half-closed
        // connection.
        if !state.is_reopened() && self.table.tentative().must_include(record, state) {
            state = state.with(Initially::Tentative);
        }
        self.table.init_state(record, state);
        record.publish()
    }

    /// Inserts both keys of a fully written record into L2. If `old` is set, the new session takes over the client key
    /// of that session. If any other session has one of the keys, the new session is freed.
    pub(in crate::session) fn insert_keys(
        self,
        slot: Slot,
        version: u64,
        old: Option<Slot>,
        wait: Wait,
    ) -> Result<(), OpenError> {
        if let Err(error) = self.table.removal().check_published(slot, wait) {
            self.table.free(slot, version, wait);
            return Err(error);
        }
        let link = |side| {
            let taken = self.table.l2.insert(&self.table.slab, Target::new(slot, side), wait);
            taken.map_err(|Busy| self.contended())
        };
        // Count the port before inserting the entry, because the thread that removes the entry decrements the count.
        let record = self.table.record(slot);
        let class = (!record.is_copy())
            .then(|| self.table.classes.counter_index(&record.key(Side::Backend)));
        if let Some(class) = class {
            self.table.classes.occupy(class);
        }
        let backend = link(Side::Backend).and_then(|taken| match taken {
            Some(_) => Err(OpenError::ReplyTaken),
            None => Ok(()),
        });
        if let Some(class) = class.filter(|_| backend.is_err()) {
            self.table.classes.release(class);
        }
        let outcome = backend.and_then(|()| match old {
            Some(old) => self.displace(old, slot, wait),
            None => match link(Side::Client)? {
                Some(other) => Err(OpenError::Exists(other.slot())),
                None => Ok(()),
            },
        });
        let freed_concurrently = match outcome {
            Ok(()) => self.table.record(slot).live_version() != Some(version),
            Err(_) => !self.table.free(slot, version, wait),
        };
        if !freed_concurrently {
            return outcome;
        }
        // Another thread has freed this session meanwhile, either for a session with a better claim to the reply key or
        // because the listener or backend was removed. That thread may have looked for the index entries before they
        // existed. The entries must be removed, so even a worker waits for the lock here. This case is very rare: the
        // other event must happen within a few nanoseconds of this insertion.
        for side in [Side::Client, Side::Backend] {
            let _ = self.table.unlink(slot, side, Wait::Yes);
        }
        outcome.and_then(|()| Err(self.contended()))
    }

    /// Moves the client key from the replaced session to the new session. The move is atomic and is the last step of
    /// opening. If opening fails, the next attempt therefore still finds the old session and its timestamp.
    fn displace(self, old: Slot, new: Slot, wait: Wait) -> Result<(), OpenError> {
        let Some(version) = self.table.record(old).live_version() else {
            return Err(self.contended());
        };
        let from = Target::new(old, Side::Client);
        let to = Target::new(new, Side::Client);
        match self.table.l2.replace(&self.table.slab, from, to, wait) {
            Ok(true) => {
                self.detach_or_free(old, version, wait);
                Ok(())
            }
            Ok(false) | Err(Busy) => Err(self.contended()),
        }
    }

    /// Frees this session's client key for a newer session. The port stays reserved if the backend is in TIME_WAIT.
    pub(in crate::session) fn supersede(
        self,
        slot: Slot,
        version: u64,
        wait: Wait,
    ) -> Result<(), Busy> {
        // If the entry is gone, another thread has already superseded the session.
        if self.table.unlink(slot, Side::Client, wait)? {
            self.detach_or_free(slot, version, wait);
        }
        Ok(())
    }

    /// Detaches or frees a session that has lost its client key to a newer one.
    pub(in crate::session) fn detach_or_free(self, slot: Slot, version: u64, wait: Wait) {
        let record = self.table.record(slot);
        count(&self.table.counts.superseded);
        let flags = record.flags();
        let limit_ms = flags.idle_limit_ms(high(record.get(word::TIMES)));
        if flags.closing() && limit_ms == TIME_WAIT_LINGER_MS {
            self.table.apply_transition(record, Transition::Superseded);
            self.table.mark_due(record);
        } else {
            self.table.end(slot, version, wait, EndReason::Replaced);
        }
    }

    pub(in crate::session) fn contended(self) -> OpenError {
        count(&self.table.counts.contended);
        OpenError::Contended
    }
}
