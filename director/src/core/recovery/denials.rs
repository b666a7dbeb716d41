//! Briefly caches denials, the peers' answers that a session does not exist. A *refusal* records that a client's
//! segment was dropped because of a denial.

use std::ops::Range;

use ahash::RandomState;
use holdfast_schema::flow::FlowKey;

/// The capacity of the denial cache, with [`SET_SIZE`] entries per hash value. A new denial evicts the oldest denial
/// with the same hash. The client whose denial was evicted then needs another query, which delays its reset.
const CAPACITY: usize = 16_384;

/// The number of entries per hash value. With two entries, a pair of clients that retransmit alternately do not evict
/// each other.
const SET_SIZE: usize = 2;

/// The time for which a client's first refusal is remembered, in nanoseconds. It exceeds a client's longest
/// retransmission interval (two minutes in Linux).
const REFUSAL_TTL_NS: u64 = 150_000_000_000;

/// The maximum differences between the sequence numbers, and between the acknowledgement numbers, of two unanswered
/// segments of one connection. The client retransmits at most one window, and its acknowledgement barely advances.
const MAX_RETRY_DISTANCE: (u32, u32) = (1 << 24, 1 << 20);

#[derive(Clone, Copy, Debug)]
struct Denial {
    key: FlowKey,
    /// The time of the latest denial.
    last_ns: u64,
    /// The first client segment that was refused because of the denial.
    first: Option<Refusal>,
}

/// A client's segment that was refused because of a denial.
#[derive(Clone, Copy, Debug)]
struct Refusal {
    at_ns: u64,
    seq: u32,
    ack: u32,
}

impl Refusal {
    /// Whether a segment with these numbers may belong to the same connection as the refused segment. A later
    /// connection from the same port has unrelated sequence numbers.
    fn may_precede(&self, seq: u32, ack: u32, now_ns: u64) -> bool {
        let near = |one: u32, other: u32, distance: u32| {
            one.wrapping_sub(other).wrapping_add(distance) <= 2 * distance
        };
        now_ns.saturating_sub(self.at_ns) < REFUSAL_TTL_NS
            && near(seq, self.seq, MAX_RETRY_DISTANCE.0)
            && near(ack, self.ack, MAX_RETRY_DISTANCE.1)
    }
}

/// Caches recent denials, so that a flow's next packets need no query. The session table is searched before this cache,
/// so adding a session to the table need not invalidate a denial. A denial does become invalid when its session is
/// registered with this director as a witness ([`Registrations::registered_since`]).
///
/// A single denial never resets a client, because every director denies a new session until its registration reaches
/// the witnesses. The first refusal is therefore remembered for longer than the denial is cached, and the client is
/// reset only when a retransmission is denied as well.
///
/// [`Registrations::registered_since`]: crate::session::Registrations::registered_since
pub(super) struct DenialCache {
    entries: Vec<Option<Denial>>,
    hasher: RandomState,
    /// The time of the latest denial of any key.
    latest_ns: Option<u64>,
}

impl DenialCache {
    pub(super) fn new(hasher: RandomState) -> DenialCache {
        DenialCache { entries: vec![None; CAPACITY], hasher, latest_ns: None }
    }

    /// The range of entries for a key's hash.
    fn set_range(&self, key: &FlowKey) -> Range<usize> {
        let first = self.hasher.hash_one(key) as usize % (CAPACITY / SET_SIZE) * SET_SIZE;
        first..first + SET_SIZE
    }

    /// The entry that holds this key's denial, or else the entry that a new denial would replace.
    fn entry_for(&mut self, key: &FlowKey) -> Option<&mut Option<Denial>> {
        let range = self.set_range(key);
        let eviction_order = |entry: &Option<Denial>| match entry {
            Some(denial) if denial.key == *key => (0, 0),
            Some(denial) => (1, denial.last_ns + 1),
            None => (1, 0),
        };
        self.entries.get_mut(range)?.iter_mut().min_by_key(|entry| eviction_order(entry))
    }

    /// Records a denial of this key.
    pub(super) fn insert(&mut self, key: &FlowKey, now_ns: u64) {
        self.latest_ns = self.latest_ns.max(Some(now_ns));
        let Some(entry) = self.entry_for(key) else { return };
        let before = entry.as_ref().filter(|denial| denial.key == *key);
        let first = before.and_then(|denial| denial.first);
        *entry = Some(Denial { key: *key, last_ns: now_ns, first });
    }

    /// Removes the denial of a key whose session was found.
    pub(super) fn remove(&mut self, key: &FlowKey) {
        if let Some(entry) = self.entry_for(key) {
            entry.take_if(|denial| denial.key == *key);
        }
    }

    fn get(&self, key: &FlowKey) -> Option<&Denial> {
        self.entries.get(self.set_range(key))?.iter().flatten().find(|denial| denial.key == *key)
    }

    /// The time of the latest denial of any key. Unlike a lookup, this causes no cache miss.
    pub(super) fn latest_ns(&self) -> Option<u64> {
        self.latest_ns
    }

    /// The time of this key's latest denial.
    pub(super) fn last_ns(&self, key: &FlowKey) -> Option<u64> {
        self.get(key).map(|denial| denial.last_ns)
    }

    /// Whether a segment with this key was already dropped because the peers reported that its session does not exist.
    /// If so, a second such report allows the director to reset the client.
    pub(super) fn has_refusal(&self, key: &FlowKey) -> bool {
        self.get(key).is_some_and(|denial| denial.first.is_some())
    }

    /// Whether an earlier segment of this client was refused, and the session was denied again at least `after_ns`
    /// later. If there is no earlier refusal, this segment is recorded as the first refusal.
    pub(super) fn confirm(
        &mut self,
        key: &FlowKey,
        (seq, ack): (u32, u32),
        now_ns: u64,
        after_ns: u64,
    ) -> bool {
        let denial =
            self.entry_for(key).and_then(Option::as_mut).filter(|denial| denial.key == *key);
        let Some(denial) = denial else { return false };
        match denial.first.filter(|first| first.may_precede(seq, ack, now_ns)) {
            Some(first) => denial.last_ns.saturating_sub(first.at_ns) >= after_ns,
            None => {
                denial.first = Some(Refusal { at_ns: now_ns, seq, ack });
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_schema::flow::Protocol;

    const AFTER_NS: u64 = 150;

    fn key(port: u16) -> FlowKey {
        FlowKey::new(Protocol::Tcp, ([192, 0, 2, 1], port).into(), ([10, 0, 0, 1], 80).into())
    }

    fn denials() -> DenialCache {
        DenialCache::new(RandomState::with_seeds(1, 2, 3, 4))
    }

    #[test]
    fn denial_is_cached_until_removed() {
        let mut denials = denials();
        denials.insert(&key(1), 60);
        assert_eq!((denials.last_ns(&key(1)), denials.last_ns(&key(2))), (Some(60), None));
        denials.remove(&key(2));
        denials.insert(&key(1), 70);
        assert_eq!(denials.last_ns(&key(1)), Some(70));
        denials.remove(&key(1));
        assert_eq!(denials.last_ns(&key(1)), None);
    }

    #[test]
    fn second_denial_after_delay_confirms_first_denial() {
        let mut denials = denials();
        let (key, numbers) = (key(1), (100, 200));
        assert!(
            !denials.confirm(&key, numbers, 0, AFTER_NS),
            "the session has not been denied yet"
        );
        denials.insert(&key, 10);
        for at_ns in [10, 100, 400] {
            assert!(
                !denials.confirm(&key, numbers, at_ns, AFTER_NS),
                "the session was denied only once"
            );
        }
        denials.insert(&key, 159);
        assert!(!denials.confirm(&key, numbers, 500, AFTER_NS), "the second denial came too early");
        denials.insert(&key, 160);
        assert!(denials.confirm(&key, numbers, 500, AFTER_NS));
        assert!(
            denials.confirm(&key, (u32::MAX, 0), 600, AFTER_NS),
            "nearby sequence numbers also confirm the denial"
        );
    }

    /// Two clients whose keys have the same hash both get their denials confirmed. The denial of a third client with
    /// that hash evicts the oldest denial.
    #[test]
    fn two_denials_with_same_hash_are_both_cached() {
        let mut denials = denials();
        let first = denials.set_range(&key(1));
        let mut same = (2..).map(key).filter(|key| denials.set_range(key) == first);
        let (one, other, third) = (key(1), same.next().unwrap(), same.next().unwrap());
        let numbers = (100, 200);
        for (at_ns, confirmed) in [(0, false), (AFTER_NS, true)] {
            for key in [&one, &other] {
                denials.insert(key, at_ns);
                assert_eq!(denials.confirm(key, numbers, at_ns, AFTER_NS), confirmed);
            }
        }
        denials.insert(&one, 300);
        denials.insert(&third, 400);
        let last_ns = [&one, &other, &third].map(|key| denials.last_ns(key));
        assert_eq!(last_ns, [Some(300), None, Some(400)]);
    }

    #[test]
    fn expired_or_unrelated_refusal_does_not_confirm_denial() {
        let (key, numbers) = (key(1), (100, 200));
        let refused = || {
            let mut denials = denials();
            denials.insert(&key, 10);
            assert!(!denials.confirm(&key, numbers, 10, AFTER_NS));
            denials
        };
        for (next, at_ns, confirmed) in [
            (numbers, 9 + REFUSAL_TTL_NS, true),
            (numbers, 10 + REFUSAL_TTL_NS, false),
            ((100 + MAX_RETRY_DISTANCE.0, 200 + MAX_RETRY_DISTANCE.1), 500, true),
            ((101 + MAX_RETRY_DISTANCE.0, 200), 500, false),
            ((100, 201 + MAX_RETRY_DISTANCE.1), 500, false),
        ] {
            let mut denials = refused();
            denials.insert(&key, at_ns);
            assert_eq!(denials.confirm(&key, next, at_ns, AFTER_NS), confirmed, "{next:?}");
            if !confirmed {
                let at_ns = at_ns + AFTER_NS;
                denials.insert(&key, at_ns);
                assert!(
                    denials.confirm(&key, next, at_ns, AFTER_NS),
                    "a further denial confirms the refusal of {next:?}"
                );
            }
        }
        let mut denials = refused();
        denials.remove(&key);
        denials.insert(&key, 500);
        assert!(!denials.confirm(&key, numbers, 500, AFTER_NS), "the session was found in between");
    }
}
