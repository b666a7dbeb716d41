//! Stores compiled rewrites in flow entries, and finds them again. `bpf/flow_table.h` reads the same entries.
//!
//! A flow entry has room for the last four bytes of each address. An entry with IPv6 addresses keeps the other bytes in
//! a second entry of its group, its *extension*. The first entry's state word also guards the extension. The entry of
//! a logged session has an extension too, which counts its bytes.
//!
//! `layout.rs` mirrors the entries' layout. No daemon reads its predecessor's maps, so any release may change that
//! layout.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering, fence};

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::layout::{
    CLEAR, ENTRY_WORDS, GENERATIONS, GROUP, HOP_WORDS, HOPS, MAX_CLOCK_LEAD, UNKNOWN, extension,
    state, word,
};
use super::{FastLane, LastPacket, scale_hash};
use crate::counter_slots::CounterSlot;
use crate::memory_hints::prefetch;
use crate::rewrite::{Action, Rewrite, Shift, Splice};
use crate::tables::NextHop;

/// A rewrite, with the position of its next hop in the fast lane's array of next hops.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRewrite {
    pub(crate) rewrite: Rewrite,
    /// The index and generation of the rewrite's next hop.
    pub(crate) hop: (u16, u32),
}

/// The parameters of a new flow entry, for one direction of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowEntrySpec {
    /// The flow key of this direction's packets.
    pub(crate) key: FlowKey,
    /// The rewrite. Its shift of sequence numbers is stored as a constant one.
    pub(crate) stored: StoredRewrite,
    /// The counter slot for this direction's packets.
    pub(crate) counter_slot: CounterSlot,
    /// The time and sequence numbers of this direction's last packet.
    pub(crate) last_packet: LastPacket,
    /// Set if no packet of this direction can be on its way to a worker. If this flag is clear, the next packet is
    /// passed to the worker to preserve packet order, unless the worker's queue is empty.
    pub(crate) none_in_flight: bool,
    /// The index of the session's slot, and so of its progress cell.
    pub(crate) slot: u32,
    /// Whether the session's progress cell decides which packets are forwarded.
    pub(crate) is_opening: bool,
    /// Whether the entry counts the payload that it forwards.
    pub(crate) counts_bytes: bool,
}

pub(super) struct FlowEntry<'l> {
    pub(super) words: &'l [AtomicU64; ENTRY_WORDS],
    pub(super) rewrite: Rewrite,
    pub(super) counter_slot: CounterSlot,
    /// The count of the payload, if the entry has one.
    pub(super) bytes: Option<&'l AtomicU64>,
    state: u64,
}

impl FlowEntry<'_> {
    /// Whether the entry uses the next hops of this generation.
    pub(super) fn has_generation(&self, generation: u32) -> bool {
        is_of_generation(self.state, generation)
    }

    #[inline]
    pub(super) fn is_opening(&self) -> bool {
        self.state & state::OPENING != 0
    }

    /// The index of the session's slot.
    pub(super) fn slot(&self) -> u32 {
        (self.words[word::SEEN].load(Ordering::Relaxed) >> 32) as u32
    }

    /// Records the time of a packet. The time never moves backwards, although the XDP program's clock and the worker's
    /// clock may differ by a tick.
    #[inline]
    pub(super) fn set_seen(&self, now_ms: u64) {
        let before = self.words[word::SEEN].load(Ordering::Relaxed);
        if (before as u32).wrapping_sub(now_ms as u32) > MAX_CLOCK_LEAD || before as u32 == 0 {
            let new = with_time(before, now_ms);
            let order = Ordering::Relaxed;
            let _ = self.words[word::SEEN].compare_exchange(before, new, order, order);
        }
    }
}

/// Replaces the time in a [`word::SEEN`]. Only the time 0, which means "never", is stored as 0.
#[inline]
fn with_time(word: u64, time_ms: u64) -> u64 {
    word >> 32 << 32 | u64::from((time_ms as u32).max((time_ms != 0).into()))
}

/// Reverses [`with_time`], given the current time.
fn time_of(word: u64, now_ms: u64) -> u64 {
    let latest = now_ms + u64::from(MAX_CLOCK_LEAD);
    let age = (latest as u32).wrapping_sub(word as u32);
    if word as u32 == 0 { 0 } else { latest.saturating_sub(age.into()) }
}

fn is_of_generation(state_word: u64, generation: u32) -> bool {
    ((state_word >> state::GENERATION_SHIFT) as u32 ^ generation) & state::GENERATION_MASK == 0
}

/// Packs the `nth` four bytes of two addresses into a word, in the packet's byte order.
#[inline]
fn pair(src: &Addr, dst: &Addr, nth: usize) -> u64 {
    let half = |addr: &Addr| u64::from(u32::from_ne_bytes(addr.0.as_chunks().0[nth]));
    half(src) | half(dst) << 32
}

/// Reverses [`pair`].
#[inline]
fn set_pair(src: &mut Addr, dst: &mut Addr, nth: usize, both: u64) {
    src.0.as_chunks_mut().0[nth] = (both as u32).to_ne_bytes();
    dst.0.as_chunks_mut().0[nth] = ((both >> 32) as u32).to_ne_bytes();
}

/// A key's ports, in the packet's byte order.
#[inline]
fn ports(key: &FlowKey) -> u32 {
    (u32::from(key.src_port) << 16 | u32::from(key.dst_port)).to_be()
}

#[inline]
fn flag(is_set: bool, bit: u64) -> u64 {
    if is_set { bit } else { 0 }
}

/// The state of a live entry for `key`, and the flags that belong to the key.
#[inline]
fn kind(key: &FlowKey) -> u64 {
    state::LIVE
        | flag(key.protocol == Protocol::Udp, state::IS_UDP)
        | flag(!key.src.is_v4(), state::IS_V6)
}

/// Whether an entry performs NAT without changing the address family or adding a PROXY header, and is past its opening.
#[inline]
pub(super) fn is_nat(state_word: u64, is_v6: bool) -> bool {
    let uncommon = state::ACTION_MASK << state::ACTION_SHIFT | 0xff << state::PROXY_LEN_SHIFT;
    state_word & (uncommon | state::OPENING | state::TO_V6) == flag(is_v6, state::TO_V6)
}

/// The flags of an entry whose extension holds addresses.
const HAS_V6: u64 = state::IS_V6 | state::TO_V6;

/// The index of an entry's extension, if the entry has one of the flags in `uses`.
#[inline]
fn extension_index(index: u32, state_word: u64, uses: u64) -> Option<u32> {
    let position = (state_word >> state::EXTENSION_SHIFT) as u32 % GROUP as u32;
    (state_word & uses != 0).then_some(index & !(GROUP as u32 - 1) | position)
}

impl FastLane {
    /// The hash that locates a flow entry.
    #[inline(always)]
    pub(crate) fn hash(&self, key: &FlowKey) -> u32 {
        let add = |hash: u64, both: u64, first: usize| {
            let one = (both as u32).wrapping_add(self.setup[first]);
            let other = ((both >> 32) as u32).wrapping_add(self.setup[first + 1]);
            hash.wrapping_add(u64::from(one) * u64::from(other))
        };
        let mix = |hash: u64| (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let prefixes = if key.src.is_v4() {
            0
        } else {
            (0..3).fold(0, |hash, nth| mix(add(hash, pair(&key.src, &key.dst, nth), 0)))
        };
        let rest = u64::from(ports(key)) | u64::from(key.protocol.number()) << 32;
        let hash = mix(add(add(prefixes, pair(&key.src, &key.dst, 3), 0), rest, 2));
        (hash ^ hash >> 29) as u32
    }

    #[inline]
    pub(super) fn entry(&self, index: u32) -> Option<&[AtomicU64; ENTRY_WORDS]> {
        self.memory.entries.get().as_chunks().0.get(index as usize)
    }

    /// The index of the `nth` entry that a lookup examines.
    #[inline]
    fn probe(&self, hash: u32, nth: u32) -> u32 {
        scale_hash(hash, self.setup[4]) * GROUP as u32 + hash.wrapping_add(nth) % GROUP as u32
    }

    /// Returns a key's hash, and prefetches the first two entries that a lookup examines. A third of all lookups need
    /// the second entry.
    #[inline(always)]
    pub(crate) fn prefetch_key(&self, key: &FlowKey) -> Option<u32> {
        let hash = self.hash(key);
        prefetch(self.entry(self.probe(hash, 0))?);
        prefetch(self.entry(self.probe(hash, 1))?);
        Some(hash)
    }

    #[inline]
    pub(crate) fn prefetch_entry(&self, index: u32) {
        if let Some(entry) = self.entry(index) {
            prefetch(entry);
        }
    }

    /// Makes this thread the owner of the first free entry for a hash. Returns the entry's index and reuse counter.
    fn claim(&self, hash: u32) -> Option<(u32, u64)> {
        (0..GROUP as u32).find_map(|nth| {
            let index = self.probe(hash, nth);
            let cell = &self.entry(index)?[word::STATE];
            let before = cell.load(Ordering::Relaxed);
            let free = matches!(before & state::MASK, state::NEVER_USED | state::TOMBSTONE);
            let uses =
                (before & !(state::REUSE_INCREMENT - 1)).wrapping_add(state::REUSE_INCREMENT);
            let take = || {
                cell.compare_exchange(
                    before,
                    uses | state::WRITING,
                    Ordering::AcqRel,
                    Ordering::Relaxed,
                )
                .is_ok()
            };
            (free && take()).then_some((index, uses))
        })
    }

    /// Adds a flow entry for one direction. Returns its index, or `None` if its group has no room.
    pub(crate) fn insert(&self, spec: &FlowEntrySpec) -> Option<u32> {
        let FlowEntrySpec {
            key, stored: StoredRewrite { rewrite, hop: (hop, generation) }, ..
        } = spec;
        let hash = self.hash(key);
        let (index, uses) = self.claim(hash)?;
        fence(Ordering::Release);
        let (window, delta) = rewrite
            .splice
            .map_or((0, 0), |splice| (splice.window_shift + state::WINDOW_BIAS, splice.delta));
        let mut live = uses
            | kind(key)
            | flag(spec.is_opening, state::OPENING)
            | flag(spec.counts_bytes, state::COUNTS_BYTES)
            | flag(rewrite.action != Action::Keep && !rewrite.dst.is_v4(), state::TO_V6)
            | flag(rewrite.from_backend, state::FROM_BACKEND)
            | u64::from(generation & state::GENERATION_MASK) << state::GENERATION_SHIFT
            | u64::from(rewrite.shift.map_or(0, |shift| shift.header_len()))
                << state::PROXY_LEN_SHIFT
            | (window as u64 & state::SPLICE_MASK) << state::SPLICE_SHIFT
            | (rewrite.action as u64) << state::ACTION_SHIFT;
        if live & (HAS_V6 | state::COUNTS_BYTES) != 0 {
            let Some(extension) = self.insert_extension(hash, key, rewrite) else {
                self.release(index);
                return None;
            };
            live |= u64::from(extension % GROUP as u32) << state::EXTENSION_SHIFT;
        }
        let entry = self.entry(index)?;
        let put = |at: usize, value: u64| entry[at].store(value, Ordering::Relaxed);
        let fields = |first: u32, second: u16, third: u16| {
            u64::from(first) | u64::from(second) << 32 | u64::from(third) << 48
        };
        put(word::ADDRESSES, pair(&key.src, &key.dst, 3));
        put(word::ROUTE, fields(ports(key), *hop, spec.counter_slot.0));
        put(word::NEW_ADDRESSES, pair(&rewrite.src, &rewrite.dst, 3));
        let new_ports = u32::from_ne_bytes(rewrite.ports);
        put(word::NEW_PORTS, fields(new_ports, rewrite.ip_delta.to_be(), rewrite.l4_delta.to_be()));
        let LastPacket { seen_ms, seq_ack: (end, ack) } = spec.last_packet;
        put(word::SEQ_ACK, u64::from(end) | u64::from(ack) << 32);
        put(word::SEEN, with_time(u64::from(spec.slot) << 32, seen_ms));
        let order = if spec.none_in_flight { CLEAR } else { UNKNOWN };
        put(word::ORDER, u64::from(order) | u64::from(delta) << 32);
        entry[word::STATE].store(live, Ordering::Release);
        Some(index)
    }

    /// The keys of the entries that compete with `key` for room, and have had no packet after `since_ms`, a recent time. A
    /// key may be wrong if its entry is changing.
    pub(crate) fn idle_keys(&self, key: &FlowKey, since_ms: u64) -> impl Iterator<Item = FlowKey> {
        let hash = self.hash(key);
        (0..GROUP as u32).filter_map(move |nth| {
            let index = self.probe(hash, nth);
            let get = |index, at: usize| Some(self.entry(index)?[at].load(Ordering::Relaxed));
            let first = get(index, word::STATE)?;
            if first & state::MASK != state::LIVE
                || time_of(get(index, word::SEEN)?, since_ms) > since_ms
            {
                return None;
            }
            let [mut src, mut dst] = [Addr::from_v4_octets([0; 4]); 2];
            set_pair(&mut src, &mut dst, 3, get(index, word::ADDRESSES)?);
            if let Some(index) = extension_index(index, first, HAS_V6) {
                for nth in 0..3 {
                    set_pair(&mut src, &mut dst, nth, get(index, extension::ADDRESSES + nth)?);
                }
            }
            let ports = u32::from_be(get(index, word::ROUTE)? as u32);
            let protocol = if first & state::IS_UDP == 0 { Protocol::Tcp } else { Protocol::Udp };
            Some(FlowKey {
                protocol,
                src,
                dst,
                src_port: (ports >> 16) as u16,
                dst_port: ports as u16,
            })
        })
    }

    /// Allows an entry's next packet to overtake earlier packets that still wait for a worker.
    pub(crate) fn clear_order(&self, index: u32) {
        let Some(entry) = self.entry(index) else { return };
        let cleared = |word: u64| Some(word >> 32 << 32 | u64::from(CLEAR));
        let _ = entry[word::ORDER].try_update(Ordering::Relaxed, Ordering::Relaxed, cleared);
    }

    fn insert_extension(&self, hash: u32, key: &FlowKey, rewrite: &Rewrite) -> Option<u32> {
        let (index, uses) = self.claim(hash)?;
        fence(Ordering::Release);
        let entry = self.entry(index)?;
        let put = |at: usize, value: u64| entry[at].store(value, Ordering::Relaxed);
        for nth in 0..3 {
            put(extension::ADDRESSES + nth, pair(&key.src, &key.dst, nth));
            put(extension::NEW_ADDRESSES + nth, pair(&rewrite.src, &rewrite.dst, nth));
        }
        put(extension::BYTES, 0);
        let label = u64::from(rewrite.flow_label) << extension::FLOW_LABEL_SHIFT;
        put(word::STATE, uses | label | state::EXTENSION);
        Some(index)
    }

    /// Returns the index and the state word of a key's entry. Only the last four bytes of each address are compared. If
    /// several IPv6 entries match, the first is returned.
    #[inline(always)]
    pub(super) fn find(&self, key: &FlowKey, hash: u32) -> Option<(u32, u64)> {
        let addresses = pair(&key.src, &key.dst, 3);
        let ports = ports(key);
        let kind = kind(key);
        for nth in 0..GROUP as u32 {
            let index = self.probe(hash, nth);
            let words = self.entry(index)?;
            let before = words[word::STATE].load(Ordering::Acquire);
            if before & state::MASK == state::NEVER_USED {
                return None;
            }
            if before & (state::MASK | state::IS_UDP | state::IS_V6) == kind
                && words[word::ADDRESSES].load(Ordering::Relaxed) == addresses
                && words[word::ROUTE].load(Ordering::Relaxed) as u32 == ports
            {
                return Some((index, before));
            }
        }
        None
    }

    /// Reads the entry whose state word was `before`. Returns `None` if the entry changed meanwhile, or if its
    /// extension (the remaining IPv6 address bytes) does not match the key. If [`is_nat`] is true for the entry, the
    /// caller may set `IS_NAT`, which lets the compiler omit the code for all other rewrites.
    #[inline(always)]
    pub(super) fn read<const IS_NAT: bool>(
        &self,
        (index, before): (u32, u64),
        key: &FlowKey,
    ) -> Option<FlowEntry<'_>> {
        let words = self.entry(index)?;
        let get = |word: usize| words[word].load(Ordering::Relaxed);
        let route = get(word::ROUTE);
        let new_ports = get(word::NEW_PORTS);
        let [mut src, mut dst] = [Addr::from_v4_octets([0; 4]); 2];
        let mut flow_label = 0;
        set_pair(&mut src, &mut dst, 3, get(word::NEW_ADDRESSES));
        if let Some(index) =
            extension_index(index, before, HAS_V6).filter(|_| !IS_NAT || !key.src.is_v4())
        {
            let words = self.entry(index)?;
            let get = |word: usize| words[word].load(Ordering::Relaxed);
            for nth in 0..3 {
                if get(extension::ADDRESSES + nth) != pair(&key.src, &key.dst, nth) {
                    return None;
                }
                set_pair(&mut src, &mut dst, nth, get(extension::NEW_ADDRESSES + nth));
            }
            flow_label = (get(word::STATE) >> extension::FLOW_LABEL_SHIFT) as u32 & 0xf_ffff;
        }
        let window = (before >> state::SPLICE_SHIFT & state::SPLICE_MASK) as i8;
        let splice = (window != 0).then(|| Splice {
            delta: (get(word::ORDER) >> 32) as u32,
            window_shift: window - state::WINDOW_BIAS,
        });
        // If the state word changed during the reads above, the entry may now belong to another session.
        fence(Ordering::Acquire);
        if (get(word::STATE) ^ before) & !state::OPENING != 0 {
            return None;
        }
        const ACTIONS: [Action; 5] =
            [Action::Translate, Action::Keep, Action::Ipip, Action::Gre, Action::Gue];
        let action = if IS_NAT { 0 } else { before >> state::ACTION_SHIFT & state::ACTION_MASK };
        let proxy_header_len = if IS_NAT { 0 } else { (before >> state::PROXY_LEN_SHIFT) as u8 };
        let rewrite = Rewrite {
            splice,
            action: *ACTIONS.get(action as usize)?,
            src,
            dst,
            ports: (new_ports as u32).to_ne_bytes(),
            ip_delta: u16::from_be((new_ports >> 32) as u16),
            l4_delta: u16::from_be((new_ports >> 48) as u16),
            flow_label,
            shift: (proxy_header_len != 0).then(|| Shift::constant(proxy_header_len)),
            from_backend: before & state::FROM_BACKEND != 0,
            hop: self.hop((before >> state::GENERATION_SHIFT) as usize, (route >> 32) as usize)?,
        };
        Some(FlowEntry {
            words,
            rewrite,
            counter_slot: CounterSlot((route >> 48) as u16),
            bytes: self.byte_count(index, before),
            state: before,
        })
    }

    #[inline(always)]
    fn byte_count(&self, index: u32, state_word: u64) -> Option<&AtomicU64> {
        let index = extension_index(index, state_word, state::COUNTS_BYTES)?;
        Some(&self.entry(index)?[extension::BYTES])
    }

    #[inline]
    fn hop(&self, generation: usize, index: usize) -> Option<NextHop> {
        let hops = self.memory.hops.get().as_chunks::<HOP_WORDS>().0;
        let [head, tail] = hops.get(generation % GENERATIONS * HOPS + index % HOPS)?;
        let head = head.load(Ordering::Relaxed);
        let tail = tail.load(Ordering::Relaxed);
        let macs = [head.to_ne_bytes(), tail.to_ne_bytes()];
        let (dst_mac, rest) = macs.as_flattened().split_first_chunk()?;
        Some(NextHop { dst_mac: *dst_mac, src_mac: *rest.first_chunk()?, mtu: (tail >> 32) as u16 })
    }

    /// Removes a flow entry, and returns the data of its last packet and the bytes that it has counted. Only the entry's
    /// owner may remove it, and only once.
    pub(crate) fn remove(&self, index: u32, now_ms: u64) -> (LastPacket, u64) {
        let Some(entry) = self.entry(index) else { return Default::default() };
        let before = entry[word::STATE].load(Ordering::Relaxed);
        // After the release below, lookups no longer find the entry. A thread that has already found the entry may still
        // update it.
        let last_packet = self.last_packet(index, now_ms);
        self.release(index);
        let bytes = self.byte_count(index, before).map_or(0, |bytes| bytes.load(Ordering::Relaxed));
        if let Some(extension) = extension_index(index, before, HAS_V6 | state::COUNTS_BYTES) {
            self.release(extension);
        }
        (last_packet, bytes)
    }

    /// Frees an entry that this thread owns.
    fn release(&self, index: u32) {
        let Some(cell) = self.entry(index).map(|entry| &entry[word::STATE]) else { return };
        cell.store(
            cell.load(Ordering::Relaxed) & !state::MASK | state::TOMBSTONE,
            Ordering::Release,
        );
        self.clear_tombstones(index);
    }

    /// Turns tombstones (removed entries) at the end of a lookup chain back into never-used entries, so that lookups
    /// stop earlier. As a result, lookups may miss an entry that another thread claims at the same moment. The worker
    /// then forwards the packets of that entry.
    fn clear_tombstones(&self, mut index: u32) {
        let neighbour = |index: u32, by: u32| {
            index & !(GROUP as u32 - 1) | index.wrapping_add(by) & (GROUP as u32 - 1)
        };
        let state_of = |index| self.entry(index).map(|entry| &entry[word::STATE]);
        let has_state =
            |cell: &AtomicU64, expected| cell.load(Ordering::Relaxed) & state::MASK == expected;
        let is = |by, expected| {
            state_of(neighbour(index, by)).is_some_and(|cell| has_state(cell, expected))
        };
        // A group that was once full has no never-used entry, so its chains end only when the group is empty again.
        if !is(1, state::NEVER_USED) && !(1..GROUP as u32).all(|by| is(by, state::TOMBSTONE)) {
            return;
        }
        for _ in 0..GROUP {
            let Some(cell) = state_of(index) else { return };
            let before = cell.load(Ordering::Relaxed);
            let new = before & !state::MASK | state::NEVER_USED;
            if before & state::MASK != state::TOMBSTONE
                || cell.compare_exchange(before, new, Ordering::AcqRel, Ordering::Relaxed).is_err()
            {
                return;
            }
            index = neighbour(index, GROUP as u32 - 1);
        }
    }

    /// Whether the flow entry of `key` agrees with `new` in everything that depends on the forwarding tables.
    pub(crate) fn has_rewrite(&self, index: u32, key: &FlowKey, new: &Rewrite) -> bool {
        let Some(words) = self.entry(index) else { return false };
        let found = (index, words[word::STATE].load(Ordering::Acquire));
        self.read::<false>(found, key).is_some_and(|FlowEntry { rewrite: old, .. }| {
            (old.action, old.hop) == (new.action, new.hop)
                && (new.action == Action::Keep || (old.src, old.dst) == (new.src, new.dst))
        })
    }

    /// Whether a flow entry uses the next hops of this generation.
    pub(crate) fn has_generation(&self, index: u32, generation: u32) -> bool {
        self.entry(index).is_some_and(|entry| {
            is_of_generation(entry[word::STATE].load(Ordering::Relaxed), generation)
        })
    }

    /// Whether a flow entry has the flag `OPENING`.
    pub(crate) fn is_opening(&self, index: u32) -> bool {
        self.entry(index)
            .is_some_and(|e| e[word::STATE].load(Ordering::Relaxed) & state::OPENING != 0)
    }

    /// Clears the flag `OPENING`, provided that the entry still belongs to the session in `slot`. Its packets then no
    /// longer need the progress cell.
    pub(crate) fn end_opening(&self, index: u32, slot: u32) {
        let Some(entry) = self.entry(index) else { return };
        let before = entry[word::STATE].load(Ordering::Acquire);
        let order = Ordering::Relaxed;
        if before & state::MASK == state::LIVE
            && entry[word::SEEN].load(order) >> 32 == u64::from(slot)
        {
            let new = before & !state::OPENING;
            let _ = entry[word::STATE].compare_exchange(before, new, Ordering::Release, order);
        }
    }

    /// The time and sequence numbers of a flow entry's last packet.
    pub(crate) fn last_packet(&self, index: u32, now_ms: u64) -> LastPacket {
        let Some(entry) = self.entry(index) else { return LastPacket::default() };
        let seq_ack = entry[word::SEQ_ACK].load(Ordering::Relaxed);
        LastPacket {
            seen_ms: time_of(entry[word::SEEN].load(Ordering::Relaxed), now_ms),
            seq_ack: (seq_ack as u32, (seq_ack >> 32) as u32),
        }
    }

    /// Stores the time and sequence numbers of a packet that a worker forwarded.
    pub(crate) fn set_last_packet(&self, index: u32, last_packet: &LastPacket) {
        let Some(entry) = self.entry(index) else { return };
        let (end, ack) = last_packet.seq_ack;
        entry[word::SEQ_ACK].store(u64::from(end) | u64::from(ack) << 32, Ordering::Relaxed);
        let seen = |word| Some(with_time(word, last_packet.seen_ms));
        let _ = entry[word::SEEN].try_update(Ordering::Relaxed, Ordering::Relaxed, seen);
    }
}
