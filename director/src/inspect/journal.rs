//! Keeps one worker's recent drops and new sessions for `holdfast explain`.
//!
//! A hash of the client's address selects a set of entries, in which a new entry replaces the oldest one. A single busy
//! client can therefore displace only the few clients that share its set. Only the worker writes. Each entry has a
//! sequence lock, so the worker never waits and readers skip an entry that is being written.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering, fence};

use ahash::RandomState;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::inspect::{Choice, ChoiceMethod};

use crate::drop_reason::DropReason;
use crate::memory_hints::prefetch;

const SETS: usize = 512;
/// The number of entries in a set.
const WAYS: usize = 8;

/// The methods, indexed by their discriminants.
const METHODS: [ChoiceMethod; 10] = [
    ChoiceMethod::FlowHash,
    ChoiceMethod::ClientHash,
    ChoiceMethod::RoundRobin,
    ChoiceMethod::LeastConnections,
    ChoiceMethod::Persistence,
    ChoiceMethod::NewPersistence,
    ChoiceMethod::RepeatedSyn,
    ChoiceMethod::FallbackHash,
    ChoiceMethod::First,
    ChoiceMethod::ServerId,
];

/// The flags in an event's `kind`, above the method or the drop reason.
const SKIPPED: u16 = 1 << 8;
const RETRIED: u16 = 1 << 9;
const FROM_BACKEND: u16 = 1 << 10;

/// A session that a worker opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The key of the client's packets.
    pub key: FlowKey,
    /// The backend.
    pub backend: BackendId,
    /// The reason for the backend.
    pub choice: Choice,
    /// The time of CLOCK_MONOTONIC.
    pub time_ns: u64,
}

/// Packets between one client and one service that a worker dropped for one reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// The client's key in the last packet's flow. Both ports are 0 if the packet had none.
    pub key: FlowKey,
    /// The reason.
    pub reason: DropReason,
    /// Whether the packets came from the backend.
    pub from_backend: bool,
    /// The number of recorded packets.
    pub packets: u32,
    /// The time of the last packet.
    pub time_ns: u64,
}

/// The contents of an entry.
#[derive(Clone, Copy)]
struct Event {
    key: FlowKey,
    kind: u16,
    value: u32,
    time_ns: u64,
}

/// An event in one cache line. The version is 0 for an unused entry, and odd during a write.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Entry {
    version: AtomicU64,
    words: [AtomicU64; 7],
}

impl Entry {
    fn write(&self, Event { key, kind, value, time_ns }: &Event) {
        let [src, dst] = [key.src, key.dst].map(|addr| u128::from_ne_bytes(addr.0));
        let rest = u64::from(key.src_port)
            | u64::from(key.dst_port) << 16
            | u64::from(*kind) << 32
            | u64::from(key.protocol.number()) << 48;
        let (src_high, dst_high) = ((src >> 64) as u64, (dst >> 64) as u64);
        let words = [src as u64, src_high, dst as u64, dst_high, rest, u64::from(*value), *time_ns];
        let version = self.version.load(Ordering::Relaxed);
        self.version.store(version + 1, Ordering::Relaxed);
        fence(Ordering::Release);
        self.words.iter().zip(words).for_each(|(cell, word)| cell.store(word, Ordering::Relaxed));
        self.version.store(version + 2, Ordering::Release);
    }

    fn read(&self) -> Option<Event> {
        let version = self.version.load(Ordering::Acquire);
        let [src_low, src_high, dst_low, dst_high, rest, value, time_ns] =
            self.words.each_ref().map(|cell| cell.load(Ordering::Relaxed));
        fence(Ordering::Acquire);
        if version == 0 || version & 1 == 1 || self.version.load(Ordering::Relaxed) != version {
            return None;
        }
        let addr =
            |low: u64, high: u64| Addr((u128::from(high) << 64 | u128::from(low)).to_ne_bytes());
        let key = FlowKey {
            src: addr(src_low, src_high),
            dst: addr(dst_low, dst_high),
            src_port: rest as u16,
            dst_port: (rest >> 16) as u16,
            protocol: Protocol::from_number((rest >> 48) as u8)?,
        };
        Some(Event { key, kind: (rest >> 32) as u16, value: value as u32, time_ns })
    }
}

#[derive(Debug)]
struct Table {
    sets: Box<[[Entry; WAYS]]>,
    /// For each set, the number of entries that were added to it, modulo 256.
    added: Box<[AtomicU8]>,
    hasher: RandomState,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            sets: (0..SETS).map(|_| Default::default()).collect(),
            added: (0..SETS).map(|_| AtomicU8::new(0)).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl Table {
    fn index(&self, client: &Addr) -> usize {
        self.hasher.hash_one(u128::from_ne_bytes(client.0)) as usize % SETS
    }

    /// The entry that a client's next event replaces, and the count of its set.
    fn oldest(&self, client: &Addr) -> Option<(&Entry, &AtomicU8)> {
        let index = self.index(client);
        let added = self.added.get(index)?;
        Some((&self.sets.get(index)?[usize::from(added.load(Ordering::Relaxed)) % WAYS], added))
    }

    fn add(&self, event: &Event) {
        let Some((entry, added)) = self.oldest(&event.key.src) else { return };
        added.store(added.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        entry.write(event);
    }

    fn of(&self, client: Addr) -> impl Iterator<Item = (&Entry, Event)> {
        let set = self.sets.get(self.index(&client)).into_iter().flatten();
        let events = set.filter_map(|entry| Some((entry, entry.read()?)));
        events.filter(move |(_, event)| event.key.src == client)
    }
}

/// One worker's recent drops and new sessions. Recording neither allocates nor waits.
#[derive(Debug, Default)]
pub struct Journal {
    opened: Table,
    dropped: Table,
}

impl Journal {
    /// Prefetches the entry for a client's next session.
    pub(crate) fn prefetch_opened(&self, client: &Addr) {
        if let Some((entry, _)) = self.opened.oldest(client) {
            prefetch(entry);
        }
    }

    pub(crate) fn record_opened(
        &self,
        key: &FlowKey,
        backend: BackendId,
        choice: Choice,
        time_ns: u64,
    ) {
        let flag = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
        let kind =
            choice.method as u16 | flag(choice.skipped, SKIPPED) | flag(choice.retried, RETRIED);
        self.opened.add(&Event { key: *key, kind, value: backend.0, time_ns });
    }

    /// Records a drop. Drops that differ only in the client's port share an entry.
    pub(crate) fn record_drop(
        &self,
        key: &FlowKey,
        reason: DropReason,
        from_backend: bool,
        time_ns: u64,
    ) {
        let kind = reason as u16 | if from_backend { FROM_BACKEND } else { 0 };
        let event = Event { key: *key, kind, value: 1, time_ns };
        let is_alike =
            |old: &Event| old.kind == kind && FlowKey { src_port: key.src_port, ..old.key } == *key;
        match self.dropped.of(key.src).find(|(_, old)| is_alike(old)) {
            Some((entry, old)) => {
                entry.write(&Event { value: old.value.saturating_add(1), ..event })
            }
            None => self.dropped.add(&event),
        }
    }

    /// The recorded new sessions of a client, in no particular order.
    pub fn opened(&self, client: Addr) -> impl Iterator<Item = Opened> {
        self.opened.of(client).filter_map(|(_, Event { key, kind, value, time_ns })| {
            let method = *METHODS.get(usize::from(kind & 0xff))?;
            let choice =
                Choice { method, skipped: kind & SKIPPED != 0, retried: kind & RETRIED != 0 };
            Some(Opened { key, backend: BackendId(value), choice, time_ns })
        })
    }

    /// The recorded drops of a client, in no particular order.
    pub fn dropped(&self, client: Addr) -> impl Iterator<Item = Dropped> {
        self.dropped.of(client).filter_map(|(_, Event { key, kind, value, time_ns })| {
            let reason = *DropReason::ALL.get(usize::from(kind & 0xff))?;
            let from_backend = kind & FROM_BACKEND != 0;
            Some(Dropped { key, reason, from_backend, packets: value, time_ns })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    fn key(client: &str, port: u16) -> FlowKey {
        let client = std::net::SocketAddr::new(client.parse().unwrap(), port);
        FlowKey::new(Protocol::Udp, client, "[2001:db8::1]:53".parse().unwrap())
    }

    fn choice(method: ChoiceMethod) -> Choice {
        Choice {
            method,
            skipped: method == ChoiceMethod::FlowHash,
            retried: method == ChoiceMethod::RoundRobin,
        }
    }

    #[test]
    fn journal_keeps_newest_sessions_of_client() {
        let journal = Journal::default();
        let nth = |n: u16| Opened {
            key: key("2001:db8::7", n),
            backend: BackendId(n.into()),
            choice: choice(METHODS[usize::from(n) % METHODS.len()]),
            time_ns: n.into(),
        };
        for Opened { key, backend, choice, time_ns } in (0..300).map(nth) {
            journal.record_opened(&key, backend, choice, time_ns);
        }
        let mut kept: Vec<Opened> = journal.opened(nth(0).key.src).collect();
        kept.sort_by_key(|opened| opened.time_ns);
        assert_eq!(kept, (292..300).map(nth).collect::<Vec<_>>());
        assert_eq!(journal.opened(key("2001:db8::8", 1).src).count(), 0);
    }

    #[test]
    fn flood_of_one_client_takes_one_entry() {
        let journal = Journal::default();
        let client = |port| key("2001:db8::7", port);
        journal.record_drop(&client(1), DropReason::NoRoute, true, 1);
        (1..=1_000)
            .for_each(|port| journal.record_drop(&client(port), DropReason::RateLimit, false, 2));
        let drops = journal.dropped(client(0).src);
        let drops: Vec<_> =
            drops.map(|d| (d.reason, d.from_backend, d.packets, d.key.src_port)).collect();
        assert_eq!(
            drops,
            [(DropReason::NoRoute, true, 1, 1), (DropReason::RateLimit, false, 1_000, 1_000)]
        );
    }

    #[test]
    fn reader_never_sees_half_written_entry() {
        let (journal, done) = (Journal::default(), AtomicBool::new(false));
        let client = key("2001:db8::7", 0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for n in 0..200_000u32 {
                    let key = FlowKey { src_port: n as u16, ..client };
                    journal.record_opened(&key, BackendId(n), choice(METHODS[0]), n.into());
                }
                done.store(true, Ordering::Release);
            });
            while !done.load(Ordering::Acquire) {
                for Opened { key, backend, time_ns, .. } in journal.opened(client.src) {
                    assert_eq!((key.src_port, backend.0), (time_ns as u16, time_ns as u32));
                }
            }
        });
    }
}
