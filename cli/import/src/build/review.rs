//! Closes the listeners and rules that have lost a setting which is not harmless.

use std::collections::{HashMap, HashSet};
use std::mem::{replace, take};

use holdfast_schema::config::{ListenerProtocol, ListenerSpec, RuleSpec, limits};
use holdfast_schema::prefix::Prefix;

use crate::routing::{REVIEW_PREFIX, status};

/// The names of the items that must receive no clients.
#[derive(Default)]
pub(super) struct Closed {
    pub listeners: HashSet<String>,
    pub groups: HashSet<String>,
}

/// For each closed listener, the `allow` and `deny` lists that reopen it.
pub type OpenLists = HashMap<String, [Vec<Prefix>; 2]>;

pub(super) fn close(listeners: &mut [ListenerSpec], closed: &Closed) -> OpenLists {
    let mut lists = OpenLists::new();
    for listener in listeners {
        let uses_closed = listener.groups().iter().any(|group| closed.groups.contains(*group));
        if closed.listeners.contains(&listener.name)
            || uses_closed && !add_review_rules(listener, &closed.groups)
        {
            let everybody = vec![Prefix::containing(listener.vip, 0)];
            let options = &mut listener.options;
            let open = [take(&mut options.allow), replace(&mut options.deny, everybody.into())];
            lists.insert(listener.name.clone(), open.map(|list| list.to_vec()));
        }
    }
    lists
}

/// Puts a review rule before each use of these groups. Returns false if the listener cannot have such rules.
fn add_review_rules(listener: &mut ListenerSpec, groups: &HashSet<String>) -> bool {
    if !matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https) {
        return false;
    }
    let is_review =
        |rule: &RuleSpec| rule.name.as_ref().is_some_and(|name| name.starts_with(REVIEW_PREFIX));
    let fallback = RuleSpec { group: Some(listener.group.clone()), ..Default::default() };
    let mut rules: Vec<RuleSpec> = Vec::new();
    for rule in listener.options.http.rules.iter().chain([&fallback]) {
        let RuleSpec { hosts, path, path_prefix, path_start, .. } = rule.clone();
        let review = RuleSpec { hosts, path, path_prefix, path_start, ..status(403) };
        let is_reviewed = rules.last().is_some_and(|last| {
            is_review(last) && RuleSpec { name: None, ..last.clone() } == review
        });
        if !is_reviewed && rule.groups().any(|group| groups.contains(group)) {
            rules.push(RuleSpec { name: Some(REVIEW_PREFIX.to_owned()), ..review });
        }
        rules.push(rule.clone());
    }
    rules.pop();
    for (number, rule) in (1..).zip(rules.iter_mut().filter(|rule| is_review(rule))) {
        rule.name = Some(format!("{REVIEW_PREFIX}{number}"));
    }
    let fits = rules.len() <= limits::RULES;
    if fits {
        listener.options.http.rules = rules;
    }
    fits
}
