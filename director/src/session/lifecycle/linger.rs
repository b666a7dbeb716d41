//! Keeps a closed session, so that its local port is not reused while the backend may be in TIME_WAIT.
//!
//! Keeping the session is only an optimisation. If the port is reused early, the new connection might first get a reply
//! meant for the old connection and have to retransmit its SYN. A closed session is therefore freed early when new
//! sessions need its table slot or its port. If closed sessions were never freed early, a few thousand short
//! connections per second would fill the table, and a thousand per second would use up the local ports for one backend.
#![forbid(unsafe_code)]

use holdfast_schema::session::{CLOSE_LINGER_MS, SessionFlags};

use crate::session::storage::record::{Record, high, state, word};
use crate::session::table::SessionTable;

/// The interval between checks of whether new sessions need a closed session's table slot or port.
const RECHECK_MS: u64 = 2_000;

/// The result of checking a closed session.
pub(in crate::session) enum Linger {
    /// Free the session, because new sessions need its table slot or port.
    Evict,
    /// Check again at this time.
    Until(u64),
}

impl SessionTable {
    /// Returns the time of the next check if a closed session must be kept because its connection may be only
    /// half-closed. Returns `None` otherwise.
    ///
    /// With direct server return, a session counts as closed once its client has sent a FIN, although the backend may
    /// still be preparing a response. Such a session is kept for its whole idle timeout, like an open session. Most of
    /// these connections are in fact fully closed, so the sessions are kept only while the table is less than half
    /// full.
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

    /// Decides whether to keep a closed session. Returns `None` if the session is still open, or if the store is
    /// responsible for expiring it.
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
        // Two kinds of session are kept until they expire. Other directors keep a stored session that long, and would
        // confuse it with the next session on the same port. With direct server return, the backend may still be
        // sending, unseen by any director.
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
