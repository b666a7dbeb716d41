//! Finds the rules that bypass a restriction. Such a rule forwards requests that a later rule would admit only after a
//! login or only from certain addresses.

use std::collections::HashSet;

use super::RuleSpec;
use super::http_warnings::Paths;

pub(super) fn is_restricted(rule: &RuleSpec) -> bool {
    let has_login = rule.request.basic_auth.is_some() || rule.request.forward_auth.is_some();
    has_login || rule.require_certificate || !rule.allow.is_empty() || !rule.deny.is_empty()
}

/// Whether a rule forwards without a restriction. Returns false for a rule that is `public`, or is limited to one path
/// or to certain clients, because such a rule is an intended exception.
fn is_open(rule: &RuleSpec) -> bool {
    let is_exception = rule.public || rule.path.is_some() || !rule.clients.is_empty();
    rule.redirect.is_none() && rule.status.is_none() && !is_exception && !is_restricted(rule)
}

/// The requests that a rule may match.
struct Scope<'r> {
    rule: &'r RuleSpec,
    /// The rule's hosts. A wildcard is stored without its `*`, as in `.example.com`.
    hosts: HashSet<&'r str>,
    /// The entries of `hosts`, plus every wildcard that would match any of those entries.
    patterns: HashSet<&'r str>,
}

impl<'r> Scope<'r> {
    fn of(rule: &'r RuleSpec) -> Scope<'r> {
        let hosts = rule.hosts.iter().map(|host| host.trim_start_matches('*'));
        let patterns = hosts
            .clone()
            .flat_map(|host| host.match_indices('.').map(|(at, _)| &host[at..]).chain([host]));
        Scope { rule, hosts: hosts.collect(), patterns: patterns.collect() }
    }

    fn includes_a_host_of(&self, other: &Scope<'_>) -> bool {
        self.hosts.is_empty() || !self.hosts.is_disjoint(&other.patterns)
    }

    /// Whether this rule matches every path that `other` matches. Returns false if this rule has a `path-regex`,
    /// because regular expressions are not analysed.
    fn includes_the_paths_of(&self, other: &Scope<'_>) -> bool {
        self.rule.path_regex.is_none()
            && Paths::of(other.rule).supersets().any(|paths| match (Paths::of(self.rule), paths) {
                (Paths::Start(start), Paths::Start(path)) => path.starts_with(start),
                (own, paths) => own == paths,
            })
    }

    fn overlaps(&self, other: &Scope<'_>) -> bool {
        let (own, others) = (&self.rule.methods, &other.rule.methods);
        (self.includes_the_paths_of(other) || other.includes_the_paths_of(self))
            && (self.includes_a_host_of(other) || other.includes_a_host_of(self))
            && (own.is_empty()
                || others.is_empty()
                || own.iter().any(|method| others.contains(method)))
    }
}

/// Returns pairs of indexes: an unrestricted rule, and the first later rule whose restriction it bypasses.
pub fn bypassed_rules(rules: &[RuleSpec]) -> Vec<(usize, usize)> {
    // A restricted rule without a host or a path is a catch-all for the requests that earlier rules do not match, so
    // those rules do not count as bypassing it.
    let is_specific = |rule: &RuleSpec| {
        !rule.hosts.is_empty() || rule.path_regex.is_some() || Paths::of(rule) != Paths::Below("")
    };
    let restricted =
        rules.iter().enumerate().filter(|(_, rule)| is_restricted(rule) && is_specific(rule));
    let restricted: Vec<_> = restricted.map(|(index, rule)| (index, Scope::of(rule))).collect();
    let earlier = rules[..restricted.last().map_or(0, |(index, _)| *index)].iter().enumerate();
    let bypass = |(index, rule)| {
        let open = Scope::of(rule);
        Some((
            index,
            restricted.iter().find(|(later, scope)| *later > index && scope.overlaps(&open))?.0,
        ))
    };
    earlier.filter(|(_, rule)| is_open(rule)).filter_map(bypass).collect()
}
