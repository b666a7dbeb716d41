//! Keeps a closed session, so that its local port is not reused while the backend may be in TIME_WAIT.
//!
//! The store is the set of Raft groups (shards) that replicate sessions to all directors.
//!
//! This is only an optimisation: if the port is reused early, the new connection might first get a reply meant for the
//! old connection and have to retransmit its SYN. So a closed session is freed early when new sessions need the room.
//! Without that rule, a few thousand short connections per second would fill the table, and a thousand per second would
//! use up the local ports for one backend.
#![forbid(unsafe_code)]

use holdfast_schema::session::{CLOSE_LINGER_MS, SessionFlags};

use crate::session::storage::record::{Record, high, state, word};
use crate::session::table::SessionTable;

/// The interval for checking whether new sessions need a closed session's room.
const RECHECK_MS: u64 = 2_000;

/// The result of checking a closed session.
pub(in crate::session) enum Linger {
    /// Free the session, because new sessions need the room.
    Evict,
    /// Check again at this time.
    Until(u64),
}

impl SessionTable {
    /// If a closed session is kept because it may be only half-closed, returns the time of the next check.
    ///
    /// With direct server return a session counts as closed from its client's FIN on, although the backend may still be
    /// preparing an answer. Such a session stays for its whole idle timeout, like an open one. Most of these sessions
    /// are really closed, so they stay only while the table is less than half full.
    pub(in crate::session) fn half_closed_recheck_at(
        &self,
        record: Record<'_>,
        now: u64,
    ) -> Option<u64> {
        let flags = record.flags();
        let until = record.last_packet() + u64::from(high(record.get(word::TIMES)));
        let kept = record.mode().is_direct()
            && flags.closing()
            && !flags.has(SessionFlags::RESET)
            && record.get(word::STATE) & state::DETACHED == 0
            && now < until
            && self.sessions() < self.slab.capacity() / 2;
        kept.then(|| until.min(now + RECHECK_MS))
    }

    /// Decides whether to keep a closed session. Returns `None` if it is open, or if the store decides when it ends.
    pub(in crate::session) fn linger(
        &self,
        record: Record<'_>,
        bits: u64,
        now: u64,
    ) -> Option<Linger> {
        let stored = bits & (state::ACKED | state::PROPOSED) != 0;
        let detached = bits & state::DETACHED != 0;
        if !SessionFlags((bits & state::FLAGS) as u16).closing() || stored && !detached {
            return None;
        }
        // Other directors keep a stored session until it expires, and would match the port's next session against it.
        // With direct server return, the backend may still be sending without any director seeing it.
        if stored || record.mode().is_direct() {
            return Some(Linger::Until(record.expires_at()));
        }
        let earliest = record.last_packet() + u64::from(CLOSE_LINGER_MS);
        Some(if now < earliest {
            Linger::Until(earliest)
        } else if self.blocks_new_sessions(record) {
            Linger::Evict
        } else {
            Linger::Until(now + RECHECK_MS)
        })
    }
}
