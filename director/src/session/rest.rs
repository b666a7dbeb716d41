//! The rest of a closed session: its local port is not used again while the backend may be in TIME_WAIT.
//!
//! That is for a new connection's comfort, which might be answered for the old one first and have to repeat its SYN. So
//! it ends early when new sessions need the room, or else some thousand short connections a second would fill the
//! table, and a thousand to one backend its ports.
#![forbid(unsafe_code)]

use holdfast_schema::session::{CLOSE_LINGER_MS, SessionFlags};

use super::record::{Record, high, state, word};
use super::table::SessionTable;

/// How often it is seen whether a closed session is in the way.
const LOOK_AGAIN_MS: u64 = 2_000;

/// What a look at a closed session came to.
pub(super) enum Rest {
    /// New ones need the room.
    Over,
    /// Look again at this time.
    Until(u64),
}

impl SessionTable {
    /// When to look again at a closed session that is kept beyond its rest, if it is.
    ///
    /// With direct server return a session counts as closed from its client's FIN on, although the backend may still
    /// be preparing an answer. Such a session stays for its whole idle timeout, like an open one. Most of them are
    /// really closed, so they stay only while the table is less than half full.
    pub(super) fn keeps_half_closed(&self, record: Record<'_>, now: u64) -> Option<u64> {
        let flags = record.flags();
        let until = record.seen() + u64::from(high(record.get(word::TIMES)));
        let kept = record.mode().is_direct()
            && flags.closing()
            && !flags.has(SessionFlags::RESET)
            && record.get(word::STATE) & state::DETACHED == 0
            && now < until
            && self.sessions() < self.slab.capacity() / 2;
        kept.then(|| until.min(now + LOOK_AGAIN_MS))
    }

    /// Whether a closed session rests on; none: it is open, or the store decides when it goes.
    pub(super) fn rest(&self, record: Record<'_>, bits: u64, now: u64) -> Option<Rest> {
        let stored = bits & (state::ACKED | state::PROPOSED) != 0;
        let detached = bits & state::DETACHED != 0;
        if !SessionFlags((bits & state::FLAGS) as u16).closing() || stored && !detached {
            return None;
        }
        // Other directors hold a stored one as long, and would take packets of the port's next session for its. Nobody
        // hears a backend that answers its client directly: it may be answering still.
        if stored || record.mode().is_direct() {
            return Some(Rest::Until(record.expires()));
        }
        let from = record.seen() + u64::from(CLOSE_LINGER_MS);
        Some(if now < from {
            Rest::Until(from)
        } else if self.is_in_the_way(record) {
            Rest::Over
        } else {
            Rest::Until(now + LOOK_AGAIN_MS)
        })
    }
}
