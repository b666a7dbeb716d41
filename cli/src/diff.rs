//! Describes the differences between two cluster configurations. The order of listeners, groups and backends is
//! ignored.

use std::collections::BTreeMap;

use holdfast_schema::config::{
    BackendSpec, ClusterSpec, GroupSpec, HealthCheck, HealthSpec, ListenerOptions, ListenerSpec,
    ReplicateAfter, format_millis,
};
use serde::Serialize;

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
    let mut pool_changes = Vec::new();
    for prefix in new.lip_pool.iter().filter(|p| !old.lip_pool.contains(p)) {
        pool_changes.push(format!("+{prefix}"));
    }
    for prefix in old.lip_pool.iter().filter(|p| !new.lip_pool.contains(p)) {
        pool_changes.push(format!("-{prefix}"));
    }
    if !pool_changes.is_empty() {
        found.push(changed("lip-pool", "", pool_changes));
    }
    let mut lips = Vec::new();
    push_if_changed(&mut lips, "", old.lips_per_director, new.lips_per_director);
    if !lips.is_empty() {
        found.push(changed("lips-per-director", "", lips));
    }
    let (old_items, new_items) =
        (by_name(&old.groups, |g| &g.name), by_name(&new.groups, |g| &g.name));
    compare(&mut found, "group", &old_items, &new_items, group, |old, new| {
        let mut details = Vec::new();
        push_if_changed(&mut details, "health", health(&old.health), health(&new.health));
        details
    });
    let (old_items, new_items) = (backends(old), backends(new));
    compare(&mut found, "backend", &old_items, &new_items, backend, backend_changes);
    let (old_items, new_items) =
        (by_name(&old.listeners, |l| &l.name), by_name(&new.listeners, |l| &l.name));
    compare(&mut found, "listener", &old_items, &new_items, listener, listener_changes);
    found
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

fn backends(spec: &ClusterSpec) -> BTreeMap<String, &BackendSpec> {
    let full_name = |g: &'_ GroupSpec, b: &BackendSpec| format!("{}/{}", g.name, b.name);
    spec.groups.iter().flat_map(|g| g.backends.iter().map(move |b| (full_name(g, b), b))).collect()
}

fn compare<T>(
    found: &mut Vec<Change>,
    kind: &'static str,
    old_items: &BTreeMap<String, &T>,
    new_items: &BTreeMap<String, &T>,
    describe: impl Fn(&T) -> String,
    differences: impl Fn(&T, &T) -> Vec<String>,
) {
    let whole_item = |change, name: &String, item: &T| Change {
        change,
        what: kind,
        name: name.clone(),
        details: vec![describe(item)],
    };
    for (name, old) in old_items.iter().filter(|(name, _)| !new_items.contains_key(*name)) {
        found.push(whole_item(ChangeKind::Removed, name, old));
    }
    for (name, new) in new_items {
        match old_items.get(name) {
            None => found.push(whole_item(ChangeKind::Added, name, new)),
            Some(old) => {
                let details = differences(old, new);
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

/// Formats a `replicate-after` value, for example as `3s`, `0` or `never`.
pub fn replicate_after(after: ReplicateAfter) -> String {
    match after {
        ReplicateAfter::Millis(millis) => format_millis(millis),
        ReplicateAfter::Never => "never".to_owned(),
    }
}

fn listener(l: &ListenerSpec) -> String {
    let front = std::net::SocketAddr::new(l.vip, l.port);
    format!("{} {front} to group {}", l.protocol, l.group)
}

fn listener_changes(old: &ListenerSpec, new: &ListenerSpec) -> Vec<String> {
    let mut details = Vec::new();
    push_if_changed(&mut details, "vip", old.vip, new.vip);
    push_if_changed(&mut details, "port", old.port, new.port);
    push_if_changed(&mut details, "protocol", old.protocol, new.protocol);
    push_if_changed(&mut details, "group", old.group.clone(), new.group.clone());
    push_if_changed(&mut details, "mode", variant_name(&old.mode), variant_name(&new.mode));
    let after = replicate_after;
    push_if_changed(
        &mut details,
        "replicate-after",
        after(old.replicate_after),
        after(new.replicate_after),
    );
    let idle = |l: &ListenerSpec| format_millis(l.idle_timeout_ms);
    push_if_changed(&mut details, "idle-timeout", idle(old), idle(new));
    push_if_changed(
        &mut details,
        "unknown-session",
        variant_name(&old.unknown_session),
        variant_name(&new.unknown_session),
    );
    push_if_changed(
        &mut details,
        "new-udp",
        variant_name(&old.new_udp),
        variant_name(&new.new_udp),
    );
    let (old, new) = (&old.options, &new.options);
    push_if_changed(&mut details, "tunnel", variant_name(&old.tunnel), variant_name(&new.tunnel));
    push_if_changed(
        &mut details,
        "client-address",
        variant_name(&old.client_address),
        variant_name(&new.client_address),
    );
    let mss = |o: &ListenerOptions| o.mss.map_or("as announced".to_owned(), |mss| mss.to_string());
    push_if_changed(&mut details, "mss", mss(old), mss(new));
    let after =
        |o: &ListenerOptions| o.reset_dead_after_ms.map_or("never".to_owned(), format_millis);
    push_if_changed(&mut details, "reset-dead-after", after(old), after(new));
    push_if_changed(&mut details, "fast-lane", old.fast_lane, new.fast_lane);
    details
}

fn group(g: &GroupSpec) -> String {
    format!("health {}", health(&g.health))
}

/// Summarises a health check, for example as `http :8080 /healthz every 2s within 1s, rise 2 fall 3`.
pub fn health(health: &HealthSpec) -> String {
    let port = |port: &Option<u16>| port.map(|p| format!(" :{p}")).unwrap_or_default();
    let check = match &health.check {
        HealthCheck::None => return "none".to_owned(),
        HealthCheck::Tcp { port: p } => format!("tcp{}", port(p)),
        HealthCheck::Http { port: p, path, host, status } => {
            let host = host.as_ref().map(|h| format!(" host {h}")).unwrap_or_default();
            let status = status.map(|s| format!(" status {s}")).unwrap_or_default();
            format!("http{} {path}{host}{status}", port(p))
        }
    };
    let (interval, timeout) = (format_millis(health.interval_ms), format_millis(health.timeout_ms));
    format!("{check} every {interval} within {timeout}, rise {} fall {}", health.rise, health.fall)
}

fn backend(b: &BackendSpec) -> String {
    let drains = if b.draining { ", draining" } else { "" };
    format!("{} weight {}{drains}", b.address, b.weight)
}

fn backend_changes(old: &BackendSpec, new: &BackendSpec) -> Vec<String> {
    let mut details = Vec::new();
    push_if_changed(&mut details, "address", old.address, new.address);
    push_if_changed(&mut details, "weight", old.weight, new.weight);
    push_if_changed(&mut details, "drain", old.draining, new.draining);
    details
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::{parse_cluster, reference::EXAMPLE_CLUSTER};

    use super::*;

    fn example() -> ClusterSpec {
        parse_cluster(EXAMPLE_CLUSTER, "example").unwrap()
    }

    #[test]
    fn reordering_items_yields_no_changes() {
        let mut other = example();
        other.groups[0].backends.reverse();
        assert_eq!(changes(&example(), &other), []);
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
+ backend web/web-9   10.0.0.11:443 weight 100
~ listener web        port: 443 -> 444, replicate-after: 3s -> never
1 to add, 5 to change, 1 to remove
";
        assert_eq!(text, expected);
        let all = changes(&ClusterSpec::default(), &example());
        assert!(all.iter().filter(|c| c.what != "lip-pool").all(|c| c.change == ChangeKind::Added));
        assert_eq!(all.len(), 5);
    }
}
