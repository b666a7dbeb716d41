//! Defines request conditions other than host and path, such as methods and headers. These conditions divide a *cell*
//! (the requests for one host and path) into branches.
//!
//! A cell's outcome is computed under [`Assumptions`] about the conditions. If the outcome depends on a condition with
//! no assumed value, it is computed again, once for true and once for false. The rules for true come first and match
//! every request that meets the condition, so the rules for false need no negated condition.

use std::cell::OnceCell;
use std::rc::Rc;

use holdfast_schema::config::{FieldCondition, HttpOptions, RuleSpec};
use holdfast_schema::pattern::compile;
use holdfast_schema::prefix::Prefix;

use super::{Cell, Outcome, Test, Truth, is_valid, refuses};

/// After this many evaluations of one `Cell`, any further condition counts as unknown.
const MAX_DECISIONS: usize = 256;
/// The amount that compiling a regular expression counts towards the import's work limit.
const PATTERN_ITEMS: usize = 64;

/// A condition of a rule. Each string uses the syntax of the corresponding rule key in the cluster file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Field {
    Methods(Vec<String>),
    Header(String),
    Cookie(String),
    Query(String),
    Clients(Vec<Prefix>),
    PathPattern(String),
    /// A regular expression for the host name, which has lower case and no port.
    HostPattern(String),
}

impl Field {
    /// Converts this condition to a test. The test's result is unknown if a rule cannot express the condition.
    pub fn test(mut self) -> Test {
        if let Field::Methods(methods) = &mut self {
            methods.sort();
            methods.dedup();
        }
        let mut rule = RuleSpec::default();
        match self.narrow(&mut rule) {
            Some(truth) => Test::Constant(truth),
            None if is_valid(&rule) => Test::Field(Rc::new(self)),
            None => Test::UNKNOWN,
        }
    }

    /// Tests that a header, cookie or parameter is present, and that its value matches `pattern`.
    pub fn named(kind: fn(String) -> Field, name: &str, pattern: Option<&str>) -> Test {
        if !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            return Test::UNKNOWN;
        }
        kind(match pattern {
            Some(pattern) if pattern.trim() != pattern => format!("{name} ~ (?:{pattern})"),
            Some(pattern) => format!("{name} ~ {pattern}"),
            None => name.to_owned(),
        })
        .test()
    }

    /// The header that the condition reads.
    pub(super) fn header(&self) -> Option<&str> {
        match self {
            Field::Header(text) => Some(FieldCondition::parse(text, ':').name),
            Field::Cookie(_) => Some("cookie"),
            Field::HostPattern(_) => Some("host"),
            _ => None,
        }
    }

    /// The amount that this condition counts towards the import's work limit.
    pub(super) fn size(&self) -> usize {
        if let Field::Clients(prefixes) = self { prefixes.len() } else { PATTERN_ITEMS }
    }

    /// Adds the condition to a rule, and returns `None`. If the rule's other conditions already determine the result,
    /// returns that result instead. Returns `Unknown` if the conditions cannot be combined.
    pub(super) fn narrow(&self, rule: &mut RuleSpec) -> Option<Truth> {
        fn replace<T: PartialEq>(old: &mut T, new: T, is_empty: bool) -> Option<Truth> {
            if is_empty {
                return Some(Truth::No);
            }
            (std::mem::replace(old, new) == *old).then_some(Truth::Yes)
        }
        match self {
            Field::Header(text) => rule.headers.push(text.clone()),
            Field::Cookie(text) => rule.cookies.push(text.clone()),
            Field::Query(text) => rule.query.push(text.clone()),
            Field::HostPattern(pattern) => match rule.hosts.first() {
                Some(host) => return Some(matching(pattern, host)),
                None => rule.headers.push(format!("Host ~ {pattern}")),
            },
            Field::PathPattern(pattern) => match (&rule.path, &rule.path_regex) {
                (None, None) => rule.path_regex = Some(pattern.clone()),
                (Some(path), _) if !path.contains('%') => return Some(matching(pattern, path)),
                _ => return Some(Truth::Unknown),
            },
            Field::Methods(methods) => {
                let mut both = methods.clone();
                both.retain(|method| rule.methods.is_empty() || rule.methods.contains(method));
                let is_empty = both.is_empty();
                return replace(&mut rule.methods, both, is_empty);
            }
            Field::Clients(prefixes) => {
                let other = if rule.clients.is_empty() { &prefixes[..] } else { &rule.clients[..] };
                let both = intersection(prefixes, other);
                let is_empty = both.is_empty();
                return replace(&mut rule.clients, both.into(), is_empty);
            }
        }
        None
    }
}

fn matching(pattern: &str, text: &str) -> Truth {
    if compile(pattern).is_ok_and(|p| p.is_match(text.as_bytes())) { Truth::Yes } else { Truth::No }
}

/// The canonical name of the header in a condition or an assignment.
pub fn header_name(text: &str) -> String {
    HttpOptions::canonical_header(FieldCondition::parse(text, ':').name)
}

/// Returns the addresses that both lists cover, as disjoint prefixes.
fn intersection(first: &[Prefix], second: &[Prefix]) -> Vec<Prefix> {
    let mut all =
        Vec::from_iter(first.iter().map(|p| (*p, 0)).chain(second.iter().map(|p| (*p, 1))));
    all.sort_unstable();
    let (mut both, mut enclosing) = (Vec::new(), [None::<Prefix>; 2]);
    for (prefix, list) in all {
        let is_inside = enclosing.map(|outer| outer.is_some_and(|p| p.contains(prefix.address())));
        if !is_inside[list] {
            enclosing[list] = Some(prefix);
            both.extend(is_inside[1 - list].then_some(prefix));
        }
    }
    both
}

/// The truth values that are assumed for the conditions while one branch of a `Cell` is evaluated.
#[derive(Default, Debug)]
pub struct Assumptions {
    values: Vec<(Rc<Field>, Truth)>,
    /// The first condition that the evaluation needed and did not find in `values`.
    wanted: OnceCell<Rc<Field>>,
    decisions: usize,
}

impl Assumptions {
    pub(super) fn get(&self, field: &Rc<Field>) -> Option<Truth> {
        self.values.iter().find(|(known, _)| known == field).map(|(_, truth)| *truth)
    }

    pub(super) fn want(&self, field: &Rc<Field>) {
        if self.decisions < MAX_DECISIONS && self.get(field).is_none() {
            self.wanted.get_or_init(|| field.clone());
        }
    }

    /// Whether a test needed a condition that has no assumed value. If so, the current outcome will be discarded and
    /// computed again with a value for that condition.
    pub fn are_incomplete(&self) -> bool {
        self.wanted.get().is_some()
    }
}

/// A subset of a cell's requests, and their outcome. A request belongs to the first branch whose `fields` it matches.
#[derive(PartialEq)]
pub(super) struct Branch<'s> {
    pub fields: Vec<Rc<Field>>,
    pub outcome: Outcome<'s>,
}

/// Finds the branches of one cell.
#[derive(Default)]
pub(super) struct Division {
    assumptions: Assumptions,
    /// The cost of the conditions so far, which counts towards the import's work limit.
    items: usize,
    /// Whether a translatable condition was treated as unknown, because it could not be combined with another condition
    /// or because `MAX_DECISIONS` was reached.
    pub is_partial: bool,
}

impl Division {
    /// The cost so far, which counts towards the import's work limit. `each` is the cost of evaluating the cell once.
    pub fn cost(&self, each: usize) -> usize {
        self.items + self.assumptions.decisions * each
    }

    /// Returns the branches of the requests that meet the conditions of `rule`.
    pub fn branches<'s>(
        &mut self,
        cell: &Cell<'_>,
        rule: &RuleSpec,
        decide: &dyn Fn(&Cell<'_>) -> Outcome<'s>,
    ) -> Vec<Branch<'s>> {
        self.assumptions.decisions += 1;
        self.is_partial |= self.assumptions.decisions >= MAX_DECISIONS;
        let mut outcome = decide(&Cell { assumptions: Some(&self.assumptions), ..*cell });
        let Some(field) = self.assumptions.wanted.take() else {
            if refuses(&outcome.rule) {
                outcome.closed_by.clear();
            }
            return vec![Branch { fields: Vec::new(), outcome }];
        };
        let mut narrower = rule.clone();
        let implied = field.narrow(&mut narrower);
        self.items += (field.size() + rule.clients.len()) / 4;
        self.is_partial |= implied == Some(Truth::Unknown);
        let mut assuming = |truth, rule| {
            self.assumptions.values.push((field.clone(), truth));
            let branches = self.branches(cell, rule, decide);
            self.assumptions.values.pop();
            branches
        };
        if let Some(truth) = implied {
            return assuming(truth, rule);
        }
        let (mut met, others) = (assuming(Truth::Yes, &narrower), assuming(Truth::No, rule));
        if met == others {
            for (kept, other) in met.iter_mut().zip(others) {
                kept.outcome.closed_by.extend(other.outcome.closed_by);
            }
            return met;
        }
        for branch in met.iter_mut() {
            branch.fields.insert(0, field.clone());
        }
        met.extend(others);
        met
    }
}
