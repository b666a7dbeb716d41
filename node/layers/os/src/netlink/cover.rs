//! Computes the smallest set of prefixes that covers a set of addresses and no other address. This module does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;

/// Aggregates addresses into prefixes (RFC 4632, section 5) by repeatedly merging the two halves of a prefix.
pub fn cover(addresses: &BTreeSet<IpAddr>) -> BTreeSet<Prefix> {
    let mut found: Vec<Prefix> = Vec::new();
    // The addresses are sorted, so a new prefix can be merged only with the most recently found prefix.
    for address in addresses {
        let mut next = Prefix::host(*address);
        while let Some(merged) = found.last().and_then(|before| parent(before, &next)) {
            found.pop();
            next = merged;
        }
        found.push(next);
    }
    found.into_iter().collect()
}

/// The parent prefix, if `lower` and `upper` are its two halves.
fn parent(lower: &Prefix, upper: &Prefix) -> Option<Prefix> {
    let length = lower.length().checked_sub(1)?;
    let both = Prefix::containing(lower.address(), length);
    (lower != upper && lower.length() == upper.length() && both.contains(upper.address()))
        .then_some(both)
}

/// Whether one of the prefixes in `covering` contains all of `prefix`.
pub fn is_covered(covering: &BTreeSet<Prefix>, prefix: &Prefix) -> bool {
    (0..=prefix.length())
        .any(|length| covering.contains(&Prefix::containing(prefix.address(), length)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn prefixes(texts: &[&str]) -> BTreeSet<Prefix> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn all_addresses_of_prefix_are_merged_into_that_prefix() {
        let pool: Prefix = "198.18.0.0/16".parse().unwrap();
        let mut addresses: BTreeSet<IpAddr> = pool.addresses(u64::MAX).collect();
        addresses.insert("203.0.113.10".parse().unwrap());
        addresses.insert("2001:db8::2".parse().unwrap());
        addresses.insert("2001:db8::3".parse().unwrap());
        let found = cover(&addresses);
        assert_eq!(found, prefixes(&["198.18.0.0/16", "203.0.113.10/32", "2001:db8::2/127"]));
        assert_eq!(cover(&BTreeSet::new()), BTreeSet::new());
    }

    #[test]
    fn unaligned_adjacent_addresses_are_not_merged() {
        let addresses = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"];
        let addresses = addresses.iter().map(|a| a.parse().unwrap()).collect();
        assert_eq!(cover(&addresses), prefixes(&["10.0.0.1/32", "10.0.0.2/31", "10.0.0.4/32"]));
    }

    #[test]
    fn prefix_is_covered_by_equal_or_wider_prefix() {
        let covering = prefixes(&["10.0.0.0/24", "2001:db8::/64"]);
        let check = |text: &str| is_covered(&covering, &text.parse().unwrap());
        assert!(check("10.0.0.0/24") && check("10.0.0.7/32") && check("2001:db8::/127"));
        assert!(!check("10.0.0.0/23") && !check("10.0.1.0/32") && !check("2001:db8:1::/64"));
    }

    proptest! {
        /// Every address is in exactly one prefix, the prefixes contain no other address, and no two prefixes can
        /// be merged.
        #[test]
        fn prefixes_cover_addresses_exactly_and_minimally(bytes in proptest::collection::btree_set(0u8..64, 0..64)) {
            let addresses: BTreeSet<IpAddr> =
                bytes.iter().map(|n| IpAddr::from([10, 0, 0, *n])).collect();
            let found = cover(&addresses);
            let covered: Vec<IpAddr> = found.iter().flat_map(|p| p.addresses(u64::MAX)).collect();
            prop_assert_eq!(covered.len(), addresses.len());
            prop_assert_eq!(covered.into_iter().collect::<BTreeSet<_>>(), addresses);
            for (a, b) in found.iter().flat_map(|a| found.iter().map(move |b| (a, b))) {
                prop_assert!(parent(a, b).is_none(), "{} and {}", a, b);
            }
        }
    }
}
