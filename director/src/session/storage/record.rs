//! Defines the memory layout of a session record.
//!
//! Every word is an atomic, so reading a record during a rewrite gives wrong values but no undefined behaviour. The
//! reader detects such a rewrite from the version word. The keys and the other words marked *fixed* are written before
//! the record goes live, and do not change until the record is reused for another session. Each direction has its own
//! cache line, because the two directions may arrive at different workers.
#![forbid(unsafe_code)]

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};

use super::key::{KEY_WORDS, LAST_WORD, PackedKey};
use super::slab::WORDS;
use super::sync::{AtomicU64, Ordering, fence};
use crate::counter_slots::CounterSlot;
use crate::session::Side;
use crate::session::state::State;
use crate::syn_cookie::Cookie;

/// The indexes of a record's words.
pub(in crate::session) mod word {
    /// The number of times that the record has been used, with the [`Phase`](super::Phase) in the two low bits.
    pub const VERSION: usize = 0;
    /// The session's [`State`](crate::session::state::State).
    pub const STATE: usize = 1;
    /// The key from client to VIP. The counter slot is stored above the key bits of the last word. Fixed.
    pub const KEY: usize = 2;
    /// The table time at which the sweep must next examine the record.
    pub const DUE: usize = 7;
    /// The key from backend to local IP. Mode and bucket are stored above the key bits of the last word. Fixed.
    pub const REPLY: usize = 8;
    /// The listener ID (high half) and the backend ID (low half). Fixed.
    pub const TARGET: usize = 13;
    /// The incarnation's timestamp. Fixed.
    pub const STAMP: usize = 14;
    /// The incarnation's counter. Fixed.
    pub const COUNTER: usize = 15;
    /// The first of four words that describe the client's last packet; see [`half`](super::half).
    pub const CLIENT: usize = 16;
    /// Table time of creation. Fixed once the first packet has been forwarded.
    pub const CREATED: usize = 20;
    /// The idle timeout (high half) and the `replicate-after` delay (low half). A delay of
    /// [`LISTENER_REPLICATE_AFTER`](super::LISTENER_REPLICATE_AFTER) selects the listener's setting. Fixed,
    /// except that the idle timeout of a UDP flow can rise.
    pub const TIMES: usize = 21;
    /// The session's entries in the fast lane's table, for the client (high half) and the backend (low half). Each half
    /// holds the entry's index plus one, or 0 if there is no entry.
    pub const FLOW_ENTRIES: usize = 22;
    /// The director that owns the session (high half), and a counter of ownership changes (low half).
    pub const OWNER: usize = 23;
    /// The first of four words that describe the backend's last packet.
    pub const BACKEND: usize = 24;
    /// Bits 0 to 15 hold the flags that the store is known to have. Bits 16 to 31 hold the flags last sent to the
    /// store. While the session is expiring, the high half counts the probes that have had no effect.
    pub const REPORTED: usize = 28;
    /// The incarnation's creating director (high half) and the client's initial sequence number. Fixed.
    pub const CREATOR: usize = 29;
    /// The table time at which this director last sent the session or an update to the store. Until then, the word
    /// holds the time of the record's insertion. While the session is expiring, it holds the time of the expiry
    /// or of the last probe.
    pub const REFRESHED: usize = 30;
    /// If the session began with a SYN cookie, the high half holds `Cookie::options` and the low half holds
    /// `Cookie::delta`.
    pub const COOKIE: usize = 31;
    /// The number of packets that a flow with `udp-replies` awaits. UDP has no cookies, so the word is shared.
    pub const AWAITED: usize = COOKIE;
}

/// Offsets of the words within a direction. Local and remote observations have separate words and separate writers (a
/// worker and the store's apply thread), so neither can overwrite the other's update.
pub(in crate::session) mod half {
    /// The table time of the last packet that this director saw, or 0 if there was none.
    pub const LOCAL: usize = 0;
    /// The end sequence number (high half) and acknowledgement number of the last packet that this director saw.
    pub const LOCAL_SEQ_ACK: usize = 1;
    /// Table time of the last packet that another director reported, or 0 if there was none.
    pub const REMOTE: usize = 2;
    /// The end sequence number and acknowledgement number of the last reported packet.
    pub const REMOTE_SEQ_ACK: usize = 3;
}

/// A record's life-cycle phase, stored in the low bits of its version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum Phase {
    /// The record was never used, or was freed. The value is zero so that untouched memory reads as free.
    Free = 0,
    /// Being written.
    Writing = 1,
    /// In use.
    Live = 2,
}

const PHASE: u64 = 3;

/// The bit offset in [`word::REPORTED`] of the flags that were last sent to the store.
pub(in crate::session) const SENT_SHIFT: u32 = 16;

/// The bit offset of the counter slot in the last word of the client's key.
const COUNTER_SLOT_SHIFT: u32 = 40;
/// The bit offset of the length of the client's prefix in the same word.
const CLIENT_BITS_SHIFT: u32 = 56;

/// The `replicate-after` value that means "use the listener's setting". Records from other directors have this value.
pub(in crate::session) const LISTENER_REPLICATE_AFTER: u32 = u32::MAX;

/// Table time is CLOCK_MONOTONIC plus this offset. The offset keeps 0 free to mean "never", and allows subtracting a
/// 32-bit age that reaches back to before the machine booted.
pub(in crate::session) const TIME_BASE_MS: u64 = 1 << 32;

#[inline]
pub(in crate::session) fn pack(high: u32, low: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

#[inline]
pub(in crate::session) fn high(word: u64) -> u32 {
    (word >> 32) as u32
}

#[inline]
pub(in crate::session) fn low(word: u64) -> u32 {
    word as u32
}

/// The milliseconds from `seen_at` to `now` (both in table time), saturated to 32 bits.
pub(in crate::session) fn age(now: u64, seen_at: u64) -> u32 {
    u32::try_from(now.saturating_sub(seen_at)).unwrap_or(u32::MAX)
}

/// The words of one record.
#[derive(Clone, Copy)]
pub(in crate::session) struct Record<'t>(pub(in crate::session) &'t [AtomicU64; WORDS]);

impl Record<'_> {
    #[inline]
    pub(in crate::session) fn get(&self, word: usize) -> u64 {
        self.0[word].load(Ordering::Relaxed)
    }

    #[inline]
    pub(in crate::session) fn put(&self, word: usize, value: u64) {
        self.0[word].store(value, Ordering::Relaxed);
    }

    /// Returns the record's version if the record is live. Values read after this call are valid if
    /// [`is_unchanged`](Self::is_unchanged) afterwards returns true.
    #[inline]
    pub(in crate::session) fn live_version(&self) -> Option<u64> {
        let version = self.0[word::VERSION].load(Ordering::Acquire);
        (version & PHASE == Phase::Live as u64).then_some(version)
    }

    /// Whether the record is neither live nor being written.
    pub(in crate::session) fn is_free(&self) -> bool {
        self.get(word::VERSION) & PHASE == Phase::Free as u64
    }

    /// Whether the record was not rewritten since its version was read.
    #[inline]
    pub(in crate::session) fn is_unchanged(&self, version: u64) -> bool {
        // This is the reader's side of a sequence lock. The fence keeps earlier reads from moving after the check.
        fence(Ordering::Acquire);
        self.get(word::VERSION) == version
    }

    /// Starts writing a record. The caller must have exclusive use of the slot.
    pub(in crate::session) fn begin_write(&self) {
        let version = self.get(word::VERSION);
        self.put(word::VERSION, (version | PHASE) + 1 + Phase::Writing as u64);
        // This is the writer's side of the sequence lock. The fence keeps later writes from moving before the version
        // change.
        fence(Ordering::Release);
    }

    /// Finishes writing and makes the record live. Returns the version that identifies the session.
    pub(in crate::session) fn publish(&self) -> u64 {
        let version = self.get(word::VERSION) & !PHASE | Phase::Live as u64;
        self.0[word::VERSION].store(version, Ordering::Release);
        version
    }

    /// Marks the session with this version as free. If several threads race, exactly one of them gets `true`.
    pub(in crate::session) fn mark_free(&self, version: u64) -> bool {
        let free = version & !PHASE | Phase::Free as u64;
        self.0[word::VERSION]
            .compare_exchange(version, free, Ordering::SeqCst, Ordering::Relaxed)
            .is_ok()
    }

    #[inline]
    fn packed(&self, first: usize) -> PackedKey {
        let mut key = PackedKey([0; KEY_WORDS]);
        for (to, at) in key.0.iter_mut().zip(first..) {
            *to = self.get(at);
        }
        key.0[KEY_WORDS - 1] &= LAST_WORD;
        key
    }

    #[inline]
    pub(in crate::session) fn key(&self, side: Side) -> PackedKey {
        self.packed(match side {
            Side::Client => word::KEY,
            Side::Backend => word::REPLY,
        })
    }

    pub(in crate::session) fn put_keys(
        &self,
        key: &PackedKey,
        reply: &PackedKey,
        mode: ForwardingMode,
        bucket: Bucket,
    ) {
        for i in 0..KEY_WORDS {
            self.put(word::KEY + i, key.0[i]);
            self.put(word::REPLY + i, reply.0[i]);
        }
        let extra = (mode as u64) << 40 | (bucket.index() as u64) << 48;
        self.put(word::REPLY + KEY_WORDS - 1, reply.0[KEY_WORDS - 1] | extra);
    }

    /// Stores where the session is counted: the index of its traffic counters, and the length of the prefix that
    /// identifies its client (`Load::client_bits`). Call this method after `put_keys`.
    pub(in crate::session) fn put_counters(&self, counter_slot: CounterSlot, client_bits: u8) {
        let last = word::KEY + KEY_WORDS - 1;
        self.put(
            last,
            self.get(last) & LAST_WORD
                | u64::from(counter_slot.0) << COUNTER_SLOT_SHIFT
                | u64::from(client_bits) << CLIENT_BITS_SHIFT,
        );
    }

    pub(in crate::session) fn client_bits(&self) -> u8 {
        (self.get(word::KEY + KEY_WORDS - 1) >> CLIENT_BITS_SHIFT) as u8
    }

    #[inline]
    pub(in crate::session) fn counter_slot(&self) -> CounterSlot {
        CounterSlot((self.get(word::KEY + KEY_WORDS - 1) >> COUNTER_SLOT_SHIFT) as u16)
    }

    pub(in crate::session) fn mode(&self) -> ForwardingMode {
        match (self.get(word::REPLY + KEY_WORDS - 1) >> 40) as u8 {
            0 => ForwardingMode::FullNat,
            1 => ForwardingMode::Dnat,
            2 => ForwardingMode::DsrL2,
            _ => ForwardingMode::DsrTunnel,
        }
    }

    pub(in crate::session) fn bucket(&self) -> Bucket {
        // `of_local_port` uses only the low six bits, and the stored bucket index fits in six bits.
        Bucket::of_local_port((self.get(word::REPLY + KEY_WORDS - 1) >> 48) as u16)
    }

    #[inline]
    pub(in crate::session) fn flags(&self) -> SessionFlags {
        self.state().flags()
    }

    /// The session's SYN cookie. If the caller has already seen the flag `BACKEND_ANSWERED`, the result includes the
    /// backend's answer.
    #[inline]
    pub(in crate::session) fn cookie(&self) -> Option<Cookie> {
        self.flags().has(SessionFlags::SYN_COOKIE).then(|| {
            fence(Ordering::Acquire);
            let word = self.get(word::COOKIE);
            Cookie { options: high(word), delta: low(word) }
        })
    }

    /// Writes the cookie of a new record.
    pub(in crate::session) fn put_cookie(&self, cookie: Cookie) {
        self.put(word::COOKIE, pack(cookie.options, cookie.delta));
    }

    /// Stores the backend's answer to the SYN, unless the record already has an answer. Call this before setting
    /// `BACKEND_ANSWERED`.
    pub(in crate::session) fn learn_cookie(&self, new: Cookie) {
        if let Some(old) = self.cookie().filter(|old| !old.is_answered()) {
            let [old, new] = [old, new].map(|cookie| pack(cookie.options, cookie.delta));
            let _ = self.0[word::COOKIE].compare_exchange(
                old,
                new,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
        }
    }

    /// Whether the store has the session but lacks its current handshake state. The store needs that state because a
    /// director that takes the session over will not see the handshake.
    pub(in crate::session) fn handshake_unstored(&self, state: State) -> bool {
        self.lacks_handshake(state, 0)
    }

    /// Whether `handshake_unstored` is true and the handshake state has not even been sent to the store.
    pub(in crate::session) fn handshake_unsent(&self, state: State) -> bool {
        self.lacks_handshake(state, 0) && self.lacks_handshake(state, SENT_SHIFT)
    }

    /// Whether the backend has rejected the connection with a reset, and the store has not confirmed the `DENIED` flag.
    pub(in crate::session) fn denial_unstored(&self, state: State) -> bool {
        let flags = state.flags();
        let stored = || SessionFlags(self.get(word::REPORTED) as u16).has(SessionFlags::DENIED);
        flags.has(SessionFlags::DENIED)
            && !flags.established()
            && !flags.closing()
            && state.needs_updates()
            && !(state.is_stored() && stored())
    }

    fn lacks_handshake(&self, state: State, flags_shift: u32) -> bool {
        let handshake =
            state.flags().0 & SessionFlags::BACKEND_ANSWERED.with(SessionFlags::ESTABLISHED).0;
        // Read `REPORTED` last, because it is in a different cache line than the state.
        state.is_stored()
            && state.needs_updates()
            && handshake != 0
            && !state.flags().closing()
            && handshake & !((self.get(word::REPORTED) >> flags_shift) as u16) != 0
    }

    pub(in crate::session) fn incarnation(&self) -> Incarnation {
        let creator = self.get(word::CREATOR);
        Incarnation {
            stamp: self.get(word::STAMP),
            creator: DirectorId(high(creator)),
            counter: self.get(word::COUNTER),
            isn: low(creator),
        }
    }

    pub(in crate::session) fn put_incarnation(&self, incarnation: &Incarnation) {
        self.put(word::STAMP, incarnation.stamp);
        self.put(word::COUNTER, incarnation.counter);
        self.put(word::CREATOR, pack(incarnation.creator.0, incarnation.isn));
    }

    pub(in crate::session) fn owner(&self) -> DirectorId {
        DirectorId(high(self.get(word::OWNER)))
    }

    /// Returns the table time and sequence numbers of a direction's last packet, whether this director saw the packet
    /// or another director reported it. `first` is the index of the direction's first word.
    pub(in crate::session) fn latest_observation(&self, first: usize) -> (u64, u64) {
        let local = self.get(first + half::LOCAL);
        let remote = self.get(first + half::REMOTE);
        if local >= remote {
            (local, self.get(first + half::LOCAL_SEQ_ACK))
        } else {
            (remote, self.get(first + half::REMOTE_SEQ_ACK))
        }
    }

    /// Table time of the last packet of either side that this director saw itself, or 0 if there was none.
    pub(in crate::session) fn last_local_packet(&self) -> u64 {
        self.get(word::CLIENT + half::LOCAL).max(self.get(word::BACKEND + half::LOCAL))
    }

    /// The milliseconds since this director itself last saw a packet from the client, or `None` if it has seen none.
    pub(in crate::session) fn local_client_age(&self, now: u64) -> Option<u32> {
        match self.get(word::CLIENT + half::LOCAL) {
            0 => None,
            seen_at => Some(age(now, seen_at)),
        }
    }

    /// The table time of the last packet in either direction that any director saw, or the creation time if there was
    /// no packet.
    pub(in crate::session) fn last_packet(&self) -> u64 {
        self.latest_observation(word::CLIENT)
            .0
            .max(self.latest_observation(word::BACKEND).0)
            .max(self.get(word::CREATED))
    }

    /// The table time at which the session expires unless a packet arrives.
    pub(in crate::session) fn expires_at(&self) -> u64 {
        let limit = self.flags().idle_limit_ms(high(self.get(word::TIMES)));
        self.last_packet() + u64::from(limit)
    }

    /// Stores another director's report of a direction's last packet, unless a more recent packet was already reported.
    pub(in crate::session) fn store_report(&self, first: usize, seen: &DirectionState, now: u64) {
        let seen_at = now.saturating_sub(u64::from(seen.age_ms)).max(1);
        if seen_at >= self.get(first + half::REMOTE) {
            let seen = seen.or_numbers_of(self.half_seen(first, now));
            self.put(first + half::REMOTE_SEQ_ACK, pack(seen.seq, seen.ack));
            self.put(first + half::REMOTE, seen_at);
        }
    }

    /// Describes a direction's last packet for other directors. If no packet was seen, the creation time is reported.
    pub(in crate::session) fn half_seen(&self, first: usize, now: u64) -> DirectionState {
        let (seen_at, numbers) = match self.latest_observation(first) {
            // No packet was seen. The stored sequence numbers belong to the record's previous session, so report zeros.
            (0, _) => (self.get(word::CREATED), 0),
            seen => seen,
        };
        DirectionState { age_ms: age(now, seen_at), seq: high(numbers), ack: low(numbers) }
    }

    /// The session as a record for other directors, with ages relative to `now` (table time).
    pub(in crate::session) fn describe(&self, now: u64) -> SessionRecord {
        let target = self.get(word::TARGET);
        let flags = self.flags();
        let cookie = self.cookie().unwrap_or_default();
        SessionRecord {
            key: self.key(Side::Client).unpack(),
            reply: self.key(Side::Backend).unpack(),
            incarnation: self.incarnation(),
            generation: low(self.get(word::OWNER)),
            listener: ListenerId(high(target)),
            backend: BackendId(low(target)),
            mode: self.mode(),
            owner: self.owner(),
            flags,
            created_age_ms: age(now, self.get(word::CREATED)),
            idle_timeout_ms: high(self.get(word::TIMES)),
            isn_delta: cookie.delta,
            cookie_options: cookie.options,
            client: self.half_seen(word::CLIENT, now),
            backend_seen: self.half_seen(word::BACKEND, now),
        }
    }
}

/// Encodes the `replicate-after` setting for a record. Also returns whether the setting disables replication.
pub(in crate::session) fn pack_replicate_after(after: ReplicateAfter) -> (u32, bool) {
    match after {
        ReplicateAfter::Millis(ms) => (ms.min(LISTENER_REPLICATE_AFTER - 1), false),
        ReplicateAfter::Never => (0, true),
    }
}

pub(in crate::session) fn side_offset(side: Side) -> usize {
    match side {
        Side::Client => word::CLIENT,
        Side::Backend => word::BACKEND,
    }
}
