//! Remembers the cookies that have no session yet, and probes their clients.
//!
//! A client that has received a cookie considers itself connected. If it waits for the server's greeting, it never
//! retransmits anything. A probe is a segment that makes the client repeat its ACK, as a retransmitted SYN-ACK would.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

use super::CONNECT_TIMEOUT_MS;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::{BATCH, Core, Release};
use crate::session::Lookup;
use crate::tables::ForwardingTables;
use crate::wire::TcpFlags;
use crate::wire::emit::{BareSegment, bare_frame};

/// The shortest and the longest interval between two probes.
const INTERVAL_MS: (u64, u64) = (1_000, 8_000);

/// A client's flow key, and the acknowledgement number that the client sends for its cookie (the cookie plus one).
type Id = (FlowKey, u32);

/// The progress of a handshake. Each stage has its own share of the table, so a SYN flood can fill only the share of
/// `Issued`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Stage {
    /// The cookie has been sent, but the client's address may be forged.
    Issued,
    /// The client has proved its address, with this cookie or an earlier handshake.
    Verified,
    /// This director may open the session, once the listener admits it.
    Granted,
}

#[derive(Clone, Copy)]
struct Handshake {
    stage: Stage,
    /// The sequence number of the client's first byte.
    first: u32,
    /// The destination and source MAC addresses of the client's frame, kept so that probes need no neighbour
    /// resolution.
    macs: [[u8; 6]; 2],
    since_ms: u64,
    due_ms: u64,
    /// Whether the client was reset. The cookie stays valid after the reset. Without this flag, it could open a session
    /// that replaces a later connection from the same port.
    has_failed: bool,
}

/// One worker's handshakes. All memory is allocated at startup.
pub(in crate::core) struct PendingCookies {
    handshakes: HashMap<Id, Handshake, RandomState>,
    /// The handshakes' timers. Removing a handshake leaves its timer in the heap until the timer is due.
    timers: BinaryHeap<Reverse<(u64, Id)>>,
    /// The number of free entries for each `Stage`.
    free: [usize; 3],
    /// While stage `Issued` has fewer free entries than this, each of its handshakes gets only one probe.
    reserve: usize,
}

impl PendingCookies {
    pub(in crate::core) fn new(capacity: usize, hasher: RandomState) -> PendingCookies {
        PendingCookies {
            // Reserve twice the capacity, because a map that is at most half full reclaims its deleted entries without
            // allocating.
            handshakes: HashMap::with_capacity_and_hasher(2 * capacity + 2, hasher),
            timers: BinaryHeap::with_capacity(2 * capacity),
            free: [capacity / 2, capacity / 4, capacity / 4],
            reserve: capacity / 4,
        }
    }

    pub(in crate::core) fn is_empty(&self) -> bool {
        self.handshakes.is_empty()
    }

    /// Adds a handshake or advances its stage. Returns false if there is no room.
    fn advance(&mut self, id: Id, new: Handshake) -> bool {
        let has_room = self.free[new.stage as usize] > 0;
        match self.handshakes.get_mut(&id) {
            Some(old) if old.stage >= new.stage => return true,
            Some(old) if has_room => {
                self.free[old.stage as usize] += 1;
                *old = Handshake { due_ms: old.due_ms, ..new };
            }
            None if has_room && self.timers.len() < self.timers.capacity() => {
                self.handshakes.insert(id, new);
                self.timers.push(Reverse((new.due_ms, id)));
            }
            _ => return false,
        }
        self.free[new.stage as usize] -= 1;
        true
    }

    /// Returns the sequence number of the client's first byte, if the handshake is in `Stage::Granted`.
    pub(in crate::core) fn granted(&self, id: &Id) -> Option<u32> {
        self.handshakes.get(id).filter(|h| h.stage == Stage::Granted).map(|h| h.first)
    }

    /// Marks a handshake as failed when its client is reset. The client then receives no more probes.
    pub(super) fn fail(&mut self, id: &Id) {
        self.handshakes.get_mut(id).into_iter().for_each(|handshake| handshake.has_failed = true);
    }

    pub(super) fn has_failed(&self, id: &Id) -> bool {
        self.handshakes.get(id).is_some_and(|handshake| handshake.has_failed)
    }

    pub(in crate::core) fn remove(&mut self, id: &Id) {
        if let Some(old) = self.handshakes.remove(id) {
            self.free[old.stage as usize] += 1;
        }
    }

    /// Returns a handshake whose timer has expired. The flag is true if the handshake has reached the end of its
    /// lifetime and was removed.
    fn next_due(&mut self, now_ms: u64) -> Option<(Id, Handshake, bool)> {
        loop {
            let Reverse((due_ms, id)) = *self.timers.peek().filter(|timer| timer.0.0 <= now_ms)?;
            self.timers.pop();
            let current = self.handshakes.get_mut(&id).filter(|h| h.due_ms == due_ms);
            let Some(handshake) = current else { continue };
            let age_ms = now_ms.saturating_sub(handshake.since_ms);
            let (interval_ms, lifetime_ms) = match handshake.stage {
                _ if handshake.has_failed => (age_ms, CONNECT_TIMEOUT_MS),
                Stage::Issued if self.free[Stage::Issued as usize] < self.reserve => (0, 0),
                Stage::Issued => (age_ms + INTERVAL_MS.0, CONNECT_TIMEOUT_MS / 4),
                Stage::Verified => (age_ms / 2, CONNECT_TIMEOUT_MS / 3),
                Stage::Granted => (age_ms / 4, CONNECT_TIMEOUT_MS),
            };
            handshake.due_ms = now_ms + interval_ms.clamp(INTERVAL_MS.0, INTERVAL_MS.1);
            let (handshake, is_last) = (*handshake, age_ms >= lifetime_ms);
            match is_last {
                true => self.remove(&id),
                false => self.timers.push(Reverse((handshake.due_ms, id))),
            }
            return Some((id, handshake, is_last));
        }
    }
}

impl Core {
    /// Remembers the cookie of the client that has sent `frame`.
    pub(super) fn remember_cookie(
        &mut self,
        now_ms: u64,
        frame: &Frame<'_>,
        (id, first): (Id, u32),
        stage: Stage,
    ) {
        let Some(&macs) = frame.packet().as_chunks().0.first_chunk() else { return };
        let new = Handshake {
            stage,
            first,
            macs,
            has_failed: false,
            since_ms: now_ms,
            due_ms: now_ms + INTERVAL_MS.0,
        };
        if !self.pending.advance(id, new) {
            self.counters.add(Count::CookiesUntracked, 1);
        }
    }

    /// Probes the clients whose SYN cookies have no session yet. Resets a client if its cookie was granted but the
    /// listener has refused it for too long. Call this method once per worker iteration.
    pub fn probe_pending(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        for _ in 0..BATCH {
            let Some((id, handshake, is_last)) = self.pending.next_due(now_ns / 1_000_000) else {
                return;
            };
            let _ = self.begin_batch(tables, now_ns);
            let ((key, expected), Handshake { stage, first, macs: [own, sender], .. }) =
                (id, handshake);
            let listener = tables.listener(&key.dst, key.dst_port, key.protocol);
            let is_shed =
                stage == Stage::Issued && listener.is_some_and(|l| l.flood.is_overloading());
            if is_shed || self.has_verified_session(&key, first.wrapping_sub(1)) {
                self.pending.remove(&id);
            } else if !handshake.has_failed {
                let (seq, flags, count) = match is_last && stage == Stage::Granted {
                    true => (expected, TcpFlags::RST, Count::CookiesTimedOut),
                    false => (expected.wrapping_sub(1), TcpFlags::ACK, Count::ProbesToClient),
                };
                let (src, dst) = ((key.dst, key.dst_port), (key.src, key.src_port));
                let segment = BareSegment { src, dst, seq, ack: first, flags };
                let (mut bytes, len) = bare_frame(&segment, sender, own);
                self.counters.add(count, 1);
                release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
            }
            self.end_batch();
        }
    }

    fn has_verified_session(&self, key: &FlowKey, isn: u32) -> bool {
        let Lookup::Found(slot, _) = self.table.lookup(key) else { return false };
        let session = self.table.session(slot);
        session.flags().is_verified() && session.incarnation().isn == isn
    }
}
