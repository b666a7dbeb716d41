//! Keeps a new leader from using an outdated copy of a discovery file. This module does no I/O.
//!
//! Each director has its own copy. While it follows a leader, it notes when the backends of each file source changed. If
//! it then leads, a copy that lists other backends counts only if it was written after that time. Both times come from
//! this director's clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{DiscoverySpec, DiscoveryType};

use super::answer::{Answer, Entry};
use super::plan::{Answers, EMPTY};
use super::poll::listed_entries;

/// What another leader has read from its copy of a file.
struct Listing {
    file: String,
    port: Option<u16>,
    entries: Vec<Entry>,
    /// The number of further entries that did not become backends.
    left_out: usize,
    /// When this director first saw these entries.
    since: SystemTime,
}

impl Listing {
    fn is_of(&self, source: &DiscoverySpec) -> bool {
        source.kind == DiscoveryType::File
            && source.target() == self.file
            && source.port == self.port
    }

    /// Whether this director's copy is newer than the listing, or agrees with it. The answer's entries are sorted.
    fn admits(&self, answer: &Answer) -> bool {
        answer.written.is_some_and(|written| written > self.since)
            || answer.entries.len() <= self.entries.len() + self.left_out
                && self.entries.iter().all(|entry| answer.entries.binary_search(entry).is_ok())
    }
}

/// The listings that this director's copies have not matched or replaced yet, by group and source.
#[derive(Default)]
pub struct Listings {
    sources: BTreeMap<(String, String), Listing>,
    /// The discovery version that was last followed.
    version: Option<u64>,
}

impl Listings {
    /// Notes the results of another leader.
    pub fn follow(&mut self, cluster: &ClusterState, now: SystemTime) {
        if self.version.replace(cluster.discovery.version) == Some(cluster.discovery.version) {
            return;
        }
        let mut previous = std::mem::take(&mut self.sources);
        for group in &cluster.spec.groups {
            for source in group.discovery.iter().filter(|s| s.kind == DiscoveryType::File) {
                let Some(state) = cluster.discovery.source(&group.name, &source.name) else {
                    continue;
                };
                let key = (group.name.clone(), source.name.clone());
                let entries = listed_entries(cluster, &group.name, &source.name);
                let has_failed = state.error.as_ref().is_some_and(|e| !e.starts_with(EMPTY));
                let same =
                    previous.remove(&key).filter(|l| l.is_of(source) && l.entries == entries);
                if has_failed && entries.is_empty() && same.is_none() {
                    continue;
                }
                let mut listing = same.unwrap_or_else(|| Listing {
                    file: source.target().to_owned(),
                    port: source.port,
                    entries,
                    left_out: 0,
                    since: now,
                });
                // A failed query has no count.
                if !has_failed {
                    listing.left_out = state.left_out as usize;
                }
                self.sources.insert(key, listing);
            }
        }
    }

    /// Turns the answers of outdated copies into failures, so that their sources keep their backends.
    pub fn screen(&mut self, cluster: &ClusterState, mut answers: Answers) -> Answers {
        self.version = None;
        self.sources.retain(|key, listing| {
            let mut sources = cluster.groups.get(&key.0).into_iter().flat_map(|g| &g.spec.discovery);
            if !sources.any(|source| source.name == key.1 && listing.is_of(source)) {
                return false;
            }
            let Some(answer) = answers.get_mut(key).filter(|answer| answer.error.is_none()) else {
                return true;
            };
            if listing.admits(answer) {
                return false;
            }
            *answer = Arc::new(Answer::failed(format!(
                "the leader's copy of {} differs from the list of an earlier leader, and may be outdated; \
                 write the current file on every director",
                listing.file
            )));
            true
        });
        answers
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::plan::tests::{Leader, hosts};
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Whether a copy with these hosts is used, if it was written at this time.
    fn uses(listings: &mut Listings, leader: &Leader, copy: &[u8], written: u64) -> bool {
        let key = ("web".to_owned(), "a".to_owned());
        let answer = Answer { written: Some(at(written)), ..hosts(copy) };
        let answers = Answers::from([(key.clone(), Arc::new(answer))]);
        listings.screen(&leader.record.cluster, answers)[&key].error.is_none()
    }

    #[test]
    fn differing_copy_must_be_newer_than_the_listing() {
        // Host 9 is a declared backend, and is therefore left out.
        let cases: [(&[u8], &[u8], u64, bool); 7] = [
            (&[2, 3], &[2, 3], 5, true),
            (&[2, 9], &[2, 9], 5, true),
            (&[2, 3], &[2], 5, false),
            (&[2, 3], &[2, 3, 4], 5, false),
            (&[2, 3], &[2, 4], 5, false),
            (&[], &[2], 5, false),
            (&[2, 3], &[4], 15, true),
        ];
        for (listed, copy, written, is_used) in cases {
            let mut leader = Leader::new();
            let mut listings = Listings::default();
            leader.receive("a", hosts(listed));
            listings.follow(&leader.record.cluster, at(10));
            // Neither another source nor a failure makes the listing newer.
            leader.receive("b", hosts(&[7]));
            leader.receive("a", Answer::failed("unreadable".to_owned()));
            listings.follow(&leader.record.cluster, at(20));
            assert_eq!(uses(&mut listings, &leader, copy, written), is_used, "{listed:?} {copy:?}");
        }
    }

    #[test]
    fn copy_is_trusted_once_it_has_matched() {
        let mut leader = Leader::new();
        let mut listings = Listings::default();
        leader.receive("a", hosts(&[2]));
        listings.follow(&leader.record.cluster, at(10));
        assert!(!uses(&mut listings, &leader, &[3], 5));
        assert!(uses(&mut listings, &leader, &[2], 5));
        assert!(uses(&mut listings, &leader, &[3], 5));
    }
}
