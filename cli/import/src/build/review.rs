//! Closes the listeners and rules that depend on an untranslated setting, unless the setting is harmless. A closed item
//! receives no clients until the operator has reviewed it.

use std::collections::{HashMap, HashSet};
use std::mem::{replace, take};

use holdfast_schema::config::{ListenerProtocol, ListenerSpec, RuleSpec, limits};
use holdfast_schema::prefix::Prefix;

use crate::routing::{number_reviews, review};

/// The names of the listeners and groups that must receive no clients.
#[derive(Default)]
pub(super) struct Closed {
    pub listeners: HashSet<String>,
    pub groups: HashSet<String>,
}

/// For each listener that the import has closed to all clients, the `allow` and `deny` lists to set when reopening it.
pub type OpenLists = HashMap<String, [Vec<Prefix>; 2]>;

pub(super) fn close(listeners: &mut [ListenerSpec], closed: &Closed) -> OpenLists {
    let mut lists = OpenLists::new();
    for listener in listeners {
        let uses_closed = listener.groups().iter().any(|group| closed.groups.contains(*group));
        if closed.listeners.contains(&listener.name)
            || uses_closed && !add_review_rules(listener, &closed.groups)
        {
            // With trusted proxies, deny both address families, because a proxy may report a client whose family
            // differs from the VIP's.
            let everybody = if listener.options.http.trusted_proxies.is_empty() {
                vec![Prefix::containing(listener.vip, 0)]
            } else {
                super::access::everybody().to_vec()
            };
            let options = &mut listener.options;
            let open = [take(&mut options.allow), replace(&mut options.deny, everybody.into())];
            lists.insert(listener.name.clone(), open.map(|list| list.to_vec()));
        }
    }
    lists
}

/// Before each rule that uses one of `groups`, inserts a rule that blocks the same requests until an operator has
/// reviewed the import. Returns false unless the listener is `http` or `https`.
fn add_review_rules(listener: &mut ListenerSpec, groups: &HashSet<String>) -> bool {
    if !matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https) {
        return false;
    }
    let fallback = RuleSpec { group: Some(listener.group.clone()), ..Default::default() };
    let mut rules: Vec<RuleSpec> = Vec::new();
    for rule in listener.options.http.rules.iter().chain([&fallback]) {
        let is_reviewed = rules.last().is_some_and(|last| last.name.is_some());
        let mut used = rule.groups().chain(rule.request.forward_auth.as_deref());
        if !is_reviewed && used.any(|group| groups.contains(group)) {
            rules.push(review(rule));
        }
        rules.push(rule.clone());
    }
    rules.pop();
    number_reviews(&mut rules);
    let fits = rules.len() <= limits::RULES;
    if fits {
        listener.options.http.rules = rules.into();
    }
    fits
}
