//! Describes the differences between two cluster configurations. The description covers every change except the order
//! of sites, listeners, groups and owners, which has no effect.

#[cfg(test)]
mod completeness;
mod secrets;
mod values;

use std::collections::BTreeMap;

use holdfast_schema::config::keys::{HEALTH, Key, RULE};
use holdfast_schema::config::{
    BackendSpec, CheckType, ClusterSpec, DiscoverySpec, GroupSpec, HealthSpec, Keys, ListenerSpec,
    OwnerSpec, RuleSpec, Settings, SiteSpec, endpoint_text, format_millis,
};
pub use secrets::{check_printable, printable, read_service_printable};
use serde::Serialize;
use values::{key_change, list_change, shown};

/// The kind of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// The item is new.
    Added,
    /// The item exists in both configurations, but differs.
    Changed,
    /// The item is removed.
    Removed,
}

/// One difference.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Change {
    /// The kind of change.
    pub change: ChangeKind,
    /// The type of the item, such as `lip-pool`, `listener`, `group` or `backend`.
    pub what: &'static str,
    /// The item's name.
    pub name: String,
    /// A description of the item, or of its changed fields.
    pub details: Vec<String>,
}

/// Lists the changes that turn `old` into `new`.
pub fn changes(old: &ClusterSpec, new: &ClusterSpec) -> Vec<Change> {
    let mut found = Vec::new();
    let [old_pool, new_pool] =
        [old, new].map(|spec| Vec::from_iter(spec.lip_pool.iter().map(ToString::to_string)));
    let pool_changes = list_change(&old_pool, &new_pool, true);
    if !pool_changes.is_empty() {
        found.push(changed("lip-pool", "", pool_changes));
    }
    let mut lips = Vec::new();
    push_if_changed(&mut lips, "", old.lips_per_director, new.lips_per_director);
    if !lips.is_empty() {
        found.push(changed("lips-per-director", "", lips));
    }
    let mut copies = Vec::new();
    push_if_changed(&mut copies, "", old.session_copies, new.session_copies);
    if !copies.is_empty() {
        found.push(changed("session-copies", "", copies));
    }
    let [old_items, new_items] = [old, new].map(|spec| by_name(&spec.sites, |site| &site.name));
    compare(&mut found, "site", &old_items, &new_items, site, differences);
    for (name, new) in &new_items {
        let old_rules = old_items.get(name).map_or(&[][..], |old| &old.http.rules);
        compare_rules(&mut found, ("site rule", name), old_rules, &new.http.rules);
    }
    let (old_items, new_items) =
        (by_name(&old.groups, |g| &g.name), by_name(&new.groups, |g| &g.name));
    compare(&mut found, "group", &old_items, &new_items, group, |old, new| {
        let mut details = differences(old, new);
        push_if_changed(
            &mut details,
            "health",
            whole_health(&old.health),
            whole_health(&new.health),
        );
        details
    });
    compare_members(&mut found, "backend", [old, new], |g| &g.backends, backend);
    compare_members(&mut found, "discovery", [old, new], |g| &g.discovery, source);
    let (old_items, new_items) =
        (by_name(&old.listeners, |l| &l.name), by_name(&new.listeners, |l| &l.name));
    compare(&mut found, "listener", &old_items, &new_items, listener, differences);
    for (name, new) in &new_items {
        let old_rules = old_items.get(name).map_or(&[][..], |old| &old.options.http.rules);
        compare_rules(&mut found, ("rule", name), old_rules, &new.options.http.rules);
    }
    let [old_items, new_items] = [old, new].map(|spec| by_name(&spec.owners, |o| &o.name));
    compare(&mut found, "owner", &old_items, &new_items, owner, differences);
    found
}

fn site(site: &SiteSpec) -> String {
    format!("{}{}", site.protocol(), other_keys(site, |key| key.name == "name"))
}

fn owner(owner: &OwnerSpec) -> String {
    format!(
        "up to {} listeners{}",
        owner.max_listeners,
        other_keys(owner, |key| matches!(key.name, "name" | "max-listeners"))
    )
}

/// Lists the changes of the rules of a listener or site. A rule is identified by its name, or else by its content.
fn compare_rules(
    found: &mut Vec<Change>,
    (what, parent): (&'static str, &str),
    old: &[RuleSpec],
    new: &[RuleSpec],
) {
    let mut unmatched: Vec<usize> = (0..old.len()).collect();
    let mut take = |rule: &RuleSpec| {
        let is_same =
            |other: &RuleSpec| other == rule || rule.name.is_some() && other.name == rule.name;
        unmatched.iter().position(|index| is_same(&old[*index])).map(|at| unmatched.remove(at))
    };
    let previous: Vec<Option<usize>> = new.iter().map(&mut take).collect();
    let mut add = |change, rule: &RuleSpec, index, details| {
        let name = format!("{parent}/{}", rule.label(index));
        found.push(Change { change, what, name, details });
    };
    for index in unmatched {
        add(ChangeKind::Removed, &old[index], index, vec![old[index].to_inline()]);
    }
    let is_reordered = !previous.iter().flatten().is_sorted();
    for (index, (rule, previous)) in new.iter().zip(previous).enumerate() {
        let Some(previous) = previous else {
            let position = rule.name.as_ref().map(|_| format!("position {}", index + 1));
            let details = [rule.to_inline()].into_iter().chain(position).collect();
            add(ChangeKind::Added, rule, index, details);
            continue;
        };
        let mut details = differences(&old[previous], rule);
        let split =
            |rule: &RuleSpec| RULE.key("split").map(|key| key.display(rule.get("split").as_ref()));
        if let Some((before, after)) = split(&old[previous]).zip(split(rule)) {
            push_if_changed(&mut details, "split", before, after);
        }
        if is_reordered {
            push_if_changed(&mut details, "position", previous + 1, index + 1);
        }
        if !details.is_empty() {
            add(ChangeKind::Changed, rule, index, details);
        }
    }
}

/// Formats the changes as text, one per line, followed by a line that counts them.
pub fn print(changes: &[Change]) -> String {
    let mut out = String::new();
    let width = changes.iter().map(|c| c.what.len() + c.name.len()).max().unwrap_or(0);
    for change in changes {
        let sign = match change.change {
            ChangeKind::Added => '+',
            ChangeKind::Changed => '~',
            ChangeKind::Removed => '-',
        };
        let pad = " ".repeat(width - change.what.len() - change.name.len());
        let line =
            format!("{sign} {} {}{pad}  {}", change.what, change.name, change.details.join(", "));
        out += line.trim_end();
        out.push('\n');
    }
    let count = |verb| changes.iter().filter(|c| c.change == verb).count();
    let (added, changed, removed) =
        (count(ChangeKind::Added), count(ChangeKind::Changed), count(ChangeKind::Removed));
    out + &format!("{added} to add, {changed} to change, {removed} to remove\n")
}

fn changed(kind: &'static str, name: &str, details: Vec<String>) -> Change {
    Change { change: ChangeKind::Changed, what: kind, name: name.to_owned(), details }
}

fn by_name<T>(all: &[T], name: impl Fn(&T) -> &String) -> BTreeMap<String, &T> {
    all.iter().map(|item| (name(item).clone(), item)).collect()
}

/// Lists the changes of the backends or the discovery sources of all groups. The order of these items matters, so their
/// positions are shown too. Positions are omitted if the old items keep their order and the new items are appended in
/// name order.
fn compare_members<'s, T: Settings + 's>(
    found: &mut Vec<Change>,
    kind: &'static str,
    specs: [&'s ClusterSpec; 2],
    of: fn(&GroupSpec) -> &Vec<T>,
    describe: fn(&T) -> String,
) {
    let members = |group: &'s GroupSpec| {
        Vec::from_iter(of(group).iter().zip(1..).map(|(item, position)| {
            let name = item.get("name");
            let name = name.as_ref().and_then(|name| name.as_text()).unwrap_or_default();
            (format!("{}/{name}", group.name), Member { item, position, is_moved: false })
        }))
    };
    let old: BTreeMap<_, _> = specs[0].groups.iter().flat_map(members).collect();
    let mut new = BTreeMap::new();
    for mut list in specs[1].groups.iter().map(members) {
        let previous = |name: &String| old.get(name).map(|member| member.position);
        let is_reordered = !list.iter().filter_map(|(name, _)| previous(name)).is_sorted();
        list.sort_by_cached_key(|(name, _)| (previous(name).is_none(), name.clone()));
        for ((name, member), implied) in list.into_iter().zip(1..) {
            let is_moved = previous(&name).map_or(member.position != implied, |_| is_reordered);
            new.insert(name, Member { is_moved, ..member });
        }
    }
    let whole = |member: Member<&T>| {
        if member.is_moved {
            format!("{}, position {}", describe(member.item), member.position)
        } else {
            describe(member.item)
        }
    };
    compare(found, kind, &old, &new, whole, |old, new| {
        let mut details = differences(old.item, new.item);
        if new.is_moved {
            push_if_changed(&mut details, "position", old.position, new.position);
        }
        details
    });
}

#[derive(Clone, Copy)]
struct Member<T> {
    item: T,
    position: usize,
    is_moved: bool,
}

fn compare<T: Copy>(
    found: &mut Vec<Change>,
    kind: &'static str,
    old_items: &BTreeMap<String, T>,
    new_items: &BTreeMap<String, T>,
    describe: impl Fn(T) -> String,
    differences: impl Fn(T, T) -> Vec<String>,
) {
    let whole_item = |change, name: &String, item: &T| Change {
        change,
        what: kind,
        name: name.clone(),
        details: vec![describe(*item)],
    };
    for (name, old) in old_items.iter().filter(|(name, _)| !new_items.contains_key(*name)) {
        found.push(whole_item(ChangeKind::Removed, name, old));
    }
    for (name, new) in new_items {
        match old_items.get(name) {
            None => found.push(whole_item(ChangeKind::Added, name, new)),
            Some(old) => {
                let details = differences(*old, *new);
                if !details.is_empty() {
                    found.push(changed(kind, name, details));
                }
            }
        }
    }
}

/// Appends `key: old -> new` if the values differ.
fn push_if_changed<T: PartialEq + ToString>(details: &mut Vec<String>, key: &str, old: T, new: T) {
    if old != new {
        let key = if key.is_empty() { String::new() } else { format!("{key}: ") };
        details.push(format!("{key}{} -> {}", old.to_string(), new.to_string()));
    }
}

/// The JSON name of a schema enum's variant, such as `full-nat`.
pub fn variant_name<T: Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(variant_name)) => variant_name,
        _ => String::new(),
    }
}

/// Describes each key whose value differs, except nested tables.
fn differences<T: Settings>(old: &T, new: &T) -> Vec<String> {
    let changed = T::section().keys().filter(|key| !key.is_nested() && !old.same(new, key.name));
    changed.map(|key| key_change(key, old.get(key.name), new.get(key.name))).collect()
}

/// Lists the keys that differ from their defaults, each after a comma. `described` selects the keys to omit.
fn other_keys<T: Settings>(settings: &T, described: impl Fn(&Key) -> bool) -> String {
    keys_unlike(settings, &T::default(), described)
}

fn keys_unlike<T: Settings>(
    settings: &T,
    defaults: &T,
    described: impl Fn(&Key) -> bool,
) -> String {
    let keys = T::section().keys().filter(|key| !key.is_nested() && !described(key));
    let changed = keys.filter(|key| !settings.same(defaults, key.name));
    changed.map(|key| format!(", {} {}", key.name, shown(key, settings.get(key.name)))).collect()
}

fn listener(l: &ListenerSpec) -> String {
    let mut defaults = ListenerSpec { protocol: l.protocol, ..Default::default() };
    defaults.complete(&|key| key == "protocol");
    // In the address, `ports` with a single number looks like `port`.
    let has_several_ports = l.ports().ranges() != [l.port..=l.port];
    let others = keys_unlike(l, &defaults, |key| {
        matches!(key.name, "name" | "vip" | "port" | "group")
            || key.name == "ports" && has_several_ports
    });
    let group = l.default_group().map(|group| format!(" to group {group}")).unwrap_or_default();
    format!("{} {}{group}{others}", l.protocol, l.front())
}

fn group(g: &GroupSpec) -> String {
    format!("health {}{}", whole_health(&g.health), other_keys(g, |key| key.name == "name"))
}

/// Formats a health check, including the keys that its type does not use. Those keys matter because a backend that
/// overrides the type inherits them.
fn whole_health(spec: &HealthSpec) -> String {
    let is_summarised = |key: &Key| match (&spec.check.track, spec.check.kind) {
        (Some(_), _) => key.name == "track",
        (None, CheckType::None) => key.name == "type",
        _ => key.name != "path" || spec.objection(key).is_none(),
    };
    health(spec) + &other_keys(spec, is_summarised)
}

/// Summarises a health check, for example as `http :8080 /healthz every 2s within 1s, rise 2 fall 3`.
pub fn health(health: &HealthSpec) -> String {
    let check = &health.check;
    if let Some(backend) = &check.track {
        return format!("track {}", backend.escape_debug());
    }
    let mut text = check.kind.word().to_owned();
    if check.kind == CheckType::None {
        return text;
    }
    text.extend(check.port.map(|port| format!(" :{port}")));
    if HEALTH.key("path").is_some_and(|path| health.objection(path).is_none()) {
        text += &format!(" {}", check.path);
    }
    text.extend(check.host.as_ref().map(|host| format!(" host {host}")));
    text.extend(check.status.as_ref().map(|status| format!(" status {status}")));
    let (interval, timeout) = (format_millis(health.interval_ms), format_millis(health.timeout_ms));
    let others = other_keys(health, |key| key.since == 1);
    format!(
        "{text} every {interval} within {timeout}, rise {} fall {}{others}",
        health.rise, health.fall
    )
}

fn backend(b: &BackendSpec) -> String {
    let drains = if b.draining { ", draining" } else { "" };
    let others = other_keys(b, |key| key.since == 1);
    format!("{} weight {}{drains}{others}", endpoint_text(b.address), b.weight)
}

fn source(source: &DiscoverySpec) -> String {
    format!(
        "{}{}",
        source.kind.word(),
        other_keys(source, |key| matches!(key.name, "name" | "type"))
    )
}

#[cfg(test)]
mod tests {
    use holdfast_config::{parse_cluster, parse_rule, reference::EXAMPLE_CLUSTER};
    use holdfast_schema::config::ReplicateAfter;

    use super::*;

    fn example() -> ClusterSpec {
        parse_cluster(EXAMPLE_CLUSTER, "example").unwrap()
    }

    #[test]
    fn changed_session_copies_are_listed() {
        let session_copies = holdfast_schema::config::SessionCopies::Three;
        let text = print(&changes(&example(), &ClusterSpec { session_copies, ..example() }));
        assert!(text.starts_with("~ session-copies   5 -> 3\n"), "{text}");
    }

    #[test]
    fn reordered_backends_show_their_positions() {
        let mut other = example();
        other.groups[0].backends.reverse();
        let text = print(&changes(&example(), &other));
        assert!(text.starts_with("~ backend web/web-1  position: 1 -> 2\n"), "{text}");
    }

    #[test]
    fn rules_are_compared_by_name_content_and_order() {
        let with = |rules: &[&str]| {
            let mut spec = example();
            spec.listeners[0].options.http.rules =
                rules.iter().map(|text| parse_rule(text).unwrap()).collect();
            spec
        };
        let (a, b) = ("path = '/a', status = 200", "path = '/b', status = 404");
        let diff = |old: &[&str], new: &[&str]| print(&changes(&with(old), &with(new)));
        assert_eq!(
            diff(&[a], &[b, a]),
            "+ rule web/1  { path = \"/b\", status = 404 }\n1 to add, 0 to change, 0 to remove\n"
        );
        assert!(diff(&[a, b], &[b, a]).starts_with("~ rule web/1  position: 2 -> 1\n"));
        assert!(diff(&[a, a], &[a]).starts_with("- rule web/2 "));
        let named =
            |weight| format!("name = 'n', split = [{{ group = 'web', weight = {weight} }}]");
        let text = diff(&[&named(1)], &[&named(2)]);
        assert!(text.starts_with("~ rule web/n  split: ") && text.contains("weight = 2"), "{text}");
        assert_eq!(changes(&with(&[a, b]), &with(&[a, b])), []);
    }

    #[test]
    fn diff_lists_added_changed_and_removed_items() {
        let mut new = example();
        new.lip_pool = vec!["198.18.0.0/28".parse().unwrap()];
        new.lips_per_director = 3;
        new.listeners[0].port = 444;
        new.listeners[0].replicate_after = ReplicateAfter::Never;
        new.groups[0].health = HealthSpec::default();
        new.groups[0].backends[0].name = "web-9".into();
        new.groups[0].backends[1].weight = 7;
        new.groups[0].backends[1].draining = true;
        let text = print(&changes(&example(), &new));
        let expected = "\
~ lip-pool            +198.18.0.0/28, -198.51.100.0/28
~ lips-per-director   2 -> 3
~ group web           health: http :8080 /healthz every 2s within 1s, rise 2 fall 3 -> tcp every 2s within 1s, rise 2 fall 3
- backend web/web-1   10.0.0.11:443 weight 100
~ backend web/web-2   weight: 50 -> 7, drain: false -> true
+ backend web/web-9   10.0.0.11:443 weight 100, position 1
~ listener web        port: 443 -> 444, replicate-after: 3s -> never
1 to add, 5 to change, 1 to remove
";
        assert_eq!(text, expected);
        let all = changes(&ClusterSpec::default(), &example());
        assert!(all.iter().filter(|c| c.what != "lip-pool").all(|c| c.change == ChangeKind::Added));
        assert_eq!(all.len(), 5);
    }
}
