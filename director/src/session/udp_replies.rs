//! Counts the packets that a flow of a listener with `udp-replies` still awaits, and ends the flow.
//!
//! The count is not replicated. Each director counts the packets that it forwards itself.
#![forbid(unsafe_code)]

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionFlags;

use super::state::Transition;
use super::storage::index::Wait;
use super::storage::record::{high, word};
use super::storage::sync::Ordering;
use super::{Lookup, Session, Side};
use crate::session::Opener;

/// The flags of an ended flow. They equal those of a connection that its client has closed.
const ENDED: SessionFlags = SessionFlags(
    SessionFlags::ESTABLISHED.0 | SessionFlags::CLIENT_FIN.0 | SessionFlags::BACKEND_FIN.0,
);

/// A worker reclaims freed slots once in this many flows.
const RECLAIM_INTERVAL: usize = 32;

impl Session<'_> {
    /// Changes the number of awaited packets, and returns the result. Returns `None` if the result would be negative.
    pub(crate) fn add_awaited(&self, change: i64) -> Option<u64> {
        let add = |old: u64| old.checked_add_signed(change);
        let cell = &self.record.0[word::AWAITED];
        add(cell.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?)
    }

    /// Records a client's datagram that precedes the flow's first answer, and returns whether another one preceded it.
    pub(crate) fn note_opening_datagram(&self) -> bool {
        self.record.state().has_several_datagrams()
            || self
                .table
                .apply_transition(self.record, Transition::OpeningDatagram)
                .has_several_datagrams()
    }

    /// Whether this director has forwarded exactly one datagram before the flow's first answer.
    pub(crate) fn is_first_datagram(&self) -> bool {
        self.record.state().has_one_datagram()
    }

    /// Makes a flow a closed session.
    pub(crate) fn end_flow(&self) {
        self.set_flags(ENDED);
        // A closed session is not replicated and yields its resources, so it need not stay in the half-open pool.
        if self.is_tentative() {
            self.confirm();
        }
    }

    /// Whether a director has called [`Session::end_flow`] for this UDP flow.
    pub(crate) fn is_ended_flow(&self) -> bool {
        self.flags().has(ENDED)
    }

    /// Whether this is an ended flow whose local port cannot have passed to another client. Only the director that
    /// allocated the port knows that.
    pub(crate) fn accepts_late_replies(&self) -> bool {
        self.is_ended_flow() && self.is_from_this_process()
    }

    /// Releases the client key for the socket's next flow. The reply key stays, so that late replies still reach this
    /// client and no other. Returns false if another thread holds the key's lock.
    pub(crate) fn detach_flow(&self) -> bool {
        let unlinked = self.table.unlink(self.slot, Side::Client, Wait::No);
        if matches!(unlinked, Ok(true)) {
            self.table.apply_transition(self.record, Transition::Superseded);
            self.table.mark_due(self.record);
        }
        unlinked.is_ok()
    }

    /// Whether this director has opened the session since its last start.
    pub(crate) fn is_from_this_process(&self) -> bool {
        let incarnation = self.incarnation();
        let next = self.table.next_counter.load(Ordering::Relaxed);
        incarnation.creator == self.table.me && high(incarnation.counter) == high(next)
    }
}

impl Opener<'_> {
    /// Frees the session with this reply key, if it is an earlier flow of the socket with the client key `key`.
    pub(crate) fn free_earlier_flow(self, key: &FlowKey, reply: &FlowKey) {
        if let Lookup::Found(slot, _) = self.table.lookup(reply)
            && let earlier = self.table.session(slot)
            && let Some(version) = earlier.record.live_version()
            && earlier.is_detached()
            && earlier.key() == *key
        {
            self.table.free(slot, version, Wait::No);
            // A busy socket frees slots faster than the sweep reclaims them. Every second call only starts an epoch.
            if (earlier.incarnation().counter as usize).is_multiple_of(RECLAIM_INTERVAL) {
                self.table.reclaim(4 * RECLAIM_INTERVAL);
            }
        }
    }
}
