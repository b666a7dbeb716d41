//! Summarises a change of the configuration in one line, for a revision without a message. The summary names items and
//! keys but no values, because values may be secret.

use std::collections::BTreeMap;

use holdfast_schema::cluster::MAX_MESSAGE_CHARS;
use holdfast_schema::config::{ClusterSpec, GroupSpec, Settings};

use super::changed_items::changed;

/// The number of differences that are named. Further differences are counted.
const MAX_NAMED: usize = 3;

/// The characters that are reserved for the count of further differences.
const COUNT_CHARS: usize = 24;

/// Describes the differences, for example as `added backend web/b3, changed listener web (port)`.
pub fn summarise(old: &ClusterSpec, new: &ClusterSpec) -> String {
    let mut found = Vec::new();
    let sides = [old, new];
    compare(
        "site",
        sides.map(|s| s.sites.iter().map(|s| (s.name.clone(), s)).collect()),
        &mut found,
    );
    let listeners = sides.map(|s| s.listeners.iter().map(|l| (l.name.clone(), l)).collect());
    compare("listener", listeners, &mut found);
    compare(
        "owner",
        sides.map(|s| s.owners.iter().map(|o| (o.name.clone(), o)).collect()),
        &mut found,
    );
    // Only the groups that differ are searched, because the others may have thousands of backends.
    let differing = [(new, old), (old, new)].map(|(other, side)| {
        let groups = changed(&other.groups, &side.groups, |g| &g.name);
        groups.map(|(_, group)| group).collect::<Vec<_>>()
    });
    let sides = differing.each_ref();
    let groups = sides.map(|s| s.iter().map(|g| (g.name.clone(), *g)).collect());
    compare("group", groups, &mut found);
    compare("backend", sides.map(|s| members(s, |g| &g.backends, |b| &b.name)), &mut found);
    compare("discovery", sides.map(|s| members(s, |g| &g.discovery, |d| &d.name)), &mut found);
    for (old, new) in changed(&old.groups, &new.groups, |g| &g.name) {
        let Some(old) = old else { continue };
        if is_reordered(&old.backends, &new.backends, |b| &b.name)
            || is_reordered(&old.discovery, &new.discovery, |d| &d.name)
        {
            found.push(format!("changed the order in group {}", new.name));
        }
    }
    if old.lip_pool != new.lip_pool {
        found.push("changed lip-pool".to_owned());
    }
    if old.lips_per_director != new.lips_per_director {
        found.push("changed lips-per-director".to_owned());
    }
    if old.session_copies != new.session_copies {
        found.push("changed session-copies".to_owned());
    }
    if found.is_empty() {
        return "changed no setting".to_owned();
    }
    let named = found[..found.len().min(MAX_NAMED)].join(", ");
    let named: String = named.chars().take(MAX_MESSAGE_CHARS - COUNT_CHARS).collect();
    match found.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Whether the items that are in both lists are ordered differently in `old` and `new`.
fn is_reordered<T>(old: &[T], new: &[T], name: fn(&T) -> &String) -> bool {
    let positions: BTreeMap<&String, usize> = old.iter().map(name).zip(0..).collect();
    !new.iter().filter_map(|item| positions.get(name(item))).is_sorted()
}

/// Collects the backends or the discovery sources of the given groups, keyed by `group/name`.
fn members<'s, T>(
    groups: &[&'s GroupSpec],
    list: fn(&GroupSpec) -> &Vec<T>,
    name: fn(&T) -> &String,
) -> BTreeMap<String, &'s T> {
    let items =
        groups.iter().copied().flat_map(|group| list(group).iter().map(move |item| (group, item)));
    items.map(|(group, item)| (format!("{}/{}", group.name, name(item)), item)).collect()
}

fn compare<T: Settings>(
    kind: &str,
    [old, new]: [BTreeMap<String, &T>; 2],
    found: &mut Vec<String>,
) {
    for (name, item) in &new {
        match old.get(name) {
            None => found.push(format!("added {kind} {name}")),
            Some(before) if before != item => {
                let keys = T::section().keys().map(|key| key.name);
                // A group's backends and sources are compared as items of their own.
                let keys = keys.filter(|key| !matches!(*key, "backend" | "discovery"));
                let keys: Vec<&str> = keys.filter(|key| !item.same(before, key)).collect();
                if !keys.is_empty() {
                    found.push(format!("changed {kind} {name} ({})", keys.join(", ")));
                }
            }
            Some(_) => {}
        }
    }
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    found.extend(removed.map(|name| format!("removed {kind} {name}")));
}

#[cfg(test)]
mod tests {
    use holdfast_config::parse_cluster;
    use holdfast_config::reference::EXAMPLE_CLUSTER;
    use holdfast_schema::config::SessionCopies;

    use super::*;

    #[test]
    fn summary_names_items_and_keys_without_values() {
        let old = parse_cluster(EXAMPLE_CLUSTER, "example").unwrap();
        let mut new = old.clone();
        assert_eq!(summarise(&old, &new), "changed no setting");
        let three = ClusterSpec { session_copies: SessionCopies::Three, ..old.clone() };
        assert_eq!(summarise(&old, &three), "changed session-copies");
        let mut reversed = old.clone();
        reversed.groups[0].backends.reverse();
        assert_eq!(summarise(&old, &reversed), "changed the order in group web");
        new.groups[0].backends[0].draining = true;
        assert_eq!(summarise(&old, &new), "changed backend web/web-1 (drain)");
        new.groups[0].health.check.path = "/?token=secret".to_owned();
        new.groups[0].backends.pop();
        assert_eq!(
            summarise(&old, &new),
            "changed group web (health), changed backend web/web-1 (drain), removed backend web/web-2"
        );
        assert_eq!(
            summarise(&ClusterSpec::default(), &old),
            "added listener web, added group web, added backend web/web-1 and 2 more"
        );
    }
}
