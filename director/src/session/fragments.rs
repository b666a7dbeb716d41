//! Maps fragments to their flow, because only a packet's first fragment carries the ports.
//!
//! All workers share the table, and it is also used to answer queries from other directors. It has a fixed number of
//! entries, each protected by a sequence lock. No thread waits; one that meets a writer retries later. Each source
//! address is limited to a share of the entries, so a busy source does not evict the entries of others.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering, fence};

use ahash::RandomState;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{Known, SessionRecord, SessionSink};

use super::key::{KEY_WORDS, PackedKey};
use super::table::SessionTable;

/// The maximum time (ms) between fragments of a packet. On fast links, identifications repeat within seconds.
const KEPT_MS: u64 = 1_000;

/// An entry that is evicted at a lower age (ms) than this may still have been needed.
const WANTED_MS: u64 = 20;

/// The number of entries per hash value.
const WAYS: usize = 8;

/// The number of entries per share, and the number of shares. Sources with the same hash use the same share.
const SHARE: usize = 1_024;
const SHARES: usize = 32;

/// The words of an entry: its version, the fragment key, the flow's ports, and the time of insertion.
const WORDS: usize = KEY_WORDS + 3;
const FLOW: usize = KEY_WORDS + 1;
const SINCE: usize = KEY_WORDS + 2;

type Place = [AtomicU64; WORDS];

/// The packets whose first fragment was forwarded recently.
pub(super) struct Fragments {
    places: Box<[Place]>,
    hasher: RandomState,
}

/// Packs the parts of a flow key that the fragment key lacks.
fn pack(flow: &FlowKey) -> u64 {
    let ports = u64::from(flow.src_port) << 16 | u64::from(flow.dst_port);
    u64::from(flow.dst.0[0]) << 40 | u64::from(flow.protocol.number()) << 32 | ports
}

/// The flow that fragments with this key belong to.
fn unpack(fragment: &FlowKey, flow: u64) -> Option<FlowKey> {
    Some(FlowKey {
        src: fragment.src,
        dst: fragment.fragment_dst((flow >> 40) as u8),
        src_port: (flow >> 16) as u16,
        dst_port: flow as u16,
        protocol: Protocol::from_number((flow >> 32) as u8)?,
    })
}

impl Fragments {
    pub(super) fn new(hasher: RandomState) -> Fragments {
        let places = (0..SHARE * SHARES).map(|_| [const { AtomicU64::new(0) }; WORDS]).collect();
        Fragments { places, hasher }
    }

    /// The entries that may hold a key.
    fn ways(&self, key: &FlowKey) -> &[Place] {
        let share = self.hasher.hash_one(key.src) as usize % SHARES * SHARE;
        let first =
            share + self.hasher.hash_one(PackedKey::new(key)) as usize % (SHARE / WAYS) * WAYS;
        self.places.get(first..first + WAYS).unwrap_or(&[])
    }

    /// Records the flow of a packet's fragments. Returns false if no entry was available, or if a recent entry had to
    /// be evicted.
    fn put(&self, key: &FlowKey, flow: &FlowKey, now: u64) -> bool {
        let packed = PackedKey::new(key);
        let worth = |place: &&Place| match read(place) {
            Some((other, ..)) if other == packed => 0,
            Some((_, _, since)) => since + 1,
            None => u64::MAX, // another thread is writing the entry
        };
        let Some(place) = self.ways(key).iter().min_by_key(worth) else { return false };
        let version = place[0].load(Ordering::Relaxed);
        let locked = version.is_multiple_of(2)
            && place[0]
                .compare_exchange(version, version + 1, Ordering::Acquire, Ordering::Relaxed)
                .is_ok();
        if !locked {
            return false;
        }
        fence(Ordering::Release);
        let same =
            place[1..].iter().zip(packed.0).all(|(is, new)| is.load(Ordering::Relaxed) == new);
        let since = place[SINCE].load(Ordering::Relaxed);
        for (to, word) in place[1..].iter().zip(packed.0) {
            to.store(word, Ordering::Relaxed);
        }
        place[FLOW].store(pack(flow), Ordering::Relaxed);
        place[SINCE].store(now, Ordering::Relaxed);
        place[0].store(version + 2, Ordering::Release);
        same || since == 0 || now.saturating_sub(since) >= WANTED_MS
    }

    /// The flow that fragments with this key belong to.
    fn get(&self, key: &FlowKey, now: u64) -> Option<FlowKey> {
        let packed = PackedKey::new(key);
        let mut known = self.ways(key).iter().filter_map(read);
        let (_, flow, _) = known.find(|(other, _, since)| {
            *other == packed && *since != 0 && now.saturating_sub(*since) < KEPT_MS
        })?;
        unpack(key, flow)
    }
}

/// Reads an entry's fragment key, flow and time of insertion. Returns `None` if it is being written.
fn read(place: &Place) -> Option<(PackedKey, u64, u64)> {
    let version = place[0].load(Ordering::Acquire);
    let word = |at: usize| place[at].load(Ordering::Relaxed);
    let key = PackedKey(std::array::from_fn(|at| word(1 + at)));
    let told = (key, word(FLOW), word(SINCE));
    fence(Ordering::Acquire);
    (version.is_multiple_of(2) && place[0].load(Ordering::Relaxed) == version).then_some(told)
}

impl SessionTable {
    /// Records the flow of a first fragment, for the packet's later fragments. Returns false if no entry was
    /// available, or if a recent entry had to be evicted.
    pub fn note_fragment(&self, fragment: &FlowKey, flow: &FlowKey) -> bool {
        self.fragments.put(fragment, flow, self.now())
    }

    /// The flow that fragments with this key ([`FlowKey::of_fragment`]) belong to, if their first one was here.
    pub fn flow_of_fragment(&self, fragment: &FlowKey) -> Option<FlowKey> {
        self.fragments.get(fragment, self.now())
    }

    /// Records the flow of a first fragment that another director forwarded by the session `record`.
    pub fn learn_fragment(&self, fragment: &FlowKey, record: &SessionRecord) {
        let id = u32::from(fragment.src_port) << 16 | u32::from(fragment.dst_port);
        let fits = |flow: &&FlowKey| {
            FlowKey::of_fragment(flow.src, flow.dst, flow.protocol, id) == *fragment
        };
        if let Some(flow) = [&record.key, &record.reply].into_iter().find(fits) {
            self.note_fragment(fragment, flow);
        }
    }

    /// Answers another director's query for the flow of a fragment. The answer is never a denial, because the first
    /// fragment may still be in flight.
    pub(super) fn find_fragment(&self, fragment: &FlowKey) -> Known {
        match self.flow_of_fragment(fragment) {
            Some(flow) => match self.find(&flow) {
                Known::Nobody => Known::Unsure,
                known => known,
            },
            None => Known::Unsure,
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

    fn fragments() -> Fragments {
        Fragments::new(RandomState::with_seeds(1, 2, 3, 4))
    }

    #[test]
    fn fragment_maps_to_flow_until_timeout() {
        let known = fragments();
        let (one, other) = (flow(1, 1_000), flow(1, 2_000));
        let six = FlowKey::new(
            Protocol::Tcp,
            "[2001:db8::1]:7".parse().unwrap(),
            "[2001:db8:9::2]:80".parse().unwrap(),
        );
        for (id, flow) in [(1, one), (2, other), (0xdead_beef, six)] {
            assert!(known.put(&fragment(&flow, id), &flow, 10));
            assert_eq!(known.get(&fragment(&flow, id), 9 + KEPT_MS), Some(flow));
            assert_eq!(known.get(&fragment(&flow, id), 10 + KEPT_MS), None);
            assert_eq!(known.get(&fragment(&flow, id + 10), 10), None);
        }
        assert!(known.put(&fragment(&one, 1), &other, 20), "the identification is reused");
        assert_eq!(known.get(&fragment(&one, 1), 20), Some(other));
    }

    #[test]
    fn busy_source_evicts_only_its_own_entries() {
        let known = fragments();
        let quiet = flow(1, 1_000);
        let places = |flow: &FlowKey| known.ways(&fragment(flow, 0)).as_ptr_range().start as usize;
        let share = |flow: &FlowKey| places(flow) / (SHARE * size_of::<Place>());
        let busy = (2..).map(|n| flow(n, 1)).find(|busy| share(busy).abs_diff(share(&quiet)) > 1);
        let busy = busy.expect("another share");
        assert!(known.put(&fragment(&quiet, 7), &quiet, 1));
        let forgotten =
            (0..10_000).filter(|id| !known.put(&fragment(&busy, *id), &busy, 2)).count();
        assert_eq!(forgotten, 10_000 - SHARE);
        assert_eq!(known.get(&fragment(&quiet, 7), 2), Some(quiet));
        assert!(
            known.put(&fragment(&busy, 1), &busy, 2 + WANTED_MS),
            "the evicted entry is no longer recent"
        );
    }

    /// With concurrent writers, a reader gets a complete entry or none.
    #[test]
    fn concurrent_reads_are_never_torn() {
        let known = fragments();
        let key = fragment(&flow(1, 0), 5);
        std::thread::scope(|threads| {
            for writer in 0..2 {
                let known = &known;
                threads.spawn(move || {
                    for n in 0..30_000 {
                        let port = n * 2 + writer;
                        let flow = FlowKey { dst_port: !port, ..flow(1, port) };
                        known.put(&key, &flow, 1);
                    }
                });
            }
            for _ in 0..50_000 {
                if let Some(flow) = known.get(&key, 1) {
                    assert_eq!(flow.src_port, !flow.dst_port);
                }
            }
        });
        assert!(known.get(&key, 1).is_some());
    }
}
