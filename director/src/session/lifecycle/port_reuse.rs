//! Handles a client that reuses its port for a new connection while the old session still looks open.
//!
//! If this director has missed the end of a connection, it forwards the next SYN from the same client port to the old
//! backend, which accepts the SYN as a new connection. The director notices the new connection because the SYN-ACK
//! acknowledges a different initial sequence number. (With direct server return, the director notices it from the
//! client's next segment.)
//!
//! The new connection then gets its own record, with a new *incarnation*, the value that orders successive sessions
//! with the same addresses and ports. The new incarnation matters if a retransmission of the SYN has opened a session
//! at another director. If the record kept its old incarnation, the other director's session would count as newer and
//! replace it, although the client is not connected through that session.
//!
//! The new session keeps the old record's backend and local port. With a PROXY header, a director never uses the old
//! record to forward a new SYN. A director that has not seen the SYN, but has forwarded the old connection's replies
//! within the last 200 ms, drops the SYN-ACK and acts on its retransmission.
//!
//! With direct server return, a director can send the new connection's segments to the old connection's backend. This
//! happens if the director is partitioned, or has forwarded the old connection within the last 200 ms. The old backend
//! then resets the connection if the SYN went to another backend, as in these cases:
//!
//! - The old backend is no longer eligible, or has reached its `max-connections`.
//! - The director that receives the SYN does not find the closed session.
//! - A persistence binding, or a hash without a query, selects another backend.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::open::{NewSession, OpenError};
use crate::session::EndReason;
use crate::session::Opener;
use crate::session::handle::Session;
use crate::session::stats::count;
use crate::session::storage::index::{Busy, Target, Wait};
use crate::session::storage::record::{TIME_BASE_MS, high, low, word};
use crate::session::{Side, Slot};

impl Opener<'_> {
    /// Moves both keys of the session in `slot` to a new session, because the client has opened a new connection with
    /// initial sequence number `isn`. If the keys determine the backend and forwarding mode, the caller must repeat
    /// those of the old session. `stamp` is the creation time, as in [`NewSession`]. If the result is `Contended`,
    /// retry in the next batch of packets; the retry continues where this call stopped.
    pub fn reopen(
        self,
        slot: Slot,
        backend: BackendId,
        mode: ForwardingMode,
        isn: u32,
        stamp: u64,
        now_ms: u64,
    ) -> Result<Slot, OpenError> {
        let old = self.table.record(slot);
        let Some(version) = old.live_version() else { return Err(self.contended()) };
        let key = old.key(Side::Client);
        let reply = old.key(Side::Backend);
        let occupant = self.table.target(&key, Wait::No)?.map(Target::slot);
        let is_reopened = |occupant: Slot| {
            let record = self.table.record(occupant);
            let same = record.incarnation().isn == isn && record.key(Side::Backend) == reply;
            same && record.live_version().is_some()
        };
        let new = match occupant {
            Some(occupant) if occupant == slot => {
                self.take_client_key(slot, backend, mode, isn, stamp, now_ms)?
            }
            Some(occupant) if is_reopened(occupant) => occupant,
            _ => return Err(self.contended()),
        };
        let from = Target::new(slot, Side::Backend);
        let to = Target::new(new, Side::Backend);
        match self.table.l2.replace(&self.table.slab, from, to, Wait::No) {
            Ok(true) => {
                count(&self.table.counts.superseded);
                self.table.end(slot, version, Wait::No, EndReason::Replaced);
                if self.table.record(new).live_version().is_some() {
                    return Ok(new);
                }
                // The listener or backend was removed, which freed the new session before its index entries were
                // inserted. Remove those entries, as `insert_keys` does.
                for side in [Side::Client, Side::Backend] {
                    let _ = self.table.unlink(new, side, Wait::Yes);
                }
                Err(self.contended())
            }
            Ok(false) | Err(Busy) => Err(self.contended()),
        }
    }

    fn take_client_key(
        self,
        slot: Slot,
        backend: BackendId,
        mode: ForwardingMode,
        isn: u32,
        stamp: u64,
        now_ms: u64,
    ) -> Result<Slot, OpenError> {
        let old = self.table.record(slot);
        let session: Session<'_> = self.table.session(slot);
        let times = old.get(word::TIMES);
        let never = old.state().is_never_replicated();
        let replicate_after =
            if never { ReplicateAfter::Never } else { ReplicateAfter::Millis(low(times)) };
        let header_flags =
            SessionFlags::PROXY_HEADER.with(SessionFlags::PROXY_V1).with(SessionFlags::PROXY_MAC);
        let next = NewSession {
            key: session.key(),
            reply: session.reply(),
            listener: session.listener(),
            backend,
            mode,
            bucket: session.bucket(),
            idle_timeout_ms: high(times),
            replicate_after,
            stamp,
            isn,
            flags: SessionFlags(session.flags().0 & header_flags.0)
                .with(SessionFlags::CLIENT_OPENED),
            seq_end: isn.wrapping_add(1),
            ack: 0,
            replaces: Some(slot),
            cookie: None,
        };
        let stamp = stamp.max(old.get(word::STAMP).saturating_add(1));
        let class = self.table.half_open().reserve(&old.key(Side::Backend), old.mode())?;
        let Some(new) = self.table.room().take_slot() else {
            self.table.half_open().release(class);
            count(&self.table.counts.full);
            return Err(OpenError::Full);
        };
        let key = old.key(Side::Client);
        let reply = old.key(Side::Backend);
        let version = self.write_new(new, &next, &key, &reply, stamp, now_ms + TIME_BASE_MS);
        // Copy the whole word, because its replication delay may be the special value that means "use the listener's
        // setting" (see `word::TIMES`).
        self.table.record(new).put(word::TIMES, times);
        let taken = self.table.removal().check_published(new, Wait::No).and_then(|()| {
            let from = Target::new(slot, Side::Client);
            let to = Target::new(new, Side::Client);
            match self.table.l2.replace(&self.table.slab, from, to, Wait::No) {
                Ok(true) => Ok(new),
                Ok(false) | Err(Busy) => Err(self.contended()),
            }
        });
        match taken {
            Ok(_) => self.table.counters().count_opened(new),
            Err(_) => drop(self.table.free(new, version, Wait::No)),
        }
        taken
    }
}
