//! Converts the source program's request routing to an ordered list of rules.
//!
//! For each cell, a reader computes the outcome in the source program, using that program's order of evaluation.
//! [`apply`] then lists one rule for each cell, from the most to the least specific. It omits a rule if a later, less
//! specific rule already gives the same outcome.
//!
//! The source program may refuse some requests of a cell by a test that rules cannot express. A review rule then
//! precedes the cell's rule, so the result never admits more requests than the original.

mod conditions;
mod outcome;
mod patterns;

use std::collections::BTreeMap;

use holdfast_schema::config::{Keys, ListenerProtocol, RuleSpec, Settings, limits};

use super::context::Context;
use super::model::Service;
use super::{Class, Error};
pub use conditions::{Cell, Cells, Test, Truth};
pub use outcome::{Edit, Outcome, redirect, refuses, response, status};

/// The name prefix of review rules.
pub const REVIEW_PREFIX: &str = "review-";

const CLOSED_REASON: &str = "without it clients might reach more than before, so the rules named `review-N` \
    answer all requests that it may affect with 403; delete them once the servers no longer rely on it";

/// The number of comparisons that cost one item of the budget.
const COMPARISONS_PER_ITEM: usize = 64;

/// One rule in a host's table: a path condition and its action.
#[derive(Clone, PartialEq)]
struct Entry<'c> {
    path: &'c str,
    is_exact: bool,
    action: RuleSpec,
    is_closed: bool,
}

impl Entry<'_> {
    fn matches(&self, cell: &Cell<'_>) -> bool {
        if let Some(start) = self.path.strip_suffix('*') {
            return cell.path.starts_with(start);
        }
        match cell.path.strip_prefix(self.path) {
            Some(rest) if self.is_exact => cell.is_exact && rest.is_empty(),
            Some(rest) => rest.is_empty() || rest.starts_with('/'),
            None => false,
        }
    }
}

/// Whether every key that is set has a value that is valid in a cluster file.
pub fn is_valid<T: Settings>(settings: &T) -> bool {
    let mut valid = true;
    settings.for_each_newer_key(&mut |name, _| {
        let Some((key, value)) = T::section().key(name).zip(settings.get(name)) else { return };
        valid &= key.check(&value).is_ok() && settings.objection(key).is_none();
    });
    valid
}

/// Sets the rules and the pool of a service, so that each cell gets the outcome that `decide` returns.
pub fn apply<'s>(
    context: &mut Context<'_>,
    service: &mut Service,
    cells: &Cells,
    decide: impl Fn(&Cell<'_>) -> Outcome<'s>,
) -> Result<(), Error> {
    // Process the hosts from the least to the most specific.
    let mut hosts: Vec<&str> = cells.hosts.iter().map(String::as_str).chain([""]).collect();
    hosts.sort_by_key(
        |host| if host.starts_with('.') { host.len() } else { host.len().min(1) << 16 },
    );
    let comparisons = cells.cost + cells.private_cost + hosts.len();

    let mut closers = BTreeMap::new();
    let mut tables: Vec<(&str, Vec<Entry<'_>>)> = Vec::new();
    for host in hosts {
        let paths = paths(cells, host);
        let cost = (comparisons + paths.len()) / COMPARISONS_PER_ITEM + cells.edits / 4 + 1;
        context
            .spend(service.origin.place, paths.len().saturating_mul(cost).min(usize::MAX / 2))?;
        let is_wider =
            |other: &str| other.is_empty() || other.starts_with('.') && host.ends_with(other);
        let wider = tables.iter().filter(|(other, _)| is_wider(other));
        let inherited: Vec<&Entry<'_>> = wider.flat_map(|(_, entries)| entries).collect();
        let mut own: Vec<Entry<'_>> = Vec::new();
        for &(is_exact, path) in &paths {
            let cell = Cell { host, path, is_exact };
            let Outcome { rule: action, closed_by } = decide(&cell);
            let is_closed = !closed_by.is_empty() && !refuses(&action);
            for statement in closed_by.into_iter().filter(|_| is_closed) {
                closers.insert(std::ptr::from_ref(statement), statement);
            }
            let mut later = own.iter().rev().chain(inherited.iter().rev().copied());
            let current = later.find(|entry| entry.matches(&cell));
            if !current.is_some_and(|entry| entry.action == action && entry.is_closed == is_closed)
            {
                own.push(Entry { path, is_exact, action, is_closed });
            }
        }
        if !own.is_empty() {
            context.spend(service.origin.place, own.len() * 16)?;
            tables.push((host, own));
        }
    }
    for statement in closers.into_values() {
        context.note(&statement.origin(), Class::LeftOut, CLOSED_REASON);
    }
    service.options.http.rules = list(tables);
    move_to_listener(service);
    Ok(())
}

/// Returns the paths of a host's cells as `(is_exact, path)`, from the least to the most specific.
fn paths<'c>(cells: &'c Cells, host: &str) -> Vec<(bool, &'c str)> {
    let private = cells.owners.get(host).map(|index| &cells.private_paths[*index]);
    let all = cells.paths.iter().chain(private.into_iter().flatten());
    let mut paths: Vec<_> = all.map(|(exact, path)| (*exact, path.as_str())).collect();
    paths.sort_by_key(|&(exact, path)| (exact, path.trim_end_matches('*'), !path.ends_with('*')));
    paths.dedup();
    paths.retain(|path| *path != (false, ""));
    paths.insert(0, (false, ""));
    paths
}

/// Lists the rules from the most to the least specific. Host names with identical tables share one set of rules.
fn list(tables: Vec<(&str, Vec<Entry<'_>>)>) -> Vec<RuleSpec> {
    let (names, patterns): (Vec<_>, Vec<_>) =
        tables.into_iter().partition(|(host, _)| !host.is_empty() && !host.starts_with('.'));
    let mut merged: Vec<(Vec<String>, Vec<Entry<'_>>)> = Vec::new();
    for (host, entries) in names {
        match merged
            .iter_mut()
            .find(|(hosts, other)| hosts.len() < limits::TEXTS && *other == entries)
        {
            Some((hosts, _)) => hosts.push(host.to_owned()),
            None => merged.push((vec![host.to_owned()], entries)),
        }
    }
    for (suffix, entries) in patterns.into_iter().rev() {
        merged.push((
            (!suffix.is_empty()).then(|| format!("*{suffix}")).into_iter().collect(),
            entries,
        ));
    }
    let (mut rules, mut reviews) = (Vec::new(), 0);
    for (hosts, entries) in merged {
        for Entry { path, is_exact, action, is_closed } in entries.into_iter().rev() {
            let with_conditions = |action| RuleSpec {
                hosts: hosts.clone(),
                path: is_exact.then(|| path.to_owned()),
                path_prefix: (!is_exact && !path.is_empty() && !path.ends_with('*'))
                    .then(|| path.to_owned()),
                path_start: path.strip_suffix('*').map(str::to_owned),
                ..action
            };
            if is_closed {
                reviews += 1;
                let name = Some(format!("{REVIEW_PREFIX}{reviews}"));
                rules.push(with_conditions(RuleSpec { name, ..status(403) }));
            }
            rules.push(with_conditions(action));
        }
    }
    rules
}

/// Moves the header edits that all forwarding rules share to the listener. If the last rule only names a group, that
/// group becomes the listener's group instead.
fn move_to_listener(service: &mut Service) {
    let http = &mut service.options.http;
    type List = fn(&mut RuleSpec) -> &mut Vec<String>;
    let lists: [(&mut Vec<String>, List); 4] = [
        (&mut http.set_request_headers, |rule| &mut rule.set_request_headers),
        (&mut http.remove_request_headers, |rule| &mut rule.remove_request_headers),
        (&mut http.set_response_headers, |rule| &mut rule.set_response_headers),
        (&mut http.remove_response_headers, |rule| &mut rule.remove_response_headers),
    ];
    for (shared, of) in lists {
        let mut forwarding = http.rules.iter_mut().filter(|rule| rule.group.is_some()).map(of);
        *shared = forwarding.next().cloned().unwrap_or_default();
        forwarding.for_each(|list| shared.retain(|item| list.contains(item)));
        http.rules.iter_mut().map(of).for_each(|list| list.retain(|item| !shared.contains(item)));
    }
    let is_plain = |rule: &mut RuleSpec| {
        let mut keys = 0;
        rule.for_each_newer_key(&mut |key, _| keys += usize::from(key != "group"));
        keys == 0 && (rule.group.is_some() || service.protocol == Some(ListenerProtocol::Tls))
    };
    service.pool = http.rules.pop_if(is_plain).and_then(|rule| rule.group?.parse().ok());
}
