//! Remembers the cookies that have no session yet, and probes their clients.
//!
//! A client that has received a cookie considers itself connected. If it waits for the server's greeting, it never
//! retransmits anything. A probe is a segment that makes the client repeat its ACK, as a retransmitted SYN-ACK would.
//!
//! The reply resumes the handshake at any director. A forged SYN causes at most four probes, fewer than the SYN-ACKs
//! that a backend would retransmit. In a heavy flood, the XDP program issues cookies without a record here, but still
//! passes the SYNs of known clients to the workers (`core/evidence.rs`).
//!
//! If a silent client's ACK is lost, the directors have received exactly what a forger sends: one SYN. To be sure of
//! probing that client, they would need a record of every forged SYN too, which bounded memory cannot provide at every
//! rate. The record could survive its director only if every forged SYN were replicated.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

use super::{CONNECT_TIMEOUT_MS, Cookies};
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, Release, Verdict};
use crate::session::Lookup;
use crate::syn_cookie::Cookie;
use crate::wire::TcpFlags;
use crate::wire::emit::{BareSegment, bare_frame};

/// The shortest and the longest interval between two probes.
const MIN_INTERVAL_MS: u64 = 1_000;
const MAX_INTERVAL_MS: u64 = 8_000;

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

/// A handshake whose timer has expired.
pub(crate) struct Due {
    id: Id,
    handshake: Handshake,
    /// Whether the handshake has reached the end of its lifetime and was removed.
    is_last: bool,
}

/// One worker's handshakes. All memory is allocated at startup.
pub(super) struct PendingCookies {
    handshakes: HashMap<Id, Handshake, RandomState>,
    /// The handshakes' timers. Removing a handshake leaves its timer in the heap until the timer is due.
    timers: BinaryHeap<Reverse<(u64, Id)>>,
    /// The number of free entries for each `Stage`.
    free: [usize; 3],
    /// While stage `Issued` has fewer free entries than this, each of its handshakes gets only one probe.
    reserve: usize,
}

impl PendingCookies {
    pub(super) fn new(capacity: usize, hasher: RandomState) -> PendingCookies {
        PendingCookies {
            // Reserve twice the capacity, because a map that is at most half full reclaims its deleted entries without
            // allocating.
            handshakes: HashMap::with_capacity_and_hasher(2 * capacity + 2, hasher),
            timers: BinaryHeap::with_capacity(2 * capacity),
            free: [capacity / 2, capacity / 4, capacity / 4],
            reserve: capacity / 4,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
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
    pub(super) fn granted(&self, id: &Id) -> Option<u32> {
        self.handshakes.get(id).filter(|h| h.stage == Stage::Granted).map(|h| h.first)
    }

    /// Marks a handshake as failed when its client is reset. The client then receives no more probes.
    pub(super) fn fail(&mut self, id: &Id) {
        if let Some(handshake) = self.handshakes.get_mut(id) {
            handshake.has_failed = true;
        }
    }

    pub(super) fn has_failed(&self, id: &Id) -> bool {
        self.handshakes.get(id).is_some_and(|handshake| handshake.has_failed)
    }

    pub(super) fn remove(&mut self, id: &Id) {
        if let Some(old) = self.handshakes.remove(id) {
            self.free[old.stage as usize] += 1;
        }
    }

    /// Returns a handshake whose timer has expired.
    fn next_due(&mut self, now_ms: u64) -> Option<Due> {
        loop {
            let Reverse((due_ms, id)) = *self.timers.peek().filter(|timer| timer.0.0 <= now_ms)?;
            self.timers.pop();
            let current = self.handshakes.get_mut(&id).filter(|h| h.due_ms == due_ms);
            let Some(handshake) = current else { continue };
            let age_ms = now_ms.saturating_sub(handshake.since_ms);
            let (interval_ms, lifetime_ms) = match handshake.stage {
                _ if handshake.has_failed => (age_ms, CONNECT_TIMEOUT_MS),
                Stage::Issued if self.free[Stage::Issued as usize] < self.reserve => (0, 0),
                Stage::Issued => (age_ms + MIN_INTERVAL_MS, CONNECT_TIMEOUT_MS / 4),
                Stage::Verified => (age_ms / 2, CONNECT_TIMEOUT_MS / 3),
                Stage::Granted => (age_ms / 4, CONNECT_TIMEOUT_MS),
            };
            handshake.due_ms = now_ms + interval_ms.clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS);
            let handshake = *handshake;
            let is_last = age_ms >= lifetime_ms;
            if is_last {
                self.remove(&id)
            } else {
                self.timers.push(Reverse((handshake.due_ms, id)))
            }
            return Some(Due { id, handshake, is_last });
        }
    }
}

impl Cookies {
    /// Whether any cookie waits for its session.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Remembers the cookie of a packet's sender. `expected` is the acknowledgement number for that cookie, and `first` the
    /// sequence number of the client's first byte.
    pub(super) fn remember(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        expected: u32,
        first: u32,
        stage: Stage,
    ) {
        let Some(&macs) = packet.bytes().as_chunks().0.first_chunk() else { return };
        let new = Handshake {
            stage,
            first,
            macs,
            has_failed: false,
            since_ms: ctx.now_ms,
            due_ms: ctx.now_ms + MIN_INTERVAL_MS,
        };
        if !self.pending.advance((*packet.key, expected), new) {
            ctx.count(Count::CookiesUntracked);
        }
    }

    /// Whether a client will be prompted to acknowledge its granted cookie again.
    pub(crate) fn will_prompt(&self, key: &FlowKey, cookie: Cookie) -> bool {
        self.pending.granted(&(*key, cookie.delta)).is_some()
    }

    /// Forgets a cookie that has a session, or whose client is reset.
    pub(crate) fn forget(&mut self, key: &FlowKey, cookie: Cookie) {
        self.pending.remove(&(*key, cookie.delta));
    }

    pub(crate) fn next_due(&mut self, now_ms: u64) -> Option<Due> {
        self.pending.next_due(now_ms)
    }

    /// Probes a client whose cookie has no session yet. Resets the client if its cookie was granted but the listener has
    /// refused it for too long.
    pub(crate) fn probe(&mut self, ctx: &Context, due: &Due, release: &mut Release<'_>) {
        let (key, expected) = due.id;
        let Handshake { stage, first, macs: [own, sender], has_failed, .. } = due.handshake;
        let is_shed = stage == Stage::Issued
            && ctx.listener_at(&key).is_some_and(|l| l.flood.is_overloading());
        if is_shed || has_verified_session(ctx, &key, first.wrapping_sub(1)) {
            return self.pending.remove(&due.id);
        }
        if has_failed {
            return;
        }
        let mut segment = BareSegment {
            src: (key.dst, key.dst_port),
            dst: (key.src, key.src_port),
            seq: expected.wrapping_sub(1),
            ack: first,
            flags: TcpFlags::ACK,
        };
        if due.is_last && stage == Stage::Granted {
            segment.seq = expected;
            segment.flags = TcpFlags::RST;
            ctx.count(Count::CookiesTimedOut);
        } else {
            ctx.count(Count::ProbesToClient);
        }
        let (mut bytes, len) = bare_frame(&segment, sender, own);
        release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
    }
}

fn has_verified_session(ctx: &Context, key: &FlowKey, isn: u32) -> bool {
    let Lookup::Found(slot, _) = ctx.sessions.lookup(key) else { return false };
    let session = ctx.session(slot);
    session.flags().is_verified() && session.incarnation().isn == isn
}
