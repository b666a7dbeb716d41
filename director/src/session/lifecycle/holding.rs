//! Decides when a director *holds* a session and when it releases the hold. A hold subscribes a director that does not
//! store the session's shard to the session's changes. A director that proposes a session's creation gets a hold
//! automatically, so for most sessions this module only has to release the hold.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionChange;

use super::sweep::{REPEAT_MS, Step};
use crate::session::Side;
use crate::session::state::State;
use crate::session::storage::record::{Record, high, word};

/// How long after a closed session's last packet the sweep keeps proposing a hold (a subscription to the session's
/// changes). This is long enough to outlast a leader election.
const HOLD_CLOSED_MS: u64 = 4_000;

impl Step<'_> {
    /// Whether the session was created by another director and belongs to a shard that this director does not store.
    fn is_outside_copy(&self, record: Record<'_>) -> bool {
        !self.table.shards().stored().contains(self.forwarding.shard(record.bucket()))
            && record.incarnation().creator != self.table.me
    }

    fn propose_hold(&mut self, record: Record<'_>, holds: bool) {
        if self.accepts_proposals(record) {
            let key = record.key(Side::Client).unpack();
            let director = self.table.me;
            let shard = self.forwarding.shard(record.bucket());
            self.out.push((shard, SessionChange::Hold { key, director, holds }));
        }
    }

    /// Proposes a hold (a subscription to a session's changes) for a closed session. This applies if this director
    /// fetched the session from a peer, and the session closed before this director could propose it to the store. If
    /// the store has the session, it answers the hold by confirming this director's copy. The sweep then reports the
    /// close as usual. Returns the time of the next attempt.
    pub(super) fn hold_if_closed(
        &mut self,
        record: Record<'_>,
        state: State,
        due: u64,
    ) -> Option<u64> {
        if !record.flags().closing()
            || state.is_withheld()
            || self.table.shards().stored().contains(self.forwarding.shard(record.bucket()))
        {
            return None;
        }
        let last = record.last_local_packet();
        let is_old = last >= record.get(word::CREATED) + self.replicate_after_ms(record);
        let may_be_stored = is_old || self.policy.expects_move();
        if !may_be_stored || !self.is_outside_copy(record) || self.now >= last + HOLD_CLOSED_MS {
            return None;
        }
        if self.now < due {
            return Some(due);
        }
        self.propose_hold(record, true);
        Some(self.now + REPEAT_MS)
    }

    /// Releases this director's copy of a session if the copy has been unused for the idle timeout. The owner of the
    /// LIP keeps its copy, because the copy reserves the local port.
    pub(super) fn release_if_unused(&mut self, record: Record<'_>, state: State, due: u64) {
        let used = record.last_local_packet().max(record.get(word::REFRESHED));
        if self.now >= due.max(used + u64::from(high(record.get(word::TIMES))))
            && !state.is_owned()
            && !state.is_detached()
            && self.is_outside_copy(record)
            && !self.forwarding.own_lips().contains(&record.key(Side::Backend).unpack().dst)
        {
            self.propose_hold(record, false);
        }
    }
}
