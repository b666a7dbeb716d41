//! Lends the parts of a [`SessionTable`]. A view is only a reference to the table, and is defined beside the state that
//! belongs to it.
#![forbid(unsafe_code)]

use super::{
    AccessLog, BackendCounters, Commits, Copies, Duplicates, Expiry, FlowEntries, Flush, Fragments,
    HalfOpen, Inspection, Opener, Registrations, Remote, Removal, Room, SessionTable, Shards,
    Tentative,
};

impl SessionTable {
    /// Opens sessions, and moves keys from old sessions to new ones.
    #[inline]
    pub fn opener(&self) -> Opener<'_> {
        Opener { table: self }
    }

    /// The pool of half-open sessions, which evicts its oldest when it is full.
    #[inline]
    pub fn half_open(&self) -> HalfOpen<'_> {
        HalfOpen { table: self }
    }

    /// The sessions that a flood with forged addresses may have opened.
    #[inline]
    pub fn tentative(&self) -> Tentative<'_> {
        Tentative { table: self }
    }

    /// The slots and local ports that new sessions can use, including those that finished sessions yield.
    #[inline]
    pub fn room(&self) -> Room<'_> {
        Room { table: self }
    }

    /// The sessions that have timed out.
    #[inline]
    pub fn expiry(&self) -> Expiry<'_> {
        Expiry { table: self }
    }

    /// Removes sessions by force, and refuses those of removed listeners and backends.
    #[inline]
    pub fn removal(&self) -> Removal<'_> {
        Removal { table: self }
    }

    /// The sessions' entries in the fast lane.
    #[inline]
    pub fn flow_entries(&self) -> FlowEntries<'_> {
        FlowEntries { table: self }
    }

    /// The commits of new sessions to their witnesses.
    #[inline]
    pub fn commits(&self) -> Commits<'_> {
        Commits { table: self }
    }

    /// The registrations of young sessions: those to send, and those that have arrived.
    #[inline]
    pub fn registrations(&self) -> Registrations<'_> {
        Registrations { table: self }
    }

    /// The copies of other directors' sessions that this director holds as their witness.
    #[inline]
    pub fn copies(&self) -> Copies<'_> {
        Copies { table: self }
    }

    /// Decides between two sessions for one connection, and queues the resets of the losers.
    #[inline]
    pub fn duplicates(&self) -> Duplicates<'_> {
        Duplicates { table: self }
    }

    /// Inserts and ends the sessions that the store and other directors report.
    #[inline]
    pub fn remote(&self) -> Remote<'_> {
        Remote { table: self }
    }

    /// The sessions that must be replicated before a drain or a stop.
    #[inline]
    pub fn flush(&self) -> Flush<'_> {
        Flush { table: self }
    }

    /// Passes the table's memory from one process to the next.
    #[cfg(not(all(test, feature = "loom")))]
    #[inline]
    pub fn restart(&self) -> super::Restart<'_> {
        super::Restart { table: self }
    }

    /// The counts of sessions by listener and backend.
    #[inline]
    pub fn counters(&self) -> BackendCounters<'_> {
        BackendCounters { table: self }
    }

    /// The reports of ended sessions, for listeners with an access log.
    #[inline]
    pub fn access_log(&self) -> AccessLog<'_> {
        AccessLog { table: self }
    }

    /// The flows of recently fragmented packets.
    #[inline]
    pub fn fragments(&self) -> Fragments<'_> {
        Fragments { table: self }
    }

    /// Reads sessions for operators and tests, from threads other than the workers.
    #[inline]
    pub fn inspection(&self) -> Inspection<'_> {
        Inspection { table: self }
    }

    /// The store's shards.
    #[inline]
    pub fn shards(&self) -> &Shards {
        &self.shards
    }
}
