//! Keeps the session of a connection with direct server return that may be only half-closed.
//!
//! - Idle sessions expire without probes.
//! - A closed session is kept for at least a minute, and for its `idle-timeout` while the table is less than half full.
//! - If the client still acknowledges data three seconds after its FIN, the session is established again. It then
//!   counts as open until its `idle-timeout`, or until a drain probes its client.
//! - If the client sends its FIN before `replicate-after`, the session is not replicated while the server is silent. It
//!   may then be lost if its director fails or leaves.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use crate::session::Expiry;
use crate::session::storage::record::{Record, high, word};

/// The interval between checks of whether new sessions need a closed session's table slot.
const RECHECK_MS: u64 = 2_000;

impl Expiry<'_> {
    /// Returns the time of the next check if a closed session must be kept because its connection may be only
    /// half-closed. Returns `None` otherwise.
    ///
    /// With direct server return, a session counts as closed once its client has sent a FIN, although the backend may
    /// still be preparing a response. Such a session is kept for its whole idle timeout, like an open session. Most of
    /// these connections are in fact fully closed, so the sessions are kept only while the table is less than half
    /// full.
    pub(in crate::session) fn half_closed_recheck_at(
        self,
        record: Record<'_>,
        now: u64,
    ) -> Option<u64> {
        let flags = record.flags();
        let until = record.last_packet() + u64::from(high(record.get(word::TIMES)));
        let kept = record.mode().is_direct()
            && flags.closing()
            && !flags.has(SessionFlags::RESET)
            && !record.state().is_detached()
            && now < until
            && self.table.sessions() < self.table.slab.capacity() / 2;
        kept.then(|| until.min(now + RECHECK_MS))
    }
}
