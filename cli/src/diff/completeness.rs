//! Checks that a diff is complete: two different changes of the same configuration never produce the same diff. The
//! changes are generated from the key table, so new keys are covered automatically.

use std::collections::BTreeMap;

use holdfast_schema::config::keys::{Key, Kind};
use holdfast_schema::config::{
    ClusterSpec, GroupSpec, ListenerSpec, RuleSpec, SessionCopies, Settings, SiteSpec, Value,
};
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::{changes, print};

fn pick<T>(rng: &mut StdRng, items: impl IntoIterator<Item = T>) -> T {
    items.into_iter().choose(rng).unwrap()
}

fn prefixes(rng: &mut StdRng, is_ordered: bool) -> Vec<String> {
    let mut all: Vec<_> = (0..pick(rng, [3, 10])).map(|n| format!("10.{n}.0.0/16")).collect();
    all.remove(rng.random_range(0..all.len()));
    if is_ordered {
        all.shuffle(rng);
    }
    all
}

fn value(rng: &mut StdRng, key: &Key) -> Value {
    match &key.kind {
        Kind::Name => Value::text(pick(rng, ["a", "b", "unset"])),
        Kind::Text | Kind::Path | Kind::Interface => {
            Value::text(pick(rng, ["/a", "/b", "1", "unset"]))
        }
        Kind::Texts => {
            let texts = pick(rng, [&["a", "b"][..], &["b", "a"], &["a, b"], &["a: 1"]]);
            Value::List(texts.iter().map(Value::text).collect())
        }
        Kind::Bool => Value::Bool(rng.random()),
        Kind::Integer(range)
        | Kind::Numbers(range)
        | Kind::Millis(range)
        | Kind::MillisOrNever(range) => {
            Value::Number(pick(rng, [*range.start(), range.start() + 1, *range.end()]))
        }
        Kind::OneOf(words) => Value::text(pick(rng, *words)),
        Kind::Address => Value::text(pick(rng, ["192.0.2.1", "2001:db8::1"])),
        Kind::Socket | Kind::Endpoint => Value::text(pick(rng, ["10.0.0.1:80", "10.0.0.1:81"])),
        Kind::Prefixes => {
            Value::List(prefixes(rng, key.name == "vip-pool").iter().map(Value::text).collect())
        }
        Kind::Table(section) | Kind::Overrides(section) | Kind::Tables(section) => {
            let mut table = || {
                let key = pick(rng, section.keys());
                Value::Table([(key.name.to_owned(), value(rng, key))].into())
            };
            match key.kind {
                Kind::Tables(_) => Value::List(vec![table(), table()]),
                _ => table(),
            }
        }
    }
}

/// Sets or resets one key. Like the following functions, it returns a description of the change.
fn change_key<T: Settings>(rng: &mut StdRng, item: &mut T) -> String {
    let separate = ["name", "rule", "backend", "discovery"];
    let key = pick(rng, T::section().keys().filter(|key| !separate.contains(&key.name)));
    item.set(key.name, rng.random_bool(0.9).then(|| value(rng, key)).as_ref());
    item.complete(&|_| false);
    format!("{} {}", T::section().title, key.name)
}

fn change_list<T: Settings>(
    rng: &mut StdRng,
    list: &mut Vec<T>,
    change_item: fn(&mut StdRng, &mut T) -> String,
) -> String {
    let (name, at) = (Value::text(pick(rng, ["x", "y", "z"])), pick(rng, 0..list.len().max(1)));
    let is_free = list.iter().all(|item| item.get("name").as_ref() != Some(&name));
    match if list.is_empty() { 0 } else { rng.random_range(0..16) } {
        0..4 if is_free => {
            let mut item = T::default();
            // Leave some rules unnamed. Every other kind of item requires a name.
            if item.get("name").is_some() || rng.random() {
                item.set("name", Some(&name));
            }
            list.insert(rng.random_range(0..=list.len()), item);
        }
        4 => drop(list.remove(at)),
        5 | 6 => list.shuffle(rng),
        _ => return change_item(rng, &mut list[at]),
    }
    format!("list of {}", T::section().title)
}

fn change_rule(rng: &mut StdRng, rule: &mut RuleSpec) -> String {
    let mut new = rule.clone();
    let change = change_key(rng, &mut new);
    let mut given =
        RuleSpec::section().keys().filter(|key| new.to_fields("").contains_key(key.name));
    // Discard the change if the rule would have an inapplicable key, because a cluster refuses such a rule.
    if given.all(|key| new.objection(key).is_none()) {
        *rule = new;
    }
    change
}

fn change_listener(rng: &mut StdRng, listener: &mut ListenerSpec) -> String {
    if rng.random() {
        change_list(rng, &mut listener.options.http.rules, change_rule)
    } else {
        change_key(rng, listener)
    }
}

fn change_site(rng: &mut StdRng, site: &mut SiteSpec) -> String {
    if rng.random() {
        change_list(rng, &mut site.http.rules, change_rule)
    } else {
        change_key(rng, site)
    }
}

fn change_group(rng: &mut StdRng, group: &mut GroupSpec) -> String {
    match rng.random_range(0..4) {
        0 => change_list(rng, &mut group.backends, change_key),
        1 => change_list(rng, &mut group.discovery, change_key),
        2 => change_key(rng, &mut group.health),
        _ => change_key(rng, group),
    }
}

fn change(rng: &mut StdRng, spec: &mut ClusterSpec) -> String {
    let ClusterSpec {
        lip_pool,
        lips_per_director,
        session_copies,
        listeners,
        groups,
        owners,
        sites,
    } = spec;
    let mut change = "the cluster's keys".to_owned();
    match rng.random_range(0..32) {
        0 => *lip_pool = prefixes(rng, true).iter().map(|text| text.parse().unwrap()).collect(),
        1 => *lips_per_director = rng.random_range(1..4),
        2 => *session_copies = pick(rng, [SessionCopies::Three, SessionCopies::default()]),
        3..6 => change = change_list(rng, owners, change_key),
        6..9 => change = change_list(rng, sites, change_site),
        9..19 => change = change_list(rng, listeners, change_listener),
        _ => change = change_list(rng, groups, change_group),
    }
    // Sort these lists, because their order has no effect and a diff deliberately ignores it.
    listeners.sort_by(|a, b| a.name.cmp(&b.name));
    groups.sort_by(|a, b| a.name.cmp(&b.name));
    sites.sort_by(|a, b| a.name.cmp(&b.name));
    owners.sort_by(|a, b| a.name.cmp(&b.name));
    change
}

#[test]
fn different_configurations_never_share_a_difference() {
    let mut hidden = BTreeMap::new();
    for seed in 0..40 {
        let (rng, mut spec) = (&mut StdRng::seed_from_u64(seed), ClusterSpec::default());
        let mut earlier = spec.clone();
        for step in 0..300 {
            let before = spec.clone();
            let change = change(rng, &mut spec);
            let is_hidden = |old| print(&changes(old, &before)) == print(&changes(old, &spec));
            if before != spec && (is_hidden(&before) || is_hidden(&earlier)) {
                hidden.entry(change).or_insert(format!("seed {seed}, step {step}"));
            }
            if rng.random_ratio(1, 150) {
                earlier = before;
            }
        }
    }
    assert!(hidden.is_empty(), "a difference omits these changes: {hidden:#?}");
}

/// Tests the diff with several values for each key of one configuration item.
fn check_keys<T: Settings>(item: fn(&mut ClusterSpec) -> &mut T) {
    let (rng, mut base) = (&mut StdRng::seed_from_u64(0), ClusterSpec::default());
    base.listeners.push(Default::default());
    base.listeners[0]
        .options
        .http
        .rules
        .push(RuleSpec { name: Some("r".into()), ..Default::default() });
    base.groups.push(Default::default());
    base.groups[0].backends.push(Default::default());
    base.groups[0].discovery.push(Default::default());
    base.owners.push(Default::default());
    base.sites.push(Default::default());
    for key in T::section().keys().filter(|key| !key.is_nested()) {
        let specs = [(); 8].map(|()| {
            let mut spec = base.clone();
            item(&mut spec).set(key.name, Some(&value(rng, key)));
            spec
        });
        for old in [&base, &specs[0]] {
            let mut seen = BTreeMap::from([(print(&[]), old)]);
            for new in &specs {
                let other = seen.insert(print(&changes(old, new)), new);
                assert!(
                    other.is_none_or(|other| other == new),
                    "{} {}",
                    T::section().title,
                    key.name
                );
            }
        }
    }
}

#[test]
fn every_value_of_every_key_is_distinguished() {
    check_keys(|spec| &mut spec.listeners[0]);
    check_keys(|spec| &mut spec.listeners[0].options.http.rules[0]);
    check_keys(|spec| &mut spec.groups[0]);
    check_keys(|spec| &mut spec.groups[0].health);
    check_keys(|spec| &mut spec.groups[0].backends[0]);
    check_keys(|spec| &mut spec.groups[0].discovery[0]);
    check_keys(|spec| &mut spec.owners[0]);
    check_keys(|spec| &mut spec.sites[0]);
}
