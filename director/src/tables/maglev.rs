//! Implements Maglev hashing (Eisenbud et al., NSDI 2016, section 3.4) with weights.
//!
//! Each backend has a permutation of the table's slots that is derived from the backend's ID alone. Backends take turns
//! claiming the next free slot in their permutation. Every director therefore builds the same table from the same
//! backends, and removing a backend moves few flows of the other backends.

use std::hash::Hasher;

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, Protocol};
use siphasher::sip::SipHasher13;

/// Table sizes. They are prime, so that every step size visits every slot.
const SMALL_TABLE_SLOTS: usize = 16_381;
const LARGE_TABLE_SLOTS: usize = 65_521;

/// With up to this many equally weighted backends, the small table gives each at least 255 slots.
const MAX_SMALL_BACKENDS: usize = 64;

/// A lookup table over those backends of a group that may receive new sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Maglev {
    /// For each slot, an index into the list of backends that the table was built from.
    slots: Vec<u16>,
    /// The backends that own slots, in the order in which they claimed their first slot.
    owners: Vec<u16>,
}

/// Maximum number of slots that [`Maglev::lookup_nth`] scans. Equally weighted backends appear within a few slots, but
/// a backend with a low weight may be thousands of slots away, and clients control how often this lookup runs.
const MAX_STEPS: usize = 64;

/// Domain separators. They make this module's hashes independent of the hash that assigns flows to replication buckets,
/// which uses the same key.
const DOMAIN_FLOW: u8 = 1;
const DOMAIN_OFFSET: u8 = 2;
const DOMAIN_STEP: u8 = 3;

fn hash_of_backend(key: &BucketKey, domain: u8, id: BackendId) -> u64 {
    let mut hasher = SipHasher13::new_with_key(&key.0);
    hasher.write_u8(domain);
    hasher.write_u32(id.0);
    hasher.finish()
}

/// One backend's position in its permutation, and its credit towards the next turn.
struct Permutation {
    next_slot: usize,
    step: usize,
    weight: u64,
    credit: u64,
    owns_slot: bool,
}

impl Maglev {
    /// The table size for a group. It must depend on the group's configuration and not on backend health, because
    /// tables of different sizes map flows in unrelated ways.
    pub fn size_for(configured_backends: usize) -> usize {
        if configured_backends <= MAX_SMALL_BACKENDS {
            SMALL_TABLE_SLOTS
        } else {
            LARGE_TABLE_SLOTS
        }
    }

    /// Builds a table of `size` slots (a prime) from (ID, weight) pairs. A backend with weight 0 gets no slot. The
    /// order of the backends has a slight effect on which backend gets a slot, so callers sort them by ID.
    pub fn build(key: &BucketKey, backends: &[(BackendId, u16)], size: usize) -> Maglev {
        debug_assert!(backends.len() <= usize::from(u16::MAX));
        let max_weight = backends.iter().map(|(_, weight)| u64::from(*weight)).max().unwrap_or(0);
        if max_weight == 0 {
            return Maglev { slots: Vec::new(), owners: Vec::new() };
        }
        let mut permutations: Vec<Permutation> = backends
            .iter()
            .map(|(id, weight)| Permutation {
                next_slot: (hash_of_backend(key, DOMAIN_OFFSET, *id) % size as u64) as usize,
                step: (hash_of_backend(key, DOMAIN_STEP, *id) % (size as u64 - 1)) as usize + 1,
                weight: u64::from(*weight),
                credit: 0,
                owns_slot: false,
            })
            .collect();
        const FREE: u16 = u16::MAX;
        let mut slots = vec![FREE; size];
        let (mut filled, mut owners) = (0, Vec::new());
        while filled < size {
            // The heaviest backend claims a slot in every round, and the others when they have enough credit.
            for (position, permutation) in permutations.iter_mut().enumerate() {
                permutation.credit += permutation.weight;
                if permutation.credit < max_weight {
                    continue;
                }
                permutation.credit -= max_weight;
                while slots[permutation.next_slot] != FREE {
                    // Wrap around by subtracting, because `%` would take most of the build's time. One subtraction
                    // suffices, because both terms are below `size`.
                    let next = permutation.next_slot + permutation.step;
                    permutation.next_slot = if next < size { next } else { next - size };
                }
                slots[permutation.next_slot] = position as u16;
                if !permutation.owns_slot {
                    permutation.owns_slot = true;
                    owners.push(position as u16);
                }
                filled += 1;
                if filled == size {
                    break;
                }
            }
        }
        Maglev { slots, owners }
    }

    /// The lookup hash of a client's flow. It is the same on all directors.
    pub fn hash(key: &BucketKey, protocol: Protocol, client: &Addr, client_port: u16) -> u64 {
        let mut hasher = SipHasher13::new_with_key(&key.0);
        hasher.write_u8(DOMAIN_FLOW);
        hasher.write(&client.0);
        hasher.write_u32(u32::from(client_port) << 8 | u32::from(protocol.number()));
        hasher.finish()
    }

    /// Maps a hash to an index into the list of backends that the table was built from.
    #[inline]
    pub fn lookup(&self, hash: u64) -> Option<usize> {
        if self.slots.is_empty() {
            return None;
        }
        let slot = (hash % self.slots.len() as u64) as usize;
        self.slots.get(slot).map(|position| usize::from(*position))
    }

    /// Returns the `nth` distinct backend index for a hash. Choice 0 is the result of [`lookup`](Self::lookup). Later
    /// choices come from the following slots or, if a short scan finds too few, from the list of backends. Returns
    /// `None` if there are no more backends or `nth` is above 7.
    pub fn lookup_nth(&self, hash: u64, nth: usize) -> Option<usize> {
        let first = self.lookup(hash)?;
        if nth == 0 {
            return Some(first);
        }
        // The packet path asks for only a few choices, so a short list on the stack is enough.
        const MAX_CHOICES: usize = 8;
        if nth >= self.owners.len().min(MAX_CHOICES) {
            return None;
        }
        let mut seen = [first; MAX_CHOICES];
        let mut distinct = 1;
        for position in self.search_order(hash) {
            if seen[..distinct].contains(&position) {
                continue;
            }
            if distinct == nth {
                return Some(position);
            }
            seen[distinct] = position;
            distinct += 1;
        }
        None
    }

    /// Yields the backend indexes in which `lookup_nth` searches for later choices. The sequence is short, but includes
    /// every backend that owns a slot.
    fn search_order(&self, hash: u64) -> impl Iterator<Item = usize> {
        let from = |all: &'_ [u16]| (hash % all.len().max(1) as u64) as usize;
        let (start, first_owner) = (from(&self.slots), from(&self.owners));
        let slots = self.slots[start..].iter().chain(&self.slots[..start]).take(MAX_STEPS);
        let owners = self.owners[first_owner..].iter().chain(&self.owners[..first_owner]);
        slots.chain(owners).map(|position| usize::from(*position))
    }

    /// The number of slots.
    pub fn size(&self) -> usize {
        self.slots.len()
    }

    /// The slots, for hashing and tests.
    pub fn slots(&self) -> &[u16] {
        &self.slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(weights: &[u16]) -> Maglev {
        let backends: Vec<_> = weights.iter().zip(1..).map(|(w, id)| (BackendId(id), *w)).collect();
        Maglev::build(&BucketKey([9; 16]), &backends, SMALL_TABLE_SLOTS)
    }

    /// If a SYN finds no free local port for its backend, the director looks up fallback backends. An attacker can
    /// therefore control how often this search runs.
    #[test]
    fn search_for_fallback_backends_is_bounded() {
        for (weights, expected) in
            [(&[1][..], 1), (&[1, 1], 2), (&[9_000, 1], 2), (&[5_000, 1, 0, 1], 3), (&[1; 20], 8)]
        {
            let table = table(weights);
            for n in 0..500u64 {
                let hash = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let choices: Vec<_> =
                    (0..10).map_while(|nth| table.lookup_nth(hash, nth)).collect();
                assert_eq!(choices.len(), expected, "{weights:?}");
                assert!(choices.iter().all(|at| weights[*at] > 0));
                let distinct: std::collections::BTreeSet<_> = choices.iter().collect();
                assert_eq!(distinct.len(), expected);
                assert!(table.search_order(hash).count() <= MAX_STEPS + weights.len());
            }
        }
    }
}
