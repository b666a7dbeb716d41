//! Makes room for new sessions during a SYN flood.
//!
//! The total number of half-open sessions (the *pool*) is limited. Each *port class*, which is the set of local ports
//! for one local IP, backend and hash bucket, also has a quota of half-open sessions. When the pool or the quota is
//! full, a new session evicts the oldest of a few randomly chosen half-open sessions. A real client completes its
//! handshake within one round trip, long before its session would be evicted, while a flood's handshakes never
//! complete. A flood therefore evicts its own sessions, and a long flood uses no more resources than a short one.
//!
//! The backend of an evicted session is sent a reset. Without the reset, the backend would keep retransmitting its
//! SYN-ACK to a local port that is soon reused. The client may have completed the handshake through another director,
//! so this director repeats the SYN before it sends the reset. If the connection is half-open, the backend answers with
//! a SYN-ACK and is then reset. If it is established, the backend answers with an ACK (RFC 5961 section 4.2), which
//! makes the director query its peers for the session.
//!
//! A session that began with a SYN cookie is never evicted.
#![forbid(unsafe_code)]

use std::sync::atomic::AtomicU64;

use ahash::RandomState;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::open::OpenError;
use super::split_handshake;
use crate::session::EndReason;
use crate::session::stats::count;
use crate::session::storage::fingerprints::Fingerprints;
use crate::session::storage::half_open_reset::HalfOpenReset;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::port_classes::CLASS_HALF_OPEN;
use crate::session::storage::record::{Record, word};
use crate::session::storage::sync::Ordering;
use crate::session::table::SessionTable;
use crate::session::{Side, Slot};
use crate::tables::CLASS_PORTS;

/// The number of half-open sessions that are chosen as candidates for eviction. The oldest candidate is evicted.
const CANDIDATES: usize = 4;

/// Eviction tries to spare sessions that were active within this time, by examining up to `MAX_CANDIDATES` sessions. A
/// backend retransmits its SYN-ACK after 1 s and 3 s, so a client gets two more chances if its ACK was lost.
const RETRANSMISSIONS_MS: u64 = 4_000;
const MAX_CANDIDATES: usize = 16;

/// The maximum number of table slots or ports that are sampled to find candidates. When an eviction is needed, a
/// quarter of the slots or ports belong to half-open sessions, so the search almost never fails.
const MAX_SAMPLES: u64 = 128;

/// The number of half-open sessions that counts as a flood, however large the pool is.
pub(in crate::session) const FLOOD_THRESHOLD: u32 = 4_096;

/// Maps consecutive numbers to pseudo-random ones (SplitMix64).
fn mix(n: u64) -> u64 {
    let n = (n ^ n >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ n >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ n >> 31
}

/// A half-open session that may be evicted: its slot and version, and the time of its client's last packet.
#[derive(Clone, Copy)]
struct Candidate {
    slot: Slot,
    version: u64,
    protocol: Protocol,
    last_packet: u64,
    is_tentative: bool,
    /// Whether the client has acknowledged a SYN-ACK that passed through another director.
    may_be_connected: bool,
}

/// Chooses the session to evict for a new session of `protocol`. Tentative sessions, which may belong to a flood, are
/// evicted first. Otherwise the candidates are grouped into TCP and UDP, and the oldest session of the larger group is
/// evicted. A flood of one protocol therefore spares the other protocol's sessions.
fn victim(
    protocol: Protocol,
    now: u64,
    candidates: impl Iterator<Item = Candidate>,
) -> Option<Candidate> {
    // For each protocol, track the number of candidates and the oldest candidate. Index 1 is for `protocol`, and index
    // 0 for the other protocol.
    let mut groups: [(usize, Option<Candidate>); 2] = [(0, None); 2];
    let mut chosen = None;
    for (seen, candidate) in (1..=MAX_CANDIDATES).zip(candidates) {
        let (count, oldest) = &mut groups[usize::from(candidate.protocol == protocol)];
        *count += 1;
        *oldest = oldest
            .iter()
            .copied()
            .chain([candidate])
            .min_by_key(|c| (c.may_be_connected, !c.is_tentative, c.last_packet));
        let ranked = groups.iter().filter_map(|(count, oldest)| oldest.map(|c| (*count, c)));
        chosen = ranked.max_by_key(|(count, c)| (c.is_tentative, *count)).map(|(_, c)| c);
        let is_stale =
            |c: Candidate| c.protocol == protocol && now >= c.last_packet + RETRANSMISSIONS_MS;
        if seen == CANDIDATES && chosen.is_some_and(|c| c.is_tentative || is_stale(c)) {
            break;
        }
    }
    chosen
}

/// The pool's limit, and its memory of handshakes that have no session.
pub(in crate::session) struct PoolState {
    limit: u32,
    /// Fingerprints of the evicted sessions whose SYN was sent to the backend again as a probe. They let the director
    /// recognize the resulting SYN-ACK.
    evicted: Fingerprints,
    /// The handshakes without a session whose ACK has arrived.
    acknowledged: Fingerprints,
    /// The number of random samples drawn so far to choose half-open sessions for eviction.
    samples_drawn: AtomicU64,
}

impl PoolState {
    pub(in crate::session) fn new(limit: u32, hasher: &RandomState) -> PoolState {
        PoolState {
            limit,
            evicted: Fingerprints::new(limit, hasher.clone()),
            acknowledged: Fingerprints::new(limit, hasher.clone()),
            samples_drawn: AtomicU64::new(0),
        }
    }
}

/// The pool of half-open sessions, which evicts its oldest when it is full.
#[derive(Clone, Copy)]
pub struct HalfOpen<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl HalfOpen<'_> {
    /// Whether the number of half-open sessions indicates a flood. Before it drains or stops, a director
    /// replicates all its sessions. During a flood, it does not wait for the half-open sessions to be replicated.
    #[inline]
    pub fn is_flooded(self) -> bool {
        self.is_flooded_without(0)
    }

    /// Like [`Self::is_flooded`], but disregards a number of half-open sessions.
    #[inline]
    pub(in crate::session) fn is_flooded_without(self, sessions: u32) -> bool {
        let half_open =
            self.table.counts.half_open.load(Ordering::Relaxed).saturating_sub(sessions);
        half_open >= (self.table.pool.limit / 2).min(FLOOD_THRESHOLD)
    }

    /// Whether the number of half-open sessions has reached 50% of its limit.
    #[inline]
    pub(crate) fn is_crowded(self) -> bool {
        self.table.counts.half_open.load(Ordering::Relaxed) >= self.table.pool.limit / 2
    }

    /// Reserves room for a half-open session whose backend replies with the flow key `reply`. Evicts an older half-open
    /// session if necessary.
    pub(in crate::session) fn reserve(
        self,
        reply: &PackedKey,
        mode: ForwardingMode,
    ) -> Result<usize, OpenError> {
        let add = |n: u32| (n < self.table.pool.limit).then(|| n + 1);
        let half_open = &self.table.counts.half_open;
        // Other directors' half-open sessions can occupy 7/8 of the table. The table can therefore fill up before this
        // director reaches `max_half_open`, so start evicting once only 1/16 is free. Skip this for a tiny table, which
        // has too few candidates to distinguish a flood from real clients.
        let reserve = self.table.slab.capacity() / 16;
        if reserve as usize >= MAX_CANDIDATES
            && half_open.load(Ordering::Relaxed) >= reserve
            && self.table.room().live_sessions() >= self.table.slab.capacity() - reserve
        {
            self.evict_from_pool(reply, false);
        } else if self.table.room().is_nearly_full() && self.is_flooded() {
            // Evict a session that may belong to the flood. This keeps the last slots free for legitimate sessions from
            // any director.
            self.evict_from_pool(reply, true);
        }
        let reserve_in_pool =
            || half_open.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if !(reserve_in_pool() || self.evict_from_pool(reply, false) && reserve_in_pool()) {
            count(&self.table.counts.half_open_full);
            return Err(OpenError::HalfOpenFull);
        }
        let class = self.table.classes.half_open_index(reply, mode);
        let reserve_in_class = || self.table.classes.begin_half_open(class, CLASS_HALF_OPEN);
        if !(reserve_in_class() || self.evict_from_class(reply) && reserve_in_class()) {
            half_open.fetch_sub(1, Ordering::Relaxed);
            count(&self.table.counts.class_full);
            return Err(OpenError::ClassFull);
        }
        Ok(class)
    }

    fn random_samples(self) -> impl Iterator<Item = u64> {
        let first = self
            .table
            .pool
            .samples_drawn
            .fetch_add(MAX_SAMPLES, std::sync::atomic::Ordering::Relaxed);
        (0..MAX_SAMPLES)
            .map(move |n| mix(first.wrapping_add(n).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }

    fn evict_from_pool(self, reply: &PackedKey, only_tentative: bool) -> bool {
        let slots = u64::from(self.table.slab.high_water()).max(1);
        let slot = |draw| Slot((draw % slots) as u32);
        let candidates = self.random_samples().filter_map(|draw| self.candidate(slot(draw)));
        let candidates = candidates.filter(|candidate| candidate.is_tentative || !only_tentative);
        self.evict_oldest(reply.unpack().protocol, candidates)
    }

    fn evict_from_class(self, reply: &PackedKey) -> bool {
        let reply = reply.unpack();
        let bucket = reply.dst_port % 64;
        let candidate_at = |draw: u64| {
            let port_index = 16 + (draw % u64::from(CLASS_PORTS)) as u16;
            let other = PackedKey::new(&FlowKey { dst_port: port_index * 64 + bucket, ..reply });
            let found = self.table.l2.get(&self.table.slab, &other, Wait::No).ok()??;
            self.candidate(found.slot())
        };
        self.evict_oldest(reply.protocol, self.random_samples().filter_map(candidate_at))
    }

    fn candidate(self, slot: Slot) -> Option<Candidate> {
        let record: Record<'_> = self.table.record(slot);
        let version = record.live_version()?;
        if record.state().may_be_forged() {
            self.table.flow_entries().catch_up(slot);
        }
        let state = record.state();
        state.may_be_forged().then(|| {
            let protocol = record.key(Side::Backend).unpack().protocol;
            Candidate {
                slot,
                version,
                protocol,
                is_tentative: state.is_tentative(),
                may_be_connected: protocol == Protocol::Tcp
                    && split_handshake::is_unconfirmed(&self.table.session(slot)),
                last_packet: record.latest_observation(word::CLIENT).0,
            }
        })
    }

    fn evict_oldest(self, protocol: Protocol, candidates: impl Iterator<Item = Candidate>) -> bool {
        let Some(Candidate { slot, version, .. }) = victim(protocol, self.table.now(), candidates)
        else {
            return false;
        };
        let record = self.table.record(slot);
        let reply = record.key(Side::Backend).unpack();
        let isn = record.incarnation().isn;
        let counter_slot = record.counter_slot();
        let mode = record.mode();
        let flags = record.flags();
        let reopened = record.state().is_reopened();
        if !self.table.end(slot, version, Wait::No, EndReason::Evicted) {
            return false;
        }
        count(&self.table.counts.half_open_evicted);
        self.table.counters().count_if_failed(slot);
        // Send the reset only with full NAT. In other modes the backend sees the client's address and port, so another
        // session may share the backend's connection.
        let exclusive_port = mode == ForwardingMode::FullNat;
        // A reopened session was created from the backend's SYN-ACK. The client's segments may pass through another
        // director, so the connection may be established although the session is half-open here.
        let may_reset = exclusive_port && !reopened;
        if may_reset
            && reply.protocol == Protocol::Tcp
            && self.table.duplicates().has_room_for_optional_reset()
        {
            let next = isn.wrapping_add(1);
            let counter_slot = Some(counter_slot);
            // If the backend has sent its SYN-ACK, the client may have completed the handshake through another
            // director. In that case, probe the backend by repeating the SYN instead of resetting it at once.
            let is_probe = flags.has(SessionFlags::BACKEND_ANSWERED) && !flags.closing();
            if is_probe {
                self.note_evicted(&reply, next);
            }
            let seq = if is_probe { isn } else { next };
            self.table.duplicates().reset_backend(HalfOpenReset {
                reply,
                seq,
                is_probe,
                counter_slot,
            });
        }
        true
    }

    /// Records the ACK of a handshake without a session. Returns false if it was recorded recently.
    pub(crate) fn is_first_ack(self, key: &FlowKey, ack: u32) -> bool {
        let is_first = !self.table.pool.acknowledged.contains(&(key, ack));
        self.table.pool.acknowledged.insert(&(key, ack));
        is_first
    }

    /// Whether a backend's SYN-ACK, which acknowledges `ack`, belongs to an evicted session.
    pub fn was_evicted(self, reply: &FlowKey, ack: u32) -> bool {
        self.table.pool.evicted.contains(&(*reply, ack))
    }

    /// Resets a backend connection if its SYN-ACK, which acknowledges `ack`, belongs to an evicted session. Returns
    /// whether the SYN-ACK matched an evicted session.
    pub(crate) fn reset_if_evicted(self, reply: &FlowKey, ack: u32) -> bool {
        let is_evicted = self.was_evicted(reply, ack);
        if is_evicted && self.table.duplicates().has_room_for_optional_reset() {
            self.table.duplicates().reset_backend(HalfOpenReset {
                reply: *reply,
                seq: ack,
                is_probe: false,
                counter_slot: None,
            });
        }
        is_evicted
    }

    #[inline]
    pub(in crate::session) fn release(self, class: usize) {
        self.table.counts.half_open.fetch_sub(1, Ordering::Relaxed);
        self.table.classes.end_half_open(class);
    }

    /// Remembers a freed session, so that [`Self::was_evicted`] recognizes the SYN-ACK that acknowledges `ack`.
    pub(in crate::session) fn note_evicted(self, reply: &FlowKey, ack: u32) {
        self.table.pool.evicted.insert(&(*reply, ack));
    }

    /// The limit on half-open sessions.
    #[inline]
    pub(in crate::session) fn limit(self) -> u32 {
        self.table.pool.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_with_an_ack_is_evicted_last() {
        let candidates = (0..20).map(|n| Candidate {
            slot: Slot(n),
            version: 0,
            protocol: Protocol::Tcp,
            last_packet: n.into(),
            is_tentative: false,
            may_be_connected: n < 3,
        });
        assert_eq!(victim(Protocol::Tcp, 100, candidates).map(|c| c.slot), Some(Slot(3)));
    }

    #[test]
    fn flood_of_one_protocol_spares_the_other() {
        for (real, flood) in [(Protocol::Tcp, Protocol::Udp), (Protocol::Udp, Protocol::Tcp)] {
            for new in [real, flood] {
                let candidates = (0..20).map(|n| Candidate {
                    slot: Slot(n),
                    version: 0,
                    protocol: if n == 0 { real } else { flood },
                    last_packet: n.into(),
                    is_tentative: false,
                    may_be_connected: false,
                });
                assert_eq!(victim(new, 100, candidates).map(|c| c.slot), Some(Slot(1)));
            }
        }
    }
}
