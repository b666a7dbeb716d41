//! Moves a setting from a listener's rules to the listener itself if the rules have that setting in common.
//!
//! A listener's limits and response headers also apply to rules that redirect or send a fixed response. Moving a
//! setting must not give those rules a limit or header that they did not have.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::config::{HttpOptions, Keys, ListenerProtocol, RuleSpec};

use super::{Counter, header_name, refuses};
use crate::model::Service;

/// The keys for which a rule can override the listener's value.
const OVERRIDES: [&str; 6] = [
    "idle-timeout",
    "response-timeout",
    "connect-timeout",
    "max-body",
    "retry-status",
    "request-body",
];
pub const RATE: [&str; 4] =
    ["requests-per-second", "requests-per-minute", "request-burst", "rate-header"];

pub fn clear(rule: &mut RuleSpec, keys: &[&str]) {
    for key in keys.iter() {
        _ = rule.set(key, None);
    }
}

/// Moves the most common rate limit from the rules to the listener, because only a listener's limit can count several
/// rules together. `counters` holds each rule's nginx zone or haproxy stick table.
pub fn move_rate(http: &mut HttpOptions, counters: &[Option<Counter>]) {
    let limit = |rule: &RuleSpec, counter: &Option<Counter>| {
        Some(((*counter)?, rule.request.rate()?, rule.request.request_burst))
    };
    let mut uses = BTreeMap::new();
    let limits = http.rules.iter().zip(counters).filter_map(|(rule, at)| limit(rule, at));
    limits.clone().for_each(|found| *uses.entry(found).or_insert(0) += 1);
    let Some(shared) = limits.max_by_key(|found| uses[found]) else { return };
    if uses[&shared] == 1 && http.rules.len() > 1 {
        return;
    }
    let mut values = RATE.map(|_| None);
    for (rule, counter) in http.rules.iter_mut().zip(counters) {
        if limit(rule, counter) == Some(shared) {
            values = RATE.map(|key| rule.get(key));
            clear(rule, &RATE);
        } else if rule.request.rate().is_none() {
            rule.request.requests_per_second = Some(0);
        }
    }
    for (key, value) in RATE.into_iter().zip(values) {
        http.set(key, value.as_ref());
    }
}

/// Finds the items that are in the `list` of every affected rule, removes them from the rules, and returns them.
fn take_shared(
    rules: &mut [RuleSpec],
    is_affected: fn(&RuleSpec) -> bool,
    list: fn(&mut RuleSpec) -> &mut Vec<String>,
    may_move: impl Fn(&String) -> bool,
) -> Vec<String> {
    let mut lists = rules.iter_mut().filter(|rule| is_affected(rule)).map(list);
    let mut shared = lists.next().cloned().unwrap_or_default();
    shared.retain(may_move);
    lists.for_each(|list| shared.retain(|item| list.contains(item)));
    rules.iter_mut().map(list).for_each(|list| list.retain(|item| !shared.contains(item)));
    shared
}

/// Moves a setting to the listener if all forwarding rules share it. If the last rule only names a group, that group
/// becomes the listener's group instead.
pub fn move_to_listener(service: &mut Service) {
    move_overrides(service);
    let http = &mut service.options.http;
    // Collect the headers that conditions and rate limits read. Edits of these headers must stay in the rules, because
    // an edit on the listener would overwrite the client's value before the rules read it.
    let conditions = http.rules.iter().flat_map(|rule| &rule.headers);
    let keys = http.request_options().flat_map(|options| &options.rate_header);
    let mut read: BTreeSet<String> = conditions.chain(keys).map(|text| header_name(text)).collect();
    read.retain(|name| !HttpOptions::is_client_header(name));
    let forwards = |rule: &RuleSpec| rule.group.is_some();
    let rules = &mut http.rules;
    http.request.error_pages =
        take_shared(rules, forwards, |r| &mut r.request.error_pages, |_| true);
    http.set_request_headers = take_shared(
        rules,
        forwards,
        |r| &mut r.set_request_headers,
        |line| !read.contains(&header_name(line)),
    );
    http.remove_request_headers =
        take_shared(rules, forwards, |r| &mut r.remove_request_headers, |_| true);
    http.set_response_headers =
        take_shared(rules, |r| !refuses(r), |r| &mut r.set_response_headers, |_| true);
    http.remove_response_headers =
        take_shared(rules, forwards, |r| &mut r.remove_response_headers, |_| true);
    let is_plain = |rule: &mut RuleSpec| {
        let mut keys = 0;
        rule.for_each_newer_key(&mut |key, _| keys += usize::from(key != "group"));
        keys == 0 && (rule.group.is_some() || service.protocol == Some(ListenerProtocol::Tls))
    };
    service.pool = http.rules.pop_if(is_plain).and_then(|rule| rule.group?.parse().ok());
}

/// Moves a setting to the listener if every forwarding rule sets it. The listener takes the last such rule's value, and
/// rules with a different value keep theirs.
fn move_overrides(service: &mut Service) {
    let http = &mut service.options.http;
    if http.rules.iter().all(|rule| rule.response_timeout_ms == rule.idle_timeout_ms) {
        http.rules.iter_mut().for_each(|rule| rule.response_timeout_ms = None);
    }
    let Some(last) = http.rules.iter().rfind(|rule| rule.group.is_some()).cloned() else { return };
    let mut shared = last.clone();
    for key in OVERRIDES {
        if http.rules.iter().any(|rule| rule.group.is_some() && rule.get(key).is_none()) {
            shared.set(key, None);
            continue;
        }
        for rule in &mut http.rules {
            if key == "max-body" && rule.name.is_none() {
                rule.request.max_body.get_or_insert_with(|| "unlimited".to_owned());
            }
            if rule.same(&last, key) {
                rule.set(key, None);
            }
        }
    }
    service.tcp_idle_ms = shared.idle_timeout_ms.or(service.tcp_idle_ms);
    for key in &OVERRIDES[1..] {
        http.set(key, shared.get(key).as_ref());
    }
}
