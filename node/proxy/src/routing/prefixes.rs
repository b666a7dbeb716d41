//! Looks up a client in lists of prefixes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;

pub(super) struct Prefixes {
    sorted: Vec<Prefix>,
    lengths: BTreeSet<u8>,
}

impl Prefixes {
    pub fn new(list: &[Prefix]) -> Prefixes {
        let mut sorted: Vec<_> = list.iter().map(|prefix| prefix.unmapped()).collect();
        sorted.sort_unstable();
        Prefixes { lengths: sorted.iter().map(Prefix::length).collect(), sorted }
    }

    pub fn all(&self) -> &[Prefix] {
        &self.sorted
    }

    /// The length of the longest prefix that contains the address.
    pub fn longest(&self, address: IpAddr) -> Option<u8> {
        let mut candidates =
            self.lengths.iter().rev().map(|length| Prefix::containing(address, *length));
        candidates
            .find(|prefix| self.sorted.binary_search(prefix).is_ok())
            .map(|prefix| prefix.length())
    }
}

pub(super) struct AccessList {
    allow: Prefixes,
    deny: Prefixes,
}

impl AccessList {
    /// Returns `None` if both lists are empty.
    pub fn new(allow: &[Prefix], deny: &[Prefix]) -> Option<AccessList> {
        (!allow.is_empty() || !deny.is_empty())
            .then(|| AccessList { allow: Prefixes::new(allow), deny: Prefixes::new(deny) })
    }

    pub fn admits(&self, client: IpAddr) -> bool {
        match (self.allow.longest(client), self.deny.longest(client)) {
            (None, None) => self.allow.all().is_empty(),
            (allowed, denied) => allowed > denied,
        }
    }
}
