//! Completes a DNS answer with the addresses of recent answers, because a server may silently return only some of a
//! name's addresses. This module does no I/O.
//!
//! A source *samples* if it returns a random subset of its addresses each time. An answer shows a *sign* of sampling if
//! one address reappears in it while another address goes missing. A source counts as sampling after several such
//! answers in a row.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;

use holdfast_schema::config::limits;

use super::answer::{Answer, Entry, Family};

/// An address is normally kept until it has been missing from at least this many consecutive answers.
const MIN_MISSES: u32 = 3;

/// An address is always dropped once this many answers in a row have lacked it.
const MAX_MISSES: u32 = 100;

/// Applies to sources that return random subsets of their addresses. A missing address is dropped once the probability
/// of its being omitted by chance falls below this value.
const NEGLIGIBLE_CHANCE: f64 = 1e-6;

/// The number of consecutive answers that must look like random subsets. One is not enough, because changing a name
/// back to an earlier address looks the same.
const MIN_SIGNS: u32 = 3;

/// After an answer last looked like a random subset, the source is assumed to return subsets for this many more
/// answers.
const SAMPLING_ANSWERS: u32 = 30;

struct Known {
    entry: Entry,
    /// The number of answers in a row that lacked the address.
    misses: u32,
    /// The probability that `misses` random subsets in a row would all omit the address.
    chance: f64,
    /// Whether the address is still added to answers that lack it. Once the address is dropped, only an answer that
    /// contains it sets this flag again.
    is_kept: bool,
}

impl Known {
    fn new(entry: Entry) -> (SocketAddr, Known) {
        (entry.address, Known { entry, misses: 0, chance: 1.0, is_kept: true })
    }
}

/// The addresses in one source's recent answers.
pub struct Recent {
    known: BTreeMap<SocketAddr, Known>,
    /// Counts down with each answer. Until it reaches 0, the source is assumed to return random subsets of its
    /// addresses.
    sampling: u32,
    /// The number of consecutive answers that looked like random subsets.
    signs: u32,
}

impl Recent {
    /// Starts from `listed`, the source's entries in the cluster state, so that a change of leader does not drop them.
    pub fn new(listed: impl IntoIterator<Item = Entry>) -> Recent {
        Recent { known: listed.into_iter().map(Known::new).collect(), sampling: 0, signs: 0 }
    }

    /// Adds recently seen addresses that the DNS server may have omitted at random. Returns whether the query should be
    /// repeated soon, to confirm that an address is gone.
    pub fn complete(&mut self, answer: &mut Answer) -> bool {
        // An empty answer is no subset, so the addresses that it lacks must not return with a later answer.
        if answer.entries.is_empty() {
            self.known.retain(|address, _| answer.may_lack(*address));
            return false;
        }
        let present: HashSet<SocketAddr> = answer.entries.iter().map(|e| e.address).collect();
        let has_returned = |address| self.known.get(address).is_some_and(|known| known.misses > 0);
        let any_returned = present.iter().any(has_returned);
        self.known.extend(answer.entries.iter().copied().map(Known::new));
        let missing_share = 1.0 - present.len() as f64 / self.known.len() as f64;
        let is_missing = |address: &SocketAddr| {
            let lookup = (Family::of(address.ip()), address.port());
            !present.contains(address) && !answer.failed_lookups.contains(&lookup)
        };
        // Treat an answer with one address per family as complete, and forget the missing addresses at once. A server
        // that returns random subsets is assumed to include at least two addresses.
        let families: HashSet<bool> = present.iter().map(SocketAddr::is_ipv4).collect();
        if families.len() == present.len() {
            self.known.retain(|address, _| !is_missing(address));
            (self.sampling, self.signs) = (0, 0);
            return false;
        }
        let has_room = self.known.len() <= 2 * limits::BACKENDS;
        let mut any_left = false;
        self.known.retain(|address, known| {
            if !is_missing(address) {
                return true;
            }
            (known.misses, known.chance) = (known.misses + 1, known.chance * missing_share);
            any_left |= known.misses == 1;
            let may_be_chance = known.chance >= NEGLIGIBLE_CHANCE && known.misses < MAX_MISSES;
            has_room && (known.misses < MIN_MISSES || may_be_chance)
        });
        self.signs = if any_returned && any_left { self.signs.saturating_add(1) } else { 0 };
        let needed_signs = if self.sampling > 0 { 1 } else { MIN_SIGNS };
        self.sampling = if self.signs >= needed_signs {
            SAMPLING_ANSWERS
        } else {
            self.sampling.saturating_sub(1)
        };
        let samples = self.sampling > 0;
        let mut kept = Vec::new();
        for known in self.known.values_mut().filter(|known| is_missing(&known.entry.address)) {
            known.is_kept &= samples || known.misses < MIN_MISSES;
            kept.extend(known.is_kept.then_some(known.entry));
        }
        answer.entries.extend(&kept);
        !kept.is_empty() && !samples
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::IteratorRandom;

    use super::*;

    fn entry(host: u8) -> Entry {
        Entry::new(([10, 0, 0, host], 80).into(), None, None)
    }

    /// Returns the number of entries in the completed answer, and whether the query is repeated soon.
    fn complete(recent: &mut Recent, hosts: impl IntoIterator<Item = u8>) -> (usize, bool) {
        let mut answer =
            Answer { entries: hosts.into_iter().map(entry).collect(), ..Answer::default() };
        let repeats = recent.complete(&mut answer);
        (answer.entries.len(), repeats)
    }

    #[test]
    fn address_is_dropped_by_the_third_answer() {
        let mut recent = Recent::new([1, 2, 3].map(entry));
        // A rolling restart removes each address in turn, and is not mistaken for sampling.
        for remaining in [[2, 3], [1, 3], [1, 2]] {
            let results = [0; 4].map(|_| complete(&mut recent, remaining));
            assert_eq!(results, [(3, true), (3, true), (2, false), (2, false)]);
            assert_eq!(complete(&mut recent, 1..=3), (3, false));
        }
    }

    #[test]
    fn single_address_counts_at_once() {
        let mut recent = Recent::new([1, 2].map(entry));
        for host in [1, 2, 1, 2, 3, 2, 1] {
            assert_eq!(complete(&mut recent, [host]), (1, false));
        }
    }

    #[test]
    fn name_that_moves_back_is_not_mistaken_for_sampling() {
        let mut recent = Recent::new([1, 2].map(entry));
        for hosts in [[3, 4], [1, 2], [3, 4], [5, 6], [3, 4], [1, 2]] {
            let results = [0; 3].map(|_| complete(&mut recent, hosts));
            assert_eq!(results, [(4, true), (4, true), (2, false)]);
        }
    }

    #[test]
    fn dropped_address_is_not_revived_by_sampling() {
        let mut recent = Recent::new([1, 2, 3, 4].map(entry));
        for _ in 0..MIN_MISSES {
            complete(&mut recent, 2..=4);
        }
        for hosts in [[2, 3], [3, 4], [2, 4]].repeat(3) {
            assert_eq!(complete(&mut recent, hosts).0, 3);
        }
        assert!(recent.sampling > 0);
    }

    #[test]
    fn failed_lookups_do_not_count_as_misses() {
        let mut recent = Recent::new([entry(1)]);
        let other = Entry::new("[2001:db8::1]:80".parse().unwrap(), None, None);
        for _ in 0..MAX_MISSES {
            let failed_lookups = vec![(Family::Ipv4, 80)];
            assert!(!recent.complete(&mut Answer {
                entries: vec![other],
                failed_lookups,
                ..Answer::default()
            }));
            assert!(!recent.complete(&mut Answer::failed("timeout".into())));
        }
        assert_eq!(complete(&mut recent, [2, 3]), (4, true));
        assert_eq!(
            [complete(&mut recent, []), complete(&mut recent, [2])],
            [(0, false), (1, false)]
        );
    }

    #[test]
    fn random_samples_yield_a_stable_set() {
        for (size, all) in [(19, 40), (8, 40), (4, 6), (2, 3)] {
            let (mut recent, mut rng) = (Recent::new([]), StdRng::seed_from_u64(1));
            let mut sample = |all: u8| complete(&mut recent, (0..all).sample(&mut rng, size)).0;
            let counts: Vec<usize> = (0..1_000).map(|_| sample(all)).collect();
            assert!(
                counts[50..].iter().all(|count| *count == usize::from(all)),
                "{size} of {all}: {counts:?}"
            );
            let after_removal = (0..MAX_MISSES).map(|_| sample(all - 1)).min();
            assert_eq!(after_removal, Some(usize::from(all - 1)), "{size} of {all}");
        }
    }
}
