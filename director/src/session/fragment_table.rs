//! Maps fragments to their flow, because only a packet's first fragment carries the ports.
//!
//! All workers share the table, and the director also uses it to answer queries from other directors. The table has a
//! fixed number of entries, each protected by a sequence lock. A thread never waits for a lock: if an entry is being
//! written, the thread retries later. Each source address may use only a share of the entries, so a busy source does
//! not evict the entries of other sources.
//!
//! A *fragment key* identifies the fragments of one packet by addresses, protocol and IP identification.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering, fence};

use ahash::RandomState;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionLookup, SessionRecord, SessionSink};

use super::table::SessionTable;
use crate::session::storage::key::{KEY_WORDS, PackedKey};

/// The maximum time between the fragments of a packet, in milliseconds. It is short because, on fast links, IP
/// identification values repeat within seconds.
const TIMEOUT_MS: u64 = 1_000;

/// An entry counts as recent for this many milliseconds. If a recent entry is evicted, it may still have been needed.
const RECENT_MS: u64 = 20;

/// The number of entries per hash value.
const WAYS: usize = 8;

/// The number of entries that one source address may use (its share). `SHARES` is the number of shares. Addresses with
/// the same hash use the same share.
const SHARE_ENTRIES: usize = 1_024;
const SHARES: usize = 32;

/// The words of an entry: its version, the fragment key, the flow's ports, and the time of insertion.
const WORDS: usize = KEY_WORDS + 3;
const FLOW: usize = KEY_WORDS + 1;
const INSERTED_AT: usize = KEY_WORDS + 2;

type Entry = [AtomicU64; WORDS];

/// The packets whose first fragment was forwarded recently.
pub(super) struct FragmentTable {
    entries: Box<[Entry]>,
    hasher: RandomState,
}

/// Packs the parts of a flow key that the fragment key lacks.
fn pack(flow: &FlowKey) -> u64 {
    let ports = u64::from(flow.src_port) << 16 | u64::from(flow.dst_port);
    u64::from(flow.dst.0[0]) << 40 | u64::from(flow.protocol.number()) << 32 | ports
}

fn unpack(fragment: &FlowKey, flow: u64) -> Option<FlowKey> {
    Some(FlowKey {
        src: fragment.src,
        dst: fragment.fragment_dst((flow >> 40) as u8),
        src_port: (flow >> 16) as u16,
        dst_port: flow as u16,
        protocol: Protocol::from_number((flow >> 32) as u8)?,
    })
}

impl FragmentTable {
    pub(super) fn new(hasher: RandomState) -> FragmentTable {
        let entries =
            (0..SHARE_ENTRIES * SHARES).map(|_| [const { AtomicU64::new(0) }; WORDS]).collect();
        FragmentTable { entries, hasher }
    }

    /// The entries that may hold a key.
    fn candidate_entries(&self, key: &FlowKey) -> &[Entry] {
        let share = self.hasher.hash_one(key.src) as usize % SHARES * SHARE_ENTRIES;
        let first = share
            + self.hasher.hash_one(PackedKey::new(key)) as usize % (SHARE_ENTRIES / WAYS) * WAYS;
        self.entries.get(first..first + WAYS).unwrap_or(&[])
    }

    /// Records the flow of a packet's fragments. Returns false if no entry was available, or if a recent entry had to
    /// be evicted.
    fn put(&self, key: &FlowKey, flow: &FlowKey, now: u64) -> bool {
        let packed = PackedKey::new(key);
        let keep_priority = |entry: &&Entry| match read(entry) {
            Some((other, ..)) if other == packed => 0,
            Some((_, _, since)) => since + 1,
            None => u64::MAX, // another thread is writing the entry
        };
        let Some(entry) = self.candidate_entries(key).iter().min_by_key(keep_priority) else {
            return false;
        };
        let version = entry[0].load(Ordering::Relaxed);
        let locked = version.is_multiple_of(2)
            && entry[0]
                .compare_exchange(version, version + 1, Ordering::Acquire, Ordering::Relaxed)
                .is_ok();
        if !locked {
            return false;
        }
        fence(Ordering::Release);
        let same = entry[1..]
            .iter()
            .zip(packed.0)
            .all(|(stored, new)| stored.load(Ordering::Relaxed) == new);
        let since = entry[INSERTED_AT].load(Ordering::Relaxed);
        for (to, word) in entry[1..].iter().zip(packed.0) {
            to.store(word, Ordering::Relaxed);
        }
        entry[FLOW].store(pack(flow), Ordering::Relaxed);
        entry[INSERTED_AT].store(now, Ordering::Relaxed);
        entry[0].store(version + 2, Ordering::Release);
        same || since == 0 || now.saturating_sub(since) >= RECENT_MS
    }

    fn get(&self, key: &FlowKey, now: u64) -> Option<FlowKey> {
        let packed = PackedKey::new(key);
        let mut entries = self.candidate_entries(key).iter().filter_map(read);
        let (_, flow, _) = entries.find(|(other, _, since)| {
            *other == packed && *since != 0 && now.saturating_sub(*since) < TIMEOUT_MS
        })?;
        unpack(key, flow)
    }
}

/// Reads an entry's fragment key, flow and time of insertion. Returns `None` if the entry is being written.
fn read(entry: &Entry) -> Option<(PackedKey, u64, u64)> {
    let version = entry[0].load(Ordering::Acquire);
    let word = |at: usize| entry[at].load(Ordering::Relaxed);
    let key = PackedKey(std::array::from_fn(|at| word(1 + at)));
    let contents = (key, word(FLOW), word(INSERTED_AT));
    fence(Ordering::Acquire);
    (version.is_multiple_of(2) && entry[0].load(Ordering::Relaxed) == version).then_some(contents)
}

/// The flows of recently fragmented packets.
#[derive(Clone, Copy)]
pub struct Fragments<'t> {
    pub(super) table: &'t SessionTable,
}

impl Fragments<'_> {
    /// Records the flow of a first fragment, so that the packet's later fragments can be forwarded. Returns false if no
    /// entry was available, or if a recent entry had to be evicted.
    pub fn note(self, fragment: &FlowKey, flow: &FlowKey) -> bool {
        self.table.fragments.put(fragment, flow, self.table.now())
    }

    /// The flow that fragments with this key ([`FlowKey::of_fragment`]) belong to, if this director has recorded their
    /// first fragment.
    pub fn flow_of(self, fragment: &FlowKey) -> Option<FlowKey> {
        self.table.fragments.get(fragment, self.table.now())
    }

    /// Records the flow of a first fragment that another director forwarded. `record` is the fragment's session.
    pub fn learn(self, fragment: &FlowKey, record: &SessionRecord) {
        let id = u32::from(fragment.src_port) << 16 | u32::from(fragment.dst_port);
        let matches_fragment = |flow: &&FlowKey| {
            FlowKey::of_fragment(flow.src, flow.dst, flow.protocol, id) == *fragment
        };
        if let Some(flow) = [&record.key, &record.reply].into_iter().find(matches_fragment) {
            self.note(fragment, flow);
        }
    }

    /// Answers another director's query for the flow of a fragment. The answer is never an authoritative "no such
    /// session", because the first fragment may still be in flight.
    pub(super) fn find(self, fragment: &FlowKey) -> SessionLookup {
        match self.flow_of(fragment) {
            Some(flow) => match self.table.find(&flow) {
                SessionLookup::NotFound => SessionLookup::Inconclusive,
                known => known,
            },
            None => SessionLookup::Inconclusive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(client: u8, port: u16) -> FlowKey {
        let client = ([192, 0, 2, client], port).into();
        FlowKey::new(Protocol::Udp, client, ([203, 0, 113, 10], 53).into())
    }

    fn fragment(flow: &FlowKey, id: u32) -> FlowKey {
        FlowKey::of_fragment(flow.src, flow.dst, flow.protocol, id)
    }

    fn fragments() -> FragmentTable {
        FragmentTable::new(RandomState::with_seeds(1, 2, 3, 4))
    }

    #[test]
    fn fragment_maps_to_flow_until_timeout() {
        let table = fragments();
        let one = flow(1, 1_000);
        let other = flow(1, 2_000);
        let six = FlowKey::new(
            Protocol::Tcp,
            "[2001:db8::1]:7".parse().unwrap(),
            "[2001:db8:9::2]:80".parse().unwrap(),
        );
        for (id, flow) in [(1, one), (2, other), (0xdead_beef, six)] {
            assert!(table.put(&fragment(&flow, id), &flow, 10));
            assert_eq!(table.get(&fragment(&flow, id), 9 + TIMEOUT_MS), Some(flow));
            assert_eq!(table.get(&fragment(&flow, id), 10 + TIMEOUT_MS), None);
            assert_eq!(table.get(&fragment(&flow, id + 10), 10), None);
        }
        assert!(
            table.put(&fragment(&one, 1), &other, 20),
            "a reused IP identification must replace the old entry"
        );
        assert_eq!(table.get(&fragment(&one, 1), 20), Some(other));
    }

    #[test]
    fn busy_source_evicts_only_its_own_entries() {
        let table = fragments();
        let quiet = flow(1, 1_000);
        let address = |flow: &FlowKey| {
            table.candidate_entries(&fragment(flow, 0)).as_ptr_range().start as usize
        };
        let share = |flow: &FlowKey| address(flow) / (SHARE_ENTRIES * size_of::<Entry>());
        let busy = (2..).map(|n| flow(n, 1)).find(|busy| share(busy).abs_diff(share(&quiet)) > 1);
        let busy = busy.expect("some source hashes to another share");
        assert!(table.put(&fragment(&quiet, 7), &quiet, 1));
        let evicted = (0..10_000).filter(|id| !table.put(&fragment(&busy, *id), &busy, 2)).count();
        assert_eq!(evicted, 10_000 - SHARE_ENTRIES);
        assert_eq!(table.get(&fragment(&quiet, 7), 2), Some(quiet));
        assert!(
            table.put(&fragment(&busy, 1), &busy, 2 + RECENT_MS),
            "evicting an entry that is no longer recent must succeed"
        );
    }

    /// With concurrent writers, a reader gets a complete entry or none.
    #[test]
    fn concurrent_reads_are_never_torn() {
        let table = fragments();
        let key = fragment(&flow(1, 0), 5);
        std::thread::scope(|threads| {
            for writer in 0..2 {
                let table = &table;
                threads.spawn(move || {
                    for n in 0..30_000 {
                        let port = n * 2 + writer;
                        let flow = FlowKey { dst_port: !port, ..flow(1, port) };
                        table.put(&key, &flow, 1);
                    }
                });
            }
            for _ in 0..50_000 {
                if let Some(flow) = table.get(&key, 1) {
                    assert_eq!(flow.src_port, !flow.dst_port);
                }
            }
        });
        assert!(table.get(&key, 1).is_some());
    }
}
