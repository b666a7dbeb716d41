//! Updates a session for the steps of its handshakes that the fast lane has forwarded.
//!
//! Any thread that is about to decide on a session calls [`FlowEntries::catch_up`] first. The counters and the
//! witnesses are informed separately, by the worker that reads the event's notice.
//!
//! A worker inserts a session's entries when it forwards the SYN. The program then records these *events*: the
//! backend's answer, the client's ACK, the backend's acknowledgement of the client's address, and each FIN. Any other
//! packet of a half-open session goes to a worker, which removes the entries and handles the rest of that handshake.
//! Sessions of a flood, sessions with a cookie and SYNs with data get no entries until they are established.
//!
//! Of a short connection, only the SYN and these packets therefore visit a worker:
//!
//! - With limits on connections, the client's ACK, which may exceed a limit.
//! - With `client-address`, the client's segments until the backend has acknowledged the address; usually two.
//! - The last ACK, if it arrives after the daemon has seen both FINs.
//!
//! A notice does not wake the worker, so the worker polls for a while after a handshake. A stopping worker closes and
//! empties its rings. If the daemon crashes, its last events are lost. A witness or the next process then recovers the
//! handshake by probing, and a closed connection stays until it expires.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use crate::fast_lane::{Progress, event};
use crate::session::FlowEntries;
use crate::session::Slot;
use crate::session::lifecycle::tentative::is_udp;
use crate::session::state::Transition;
use crate::session::storage::record::word;

/// The mark with which a thread claims the first reply of a UDP flow. No event uses the bit.
const REPLY_APPLIED: u8 = 0x80;

/// The flags of a TCP session after events. With direct server return, the backend's steps are inferred.
fn flags_after(flags: SessionFlags, events: u8, is_direct: bool) -> SessionFlags {
    type F = SessionFlags;
    // The program does not know the FINs that a worker or another director has seen. With a PROXY header, such a FIN
    // removes the flow entries.
    let knows_order = !flags.ending() || flags.has(F::PROXY_HEADER) && !flags.has(F::BACKEND_FIN);
    let backend_closed = F::BACKEND_FIN.with(F::BACKEND_CLOSED_FIRST);
    [
        (event::ANSWERED, true, F::BACKEND_ANSWERED),
        (event::ESTABLISHED, true, F::BACKEND_ANSWERED.with(F::ESTABLISHED)),
        (event::ADDRESS_ACKED, flags.has(F::PROXY_HEADER), F::PROXY_HEADER_ACKED),
        (event::CLIENT_FIN, true, F::CLIENT_FIN),
        (event::CLIENT_FIN, is_direct, backend_closed),
        (event::BACKEND_FIN, true, F::BACKEND_FIN),
        (event::CLOSED_FIRST, knows_order, F::BACKEND_CLOSED_FIRST),
    ]
    .into_iter()
    .filter(|(event, applies, _)| *applies && events & event != 0)
    .fold(flags, |flags, (.., added)| flags.with(added))
}

impl<'t> FlowEntries<'t> {
    #[inline]
    pub(crate) fn progress(self, slot: Slot) -> Option<Progress<'t>> {
        self.table.fast_lane()?.progress(slot.0)
    }

    /// Copies everything that the fast lane has recorded into a session, and returns all of its events. The caller must
    /// be a worker or a guest, so that the slot is not reused meanwhile.
    #[inline]
    pub(crate) fn catch_up(self, slot: Slot) -> u8 {
        // Read the events first, because the program records the numbers of their packets before them.
        let events = self.progress(slot).map_or(0, |progress| progress.events());
        self.collect_activity(self.table.record(slot));
        if events != 0 {
            self.apply_events(slot, events);
        }
        events
    }

    #[inline(never)]
    fn apply_events(self, slot: Slot, events: u8) {
        let record = self.table.record(slot);
        if record.live_version().is_none() {
            return;
        } else if is_udp(record) {
            return self.apply_first_reply(slot);
        }
        let flags = record.flags();
        let after = flags_after(flags, events, record.mode().is_direct());
        if after != flags {
            self.table.apply_transition(record, Transition::Observed(after));
            self.table.mark_due(record);
        }
    }

    fn apply_first_reply(self, slot: Slot) {
        if self.progress(slot).is_none_or(|progress| progress.claim(REPLY_APPLIED) == 0) {
            return;
        }
        // Many flows fall silent after their first reply, so a flow enters the fast lane again only if it continues.
        self.pause(slot);
        let session = self.table.session(slot);
        session.set_flags(SessionFlags::BACKEND_ANSWERED.with(SessionFlags::ESTABLISHED));
        // With `udp-replies`, the program forwards a reply only if a single one is awaited.
        if session.record.get(word::AWAITED) != 0 && session.add_awaited(-1) == Some(0) {
            session.end_flow();
        }
    }

    /// Catches up with the session that a notice names. Returns the events that no worker has reported yet, or `None` if
    /// the session has ended.
    pub(crate) fn take_events(self, slot: Slot) -> Option<u8> {
        self.table.record(slot).live_version()?;
        let new = self.progress(slot)?.claim(self.catch_up(slot));
        if new & event::OPENED != 0 {
            self.end_opening(slot);
        }
        Some(new)
    }
}
