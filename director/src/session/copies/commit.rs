//! Stores the copy that another director's first packet waits for, unless the flow already has a session.
#![forbid(unsafe_code)]

use holdfast_schema::copies::{BatchId, CopyTable, SessionCopy};
use holdfast_schema::flow::Protocol;
use holdfast_schema::protection::{Commit, CommitVerdict};
use holdfast_schema::session::{Incarnation, SessionFlags, SessionRecord, SessionSink};

use crate::session::Copies;
use crate::session::lifecycle::idle_expiry::is_expiring;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;

fn have_one_creator(a: &Incarnation, b: &Incarnation) -> bool {
    (a.creator, a.counter >> 32) == (b.creator, b.counter >> 32)
}

/// Whether the sender of a commit must use the session `known` instead of its own.
fn precedes(known: &SessionRecord, commit: &Commit) -> bool {
    let new = &commit.record.incarnation;
    let is_live =
        !known.flags.closing() && known.idle_ms() < known.idle_limit_ms() && !is_expiring(known);
    let is_connected = known.key.protocol == Protocol::Tcp && known.flags.is_verified();
    let is_cookie = commit.record.flags.has(SessionFlags::SYN_COOKIE);
    let wins = match known.incarnation.isn == new.isn {
        // The client of a cookie session is connected, and its backend has answered.
        true if is_cookie => is_connected && !known.flags.awaits_backend(),
        false if is_cookie => is_connected && known.incarnation > *new,
        true => is_connected || !commit.replaces,
        false => known.incarnation > *new && !commit.replaces,
    };
    wins && is_live && known.key == commit.record.key && !have_one_creator(&known.incarnation, new)
}

impl Copies<'_> {
    /// Returns this director's copy of a session that precedes its own new one. Never waits.
    pub(crate) fn preceding_copy(self, commit: &Commit) -> Option<SessionRecord> {
        let target =
            self.table.target(&PackedKey::of_copy(&commit.record.key), Wait::No).ok()??;
        let record = self.table.record(target.slot());
        record.live_version()?;
        Some(record.describe(self.table.now())).filter(|known| precedes(known, commit))
    }

    /// Returns the ordinary session that precedes a peer's new one. Of two uncommitted sessions, the older one stays.
    fn preceding_session(self, commit: &Commit) -> Option<SessionRecord> {
        let target = self.table.target(&PackedKey::new(&commit.record.key), Wait::Yes).ok()??;
        let known = self.table.find(&commit.record.key).session()?;
        let waits = self.table.record(target.slot()).state().awaits_commit();
        let yields = waits
            && known.incarnation > commit.record.incarnation
            && (commit.record.flags.is_verified() || !known.flags.is_verified());
        (!yields && precedes(&known, commit)).then_some(known)
    }

    /// Refreshes the copy of a committed session, or creates it. Returns false if this director has another record of the
    /// flow, because only a registration decides between sessions.
    pub(in crate::session) fn store_update(self, update: &SessionRecord, batch: BatchId) -> bool {
        let _guest = self.table.slab.epochs.guest();
        let mut record = update.clone();
        if self.table.target(&PackedKey::new(&record.key), Wait::Yes) != Ok(None) {
            return false;
        }
        let known = self.table.copy(&record.key).map(|copy| copy.record);
        match &known {
            Some(known)
                if (known.incarnation, known.generation)
                    != (record.incarnation, record.generation) =>
            {
                return false;
            }
            Some(known) => record.merge(known),
            None => {}
        }
        let copy = SessionCopy { record, batch };
        let expected = known.map(|known| known.incarnation);
        let is_stored = self.table.put_copy(&copy, expected);
        if expected.is_none() {
            self.table.registered(std::slice::from_ref(&copy.record));
        }
        is_stored
    }

    pub(in crate::session) fn judge_commit(
        self,
        commit: &Commit,
        batch: BatchId,
    ) -> Option<CommitVerdict> {
        let _guest = self.table.slab.epochs.guest();
        let mut record = commit.record.clone();
        if let Some(known) = self.preceding_session(commit) {
            return Some(CommitVerdict::Preceded(known));
        }
        let present = self.table.copy(&record.key).map(|copy| copy.record);
        let expected = present.as_ref().map(|known| known.incarnation);
        match present {
            // A cookie session was registered before its backend answered.
            Some(known)
                if known.incarnation == record.incarnation && known.flags.awaits_backend() => {}
            Some(known)
                if known.incarnation == record.incarnation
                    && known.generation < record.generation =>
            {
                record = SessionRecord {
                    owner: record.owner,
                    generation: record.generation,
                    client: record.client,
                    ..known
                };
            }
            // The commit is a repetition, or its sender has since replaced the session.
            Some(known)
                if have_one_creator(&known.incarnation, &record.incarnation)
                    && known.incarnation.counter >= record.incarnation.counter =>
            {
                return Some(CommitVerdict::Stored);
            }
            Some(known) if precedes(&known, commit) => return Some(CommitVerdict::Preceded(known)),
            _ if !self.has_room() => return Some(CommitVerdict::Full),
            _ => {}
        }
        let copy = SessionCopy { record, batch };
        let is_stored =
            self.table.put_copy(&copy, expected) && self.find_copy(&copy.record.key).is_some();
        self.table.registered(std::slice::from_ref(&copy.record));
        is_stored.then_some(CommitVerdict::Stored)
    }
}
