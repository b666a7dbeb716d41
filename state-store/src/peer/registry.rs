//! Tracks open connections, so that the connections of a removed peer can be closed immediately.

use parking_lot::Mutex;
use quinn::{Connection, VarInt};

use holdfast_schema::cluster::DirectorId;

use super::error::close;
use super::wire::Purpose;
use crate::pki::Fingerprint;

/// A connection whose peer has been identified.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) peer: DirectorId,
    pub(super) key: Fingerprint,
    pub(super) purpose: Purpose,
    pub(super) accepted: bool,
    pub(super) connection: Connection,
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    entries: Mutex<Vec<Entry>>,
}

impl Registry {
    /// Adds a connection if `pinned` confirms that the peer's key is still in the member list. The check and the
    /// insertion happen under the lock that [`Registry::close_where`] takes. A peer that is removed concurrently
    /// therefore cannot keep its connection.
    pub(super) fn add(&self, entry: Entry, pinned: impl FnOnce() -> bool) -> bool {
        let mut entries = self.entries.lock();
        if !pinned() {
            return false;
        }
        if entry.accepted && entry.purpose != Purpose::Snapshot {
            // The peer has reconnected, so it no longer uses the old connection.
            let same = |e: &Entry| e.accepted && e.peer == entry.peer && e.purpose == entry.purpose;
            for old in entries.extract_if(.., |e| same(e)) {
                old.connection.close(close::REPLACED, b"replaced by a newer connection");
            }
        }
        entries.push(entry);
        true
    }

    /// The address from which a peer's heartbeats arrive.
    pub(super) fn origin(&self, peer: DirectorId) -> Option<std::net::SocketAddr> {
        let entries = self.entries.lock();
        let control =
            entries.iter().find(|e| e.accepted && e.peer == peer && e.purpose == Purpose::Control);
        control.map(|entry| entry.connection.remote_address())
    }

    pub(super) fn remove(&self, connection: &Connection) {
        // Stable IDs are unique among live connections, and the list keeps its connections alive.
        self.entries.lock().retain(|e| e.connection.stable_id() != connection.stable_id());
    }

    /// Closes the connections for which `predicate` returns true, and returns their number.
    pub(super) fn close_where(
        &self,
        predicate: impl Fn(&Entry) -> bool,
        code: VarInt,
        reason: &str,
    ) -> u64 {
        let mut closed = 0;
        for entry in self.entries.lock().extract_if(.., |e| predicate(e)) {
            entry.connection.close(code, reason.as_bytes());
            closed += 1;
        }
        closed
    }
}
