//! Converts first-match access rules to allow and deny lists, which use longest-prefix matching.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_schema::prefix::Prefix;

use crate::model::Rule;

/// The maximum number of negated rules of a service.
pub const MAX_NEGATED: usize = 64;

/// The rules whose prefixes contain a given prefix.
#[derive(Clone, Copy)]
struct Matches {
    /// For each phase, the index of the first rule that is not negated.
    first: [usize; Rule::PHASES],
    /// One bit for each negated rule.
    negated: u64,
}

/// Returns the allow and deny lists for the clients of a VIP.
///
/// Addresses with the same longest matching prefix get the same verdict. The function therefore visits the prefixes
/// from the shortest to the longest, and lists each prefix whose verdict differs from that of its enclosing prefix.
pub fn lists(rules: &[Rule], vip: IpAddr) -> (Vec<Prefix>, Vec<Prefix>) {
    let everything = Prefix::containing(vip, 0);
    let negated: Vec<usize> = (0..rules.len()).filter(|index| rules[*index].negated).collect();
    let mut entries = vec![(everything, None)];
    for (index, rule) in rules.iter().enumerate() {
        let prefixes =
            rule.prefixes.iter().filter(|prefix| prefix.address().is_ipv4() == vip.is_ipv4());
        entries.extend(prefixes.map(|prefix| (*prefix, Some(index))));
    }
    entries.sort_unstable();

    let (mut allow, mut deny) = (Vec::new(), Vec::new());
    let mut enclosing: Vec<(Prefix, Matches, bool)> = Vec::new();
    let mut admits_by_default = true;
    for same in entries.chunk_by(|a, b| a.0 == b.0) {
        let prefix = same[0].0;
        while enclosing.pop_if(|outer| !outer.0.contains(prefix.address())).is_some() {}
        let none = Matches { first: [usize::MAX; Rule::PHASES], negated: 0 };
        let mut matches = enclosing.last().map_or(none, |outer| outer.1);
        for index in same.iter().filter_map(|entry| entry.1) {
            let first = &mut matches.first[rules[index].phase];
            match negated.binary_search(&index) {
                Ok(bit) => matches.negated |= 1 << bit,
                Err(_) => *first = index.min(*first),
            }
        }
        let mut deciding = matches.first;
        for (_, index) in
            negated.iter().enumerate().filter(|(bit, _)| (matches.negated >> bit) & 1 == 0)
        {
            let first = &mut deciding[rules[*index].phase];
            *first = (*index).min(*first);
        }
        let admitted = deciding.iter().all(|index| rules.get(*index).is_none_or(|rule| rule.allow));
        match enclosing.last() {
            None => admits_by_default = admitted,
            Some(outer) if outer.2 == admitted => {}
            Some(_) if admitted => allow.push(prefix),
            Some(_) => deny.push(prefix),
        }
        enclosing.push((prefix, matches, admitted));
    }
    // A listener denies unlisted clients if it has an allow list, and otherwise admits them. If the imported rules have
    // the opposite default, add an entry that matches all clients.
    match (admits_by_default, allow.is_empty()) {
        (true, false) => allow.insert(0, everything),
        (false, true) => deny.insert(0, everything),
        _ => {}
    }
    (allow, deny)
}

/// Returns allow and deny lists that cover both address families. HTTP rules need both families, and so do listeners
/// with trusted proxies.
pub fn dual_lists(rules: &[Rule]) -> (Vec<Prefix>, Vec<Prefix>) {
    let mut families = everybody().map(|all| (all, lists(rules, all.address())));
    if families.iter().any(|(_, (allow, _))| !allow.is_empty()) {
        // An allow list for one address family would also deny all unlisted clients of the other family. Give that
        // family an explicit allow-all entry, unless it denies all clients anyway.
        for (all, (allow, deny)) in families.iter_mut().filter(|(_, (allow, _))| allow.is_empty()) {
            if *deny == [*all] { deny.clear() } else { allow.push(*all) }
        }
    }
    let [(_, ipv4), (_, ipv6)] = families;
    ([ipv4.0, ipv6.0].concat(), [ipv4.1, ipv6.1].concat())
}

/// Returns the prefixes of the clients that the rules admit, or `None` if a deny list would be needed too.
pub fn admitted(rules: &[Rule]) -> Option<Vec<Prefix>> {
    if rules.iter().filter(|rule| rule.negated).count() > MAX_NEGATED {
        return None;
    }
    match dual_lists(rules) {
        (allow, deny) if allow.is_empty() && deny.iter().all(|p| p.length() == 0) => {
            Some(everybody().into_iter().filter(|all| !deny.contains(all)).collect())
        }
        (allow, deny) => deny.is_empty().then_some(allow),
    }
}

pub fn everybody() -> [Prefix; 2] {
    [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()]
        .map(|zero| Prefix::containing(zero, 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn client(high_bits: u8) -> IpAddr {
        Ipv4Addr::new(high_bits << 4, 0, 0, 0).into()
    }

    fn rule() -> impl Strategy<Value = Rule> {
        let prefix =
            (0..16u8, 0..=4u8).prop_map(|(bits, length)| Prefix::containing(client(bits), length));
        (0..2usize, any::<bool>(), any::<bool>(), prop::collection::vec(prefix, 0..3)).prop_map(
            |(phase, allow, negated, prefixes)| Rule {
                phase,
                allow,
                negated,
                prefixes: prefixes.into(),
            },
        )
    }

    proptest! {
        #[test]
        fn longest_prefix_agrees_with_first_match(rules in prop::collection::vec(rule(), 0..6)) {
            let (allow, deny) = lists(&rules, client(1));
            for client in (0..16).map(client) {
                let matches = |rule: &&Rule| rule.prefixes.iter().any(|p| p.contains(client)) != rule.negated;
                let first = |phase| rules.iter().filter(|rule| rule.phase == phase).find(matches);
                let expected = (0..2).all(|phase| first(phase).is_none_or(|rule| rule.allow));
                let longest = |list: &[Prefix]| list.iter().filter(|p| p.contains(client)).map(Prefix::length).max();
                let admitted = match (longest(&allow), longest(&deny)) {
                    (None, None) => allow.is_empty(),
                    (allowed, denied) => allowed > denied,
                };
                prop_assert_eq!(admitted, expected, "{} with {:?} and {:?}", client, allow, deny);
            }
        }
    }
}
