//! Formats the cluster file, without keys at their defaults and with a comment above each placeholder.
//!
//! Comments contain no text from the imported file.

use std::net::IpAddr;

use holdfast_schema::config::keys::Presence;
use holdfast_schema::config::{ClusterSpec, HealthSpec, ListenerSpec, RuleSpec, Settings};
use holdfast_schema::prefix::Prefix;

use super::Program;
use super::build::Built;
use super::routing::REVIEW_PREFIX;

const REVIEW_COMMENT: &str = "# REVIEW: a setting for these requests was left out. Without this rule, the next one applies.\n";

/// Builds the comment for a listener that the importer has closed to all clients. `open` holds the `allow` and `deny`
/// lists with which the operator can reopen the listener.
fn closure_comment(open: &[Vec<Prefix>; 2]) -> String {
    let lists = ["allow", "deny"].iter().zip(open).filter(|(_, list)| !list.is_empty());
    let lines: String =
        lists.map(|(key, list)| format!("# {key} = {}\n", prefixes(list))).collect();
    let remedy = if lines.is_empty() { "delete `deny`." } else { "replace `deny` with:" };
    format!(
        "# REVIEW: a setting of this listener was left out. To open the listener, {remedy}\n{lines}"
    )
}

fn prefixes(list: &[Prefix]) -> String {
    let quoted: Vec<String> = list.iter().map(|prefix| format!("\"{prefix}\"")).collect();
    format!("[{}]", quoted.join(", "))
}

/// The lines `KEY = VALUE` of the required keys, and of the keys that differ from `defaults`.
fn assignments<T: Settings>(settings: &T, defaults: &T) -> Vec<(&'static str, String)> {
    let keys =
        T::section().keys().filter(|key| !key.is_nested() && settings.objection(key).is_none());
    keys.filter(|key| {
        matches!(key.presence, Presence::Required) || !settings.same(defaults, key.name)
    })
    .filter_map(|key| {
        Some((key.name, format!("{} = {}", key.name, key.kind.toml(&settings.get(key.name)?))))
    })
    .collect()
}

fn inline_table(assignments: Vec<(&str, String)>) -> String {
    let assignments = Vec::from_iter(assignments.into_iter().map(|(_, assignment)| assignment));
    format!("{{ {} }}", assignments.join(", "))
}

/// Formats a table. `comment` precedes the key that holds the table's address or status.
fn table<T: Settings>(settings: &T, defaults: &T, comment: &str) -> String {
    let line = |(key, line): (&str, String)| match key {
        "vip" | "address" | "status" => format!("{comment}{line}\n"),
        _ => line + "\n",
    };
    let lines: String = assignments(settings, defaults).into_iter().map(line).collect();
    format!("\n{}\n{lines}", T::section().title)
}

fn rule_table(rule: &RuleSpec) -> String {
    let is_review = rule.name.as_ref().is_some_and(|name| name.starts_with(REVIEW_PREFIX));
    table(rule, &Default::default(), if is_review { REVIEW_COMMENT } else { "" })
}

pub fn cluster_file(program: Program, built: &Built) -> String {
    let Built { spec, placeholders, open_lists, .. } = built;
    let comment = |address: IpAddr| {
        placeholders
            .get(&address)
            .map(|text| format!("# PLACEHOLDER for {text}.\n"))
            .unwrap_or_default()
    };
    let name = program.name();
    let mut out = format!(
        "# Written by `holdfast import` from {name}. See docs/how-to/import.md.\nkind = \"cluster\"\n"
    );
    out.extend(spec.lip_pool.last().map(|prefix| comment(prefix.address())));
    out += &format!("lip-pool = {}\n", prefixes(&spec.lip_pool));
    if spec.lips_per_director != ClusterSpec::default().lips_per_director {
        out += &format!("lips-per-director = {}\n", spec.lips_per_director);
    }
    for listener in &spec.listeners {
        // `table` omits every key that has the same value in `defaults`. Build `defaults` with this listener's
        // protocol, because some defaults depend on the protocol. Then reset `defaults.protocol`, or `table` would
        // always omit the `protocol` key. The group in `defaults` is empty, so that the `group` key is not omitted
        // either.
        let mut defaults = ListenerSpec::new("", listener.vip, 0, listener.protocol, "");
        defaults.protocol = ListenerSpec::default().protocol;
        let mut text = table(listener, &defaults, &comment(listener.vip));
        if let Some((open, at)) = open_lists.get(&listener.name).zip(text.find("\ndeny = ")) {
            text.insert_str(at + 1, &closure_comment(open));
        }
        out += &text;
        out.extend(listener.options.http.rules.iter().map(rule_table));
    }
    for site in &spec.sites {
        let placeholder =
            site.fronts().map(|front| comment(front.ip())).find(|text| !text.is_empty());
        out += &table(site, &Default::default(), &placeholder.unwrap_or_default());
        for rule in &site.http.rules {
            out += &rule_table(rule).replacen("[[listener.", "[[site.", 1);
        }
    }
    for group in &spec.groups {
        out += &table(group, &Default::default(), "");
        // The default `timeout` is at most the `interval`.
        let mut defaults = HealthSpec::default();
        if group.health.timeout_ms > group.health.interval_ms {
            defaults.timeout_ms = group.health.interval_ms;
        }
        let health = assignments(&group.health.with_only(group.health.check.clone()), &defaults);
        let also = group.health.also.iter().map(|check| assignments(check, &Default::default()));
        out += &match &Vec::from_iter([health].into_iter().chain(also).map(inline_table))[..] {
            [check] => format!("health = {check}\n"),
            checks => format!("health = [\n    {},\n]\n", checks.join(",\n    ")),
        };
        out.extend(
            group.backends.iter().map(|b| table(b, &Default::default(), &comment(b.address.ip()))),
        );
        out.extend(group.discovery.iter().map(|source| table(source, &Default::default(), "")));
    }
    out
}
