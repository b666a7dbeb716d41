//! Converts the source program's request routing to an ordered list of rules.
//!
//! Requests are divided by host and path into *cells*. The importer for the source program computes how that program
//! handles each cell. [`apply`] then lists the cells' rules, from the most to the least specific. It omits a cell if a
//! less specific cell already has the same outcome.
//!
//! The source program may refuse some of a cell's requests with a test that Holdfast rules cannot express. A *review
//! rule* then blocks the cell's requests until the operator has reviewed it, so the result never admits more requests
//! than the original.

mod conditions;
mod factor;
mod fields;
mod outcome;
pub mod patterns;
mod rewrite;
mod shared;
mod variables;

use std::collections::BTreeMap;

use holdfast_schema::config::{RuleSpec, Settings, limits};

use super::context::Context;
use super::model::Service;
use super::statement::Statement;
use super::{Class, Error};
pub use conditions::{Cell, Cells, Test, Truth};
use fields::{Branch, Division};
pub use fields::{Field, header_name};
pub use outcome::{Counter, Edit, Outcome, redirect, refuses, response, review, status};
pub use rewrite::Rewrite;
pub use variables::template;

/// The name prefix of *review rules*, which block requests until the operator has reviewed the import.
pub const REVIEW_PREFIX: &str = "review-";

const CLOSED_REASON: &str = "without it clients might reach more than before, so the rules named `review-N` \
    answer all requests that it may affect with 403; delete them once the servers no longer rely on it";

const PARTIAL_REASON: &str = "some requests depend on two regular expressions for the path, or on too many conditions, \
    so the further conditions count as untranslatable";

/// This many comparisons count as one unit of the import's work budget.
const COMPARISONS_PER_ITEM: usize = 64;

/// The rules for one `Cell`: the requests that match a given host and path.
struct Entry<'c> {
    path: &'c str,
    is_exact: bool,
    /// The `Branch` values from which `rules` were built. If this is `Some`, a more specific cell with equal branches
    /// can use the same rules.
    branches: Option<Vec<Branch<'c>>>,
    /// The rules without their host conditions. Each is paired with the counter of its rate limit, if it has one.
    rules: Vec<(RuleSpec, Option<Counter>)>,
}

impl PartialEq for Entry<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.rules == other.rules
    }
}

/// Returns the rule `action`, restricted to the path of the given `Cell`.
fn with_path(&Cell { path, is_exact, .. }: &Cell<'_>, action: RuleSpec) -> RuleSpec {
    RuleSpec {
        path: is_exact.then(|| path.to_owned()),
        path_prefix: (!is_exact && !path.is_empty() && !path.ends_with('*'))
            .then(|| path.to_owned()),
        path_start: path.strip_suffix('*').map(str::to_owned),
        ..action
    }
}

impl<'c> Entry<'c> {
    /// Builds the rules for the host and path in `cell`. Calls `close` for each rewrite that these rules cannot
    /// express.
    fn new(
        cell: &Cell<'c>,
        branches: Vec<Branch<'c>>,
        mut close: impl FnMut(&'c Statement),
    ) -> Entry<'c> {
        let (mut rules, mut is_general) = (Vec::new(), true);
        for Branch { fields, outcome } in &branches {
            let mut rule = with_path(cell, outcome.rule.clone());
            for field in fields.iter() {
                _ = field.narrow(&mut rule);
            }
            let mut is_closed = !outcome.closed_by.is_empty();
            if let Some(rewrite) = &outcome.rewrite {
                if !rewrite.apply(cell, &mut rule) {
                    is_closed = true;
                    close(rewrite.statement);
                }
                is_general &=
                    rule.rewrite.as_ref().is_some_and(|to| to == "/" || !to.ends_with('/'));
            }
            rules.extend(is_closed.then(|| (review(&rule), None)));
            rules.push((rule, outcome.counter));
        }
        Entry {
            path: cell.path,
            is_exact: cell.is_exact,
            branches: is_general.then_some(branches),
            rules,
        }
    }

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

/// Whether a cluster file would accept all values in `settings`.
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
        let is_wider =
            |other: &str| other.is_empty() || other.starts_with('.') && host.ends_with(other);
        let wider = tables.iter().filter(|(other, _)| is_wider(other));
        let inherited: Vec<&Entry<'_>> = wider.flat_map(|(_, entries)| entries).collect();
        let mut own: Vec<Entry<'_>> = Vec::new();
        for &(is_exact, path) in &paths {
            let cell = Cell { host, path, is_exact, assumptions: None };
            let mut division = Division::default();
            let name = (!host.is_empty() && !host.starts_with('.')).then(|| host.to_owned());
            let known = RuleSpec { hosts: Vec::from_iter(name), ..Default::default() };
            let branches = division.branches(&cell, &with_path(&cell, known), &decide);
            context.spend(service.origin.place, division.cost(cost))?;
            if division.is_partial {
                context.note(&service.origin, Class::LeftOut, PARTIAL_REASON);
            }
            let mut close = |statement| {
                _ = closers.insert(std::ptr::from_ref::<Statement>(statement), statement)
            };
            branches
                .iter()
                .flat_map(|branch| &branch.outcome.closed_by)
                .copied()
                .for_each(&mut close);
            let mut later = own.iter().rev().chain(inherited.iter().rev().copied());
            let current = later.find(|entry| entry.matches(&cell));
            if current.and_then(|entry| entry.branches.as_ref()) != Some(&branches) {
                own.push(Entry::new(&cell, branches, close));
            }
        }
        if !own.is_empty() {
            context.spend(
                service.origin.place,
                own.iter().map(|entry| entry.rules.len() * 16).sum(),
            )?;
            tables.push((host, own));
        }
    }
    for statement in closers.into_values() {
        context.note_refusal(&statement.origin(), CLOSED_REASON);
    }
    let (rules, counters) = list(tables);
    service.options.http.rules = rules.into();
    shared::move_rate(&mut service.options.http, &counters);
    shared::move_to_listener(service);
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
fn list(tables: Vec<(&str, Vec<Entry<'_>>)>) -> (Vec<RuleSpec>, Vec<Option<Counter>>) {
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
    let units = |entries: Vec<Entry<'_>>| {
        let rules = Vec::from_iter(entries.into_iter().rev().flat_map(|entry| entry.rules));
        Vec::from_iter(rules.chunk_by(|(rule, _), _| rule.name.is_some()).map(<[_]>::to_vec))
    };
    let mut tables = Vec::from_iter(merged.into_iter().map(|(hosts, own)| (hosts, units(own))));
    let common = factor::take_common(&mut tables);
    let (mut rules, mut counters) = (Vec::new(), Vec::new());
    for (hosts, units) in [(Vec::new(), common)].into_iter().chain(tables) {
        for (rule, counter) in units.into_iter().flatten() {
            rules.push(RuleSpec { hosts: hosts.clone(), ..rule });
            counters.push(counter);
        }
    }
    number_reviews(&mut rules);
    (rules, counters)
}

/// Numbers the review rules, which are the only rules with a name.
pub fn number_reviews(rules: &mut [RuleSpec]) {
    for (number, name) in (1..).zip(rules.iter_mut().filter_map(|rule| rule.name.as_mut())) {
        *name = format!("{REVIEW_PREFIX}{number}");
    }
}
