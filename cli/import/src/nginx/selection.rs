//! Selects the server and the location that nginx would use for a *cell*, the requests that match one host and path.
//!
//! A *rival* is a server name or location that Holdfast's rules cannot express, but that nginx may select for some
//! requests of a cell. If a cell has a rival, the importer blocks the cell's requests. The exception is a rival that
//! handles them exactly like the selected location.

use std::collections::HashSet;

use super::directives::{self, Levels, Script};
use super::locations::{Kind, Location};
use crate::Class;
use crate::context::Context;
use crate::routing::patterns::{escape, portable};
use crate::routing::{self, Cell, Edit, Field, Outcome, Test, Truth, status};
use crate::statement::Statement;

pub struct Server<'s> {
    pub block: &'s Statement,
    pub levels: Levels<'s>,
    pub names: Names<'s>,
    pub scripts: Vec<Script<'s>>,
    /// The header edits for the responses that `scripts` produce.
    pub edits: Vec<Edit>,
    pub max_body: &'s str,
    pub locations: Vec<Location<'s>>,
    /// The server's `ssl_verify_client`, if the listener does not refuse the same clients by itself.
    pub certificate_test: Option<&'s Statement>,
}

/// The names of a server.
#[derive(Default)]
pub struct Names<'s> {
    pub tests: Vec<Test>,
    /// The names that are regular expressions or end in `.*`, each with its rank. The lowest rank takes precedence.
    pub patterns: Vec<(usize, Test)>,
    /// The server names that Holdfast's rules cannot express.
    pub others: Vec<&'s str>,
}

impl<'s> Names<'s> {
    /// Reads a server's names. `taken` holds the names that earlier servers on the same address already use, which
    /// nginx ignores here.
    pub fn read(
        context: &mut Context<'_>,
        block: &'s Statement,
        taken: &mut HashSet<String>,
    ) -> Names<'s> {
        let mut names = Names::default();
        for statement in block.all("server_name") {
            statement.take_all();
            for name in statement.words_from(1).filter(|name| !matches!(*name, "_" | "")) {
                let patterns = match name.strip_prefix('.') {
                    Some(domain) => vec![domain.to_owned(), format!("*{name}")],
                    None => vec![name.to_owned()],
                };
                let tests: Vec<_> = patterns.iter().map(|pattern| Test::host(pattern)).collect();
                if let Some(pattern) = pattern(name) {
                    names.patterns.push(pattern);
                } else if tests.contains(&Test::UNKNOWN) {
                    let reason = "rules cannot match this name";
                    context.note(&statement.origin(), Class::LeftOut, reason);
                    names.others.push(name);
                } else if patterns.iter().all(|pattern| taken.insert(pattern.to_ascii_lowercase()))
                {
                    names.tests.extend(tests);
                }
            }
        }
        names
    }

    /// The names, if all of them are exact.
    pub fn exact(&self) -> Option<Vec<String>> {
        let name =
            |test: &Test| if let Test::Host(name) = test { Some(name.clone()) } else { None };
        (self.others.is_empty() && self.patterns.is_empty())
            .then(|| self.tests.iter().map(name).collect())?
    }

    /// Whether nginx may select this server by one of its untranslated names. `matched` is the translated name that
    /// matches the request, or `None` if the request would go to the default server.
    fn may_outrank(&self, matched: Option<&Test>) -> bool {
        match matched {
            None => !self.others.is_empty(),
            Some(Test::Subdomain(suffix)) => {
                self.others.iter().any(|name| !name.starts_with('~') && name.ends_with(suffix))
            }
            Some(_) => false,
        }
    }
}

/// Translates a name such as `www.*` or `~^www\d+\.`, and ranks it.
fn pattern(name: &str) -> Option<(usize, Test)> {
    let (rank, regex) = match (name.strip_prefix('~'), name.strip_suffix(".*")) {
        (Some(regex), _) if regex.contains(char::is_uppercase) => {
            (usize::MAX, format!("(?i){}", portable(regex, "$")?))
        }
        (Some(regex), _) => (usize::MAX, portable(regex, "$")?),
        (None, Some(start)) if !start.contains('*') => {
            (usize::MAX - name.len(), format!(r"^{}\.", escape(&start.to_ascii_lowercase())))
        }
        _ => return None,
    };
    Some((rank, Field::HostPattern(regex).test())).filter(|(_, test)| *test != Test::UNKNOWN)
}

/// Finds the server whose pattern nginx would select. The error is a server whose pattern cannot be decided.
fn by_pattern<'a, 's>(
    servers: &'a [Server<'s>],
    cell: &Cell<'_>,
) -> Option<Result<&'a Server<'s>, &'a Server<'s>>> {
    let all = servers.iter().flat_map(|s| s.names.patterns.iter().map(move |pattern| (pattern, s)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|((rank, _), _)| *rank);
    all.into_iter().find_map(|((_, test), server)| match test.at(cell) {
        Truth::Unknown => Some(Err(server)),
        truth => truth.holds().then_some(Ok(server)),
    })
}

/// Decides a cell's outcome. nginx selects the server by exact name, then by longest wildcard, then by pattern, and then
/// the default server.
pub fn decide<'s>(servers: &[Server<'s>], default: usize, cell: &Cell<'_>) -> Outcome<'s> {
    let names =
        servers.iter().flat_map(|server| server.names.tests.iter().map(move |name| (name, server)));
    let matched =
        names.filter(|(name, _)| name.at(cell).holds()).max_by_key(|(name, _)| name.specificity());
    let name = matched.map(|(name, _)| name);
    let found = matched.map(|(_, server)| Ok(server)).or_else(|| by_pattern(servers, cell));
    let server = found.and_then(Result::ok).unwrap_or(&servers[default]);
    let mut outcome = Outcome { certificate_test: server.certificate_test, ..Default::default() };
    outcome.closed_by.extend(found.and_then(Result::err).map(|undecided| undecided.block));
    let (mut selected, mut rivals) = (None, Vec::new());
    if !directives::run(&server.scripts, cell, &mut outcome) {
        match select(&server.locations, cell, &mut rivals).0 {
            Choice::Location(location) => {
                location.decide(cell, matches!(name, Some(Test::Host(_))), &mut outcome);
                selected = Some(location);
            }
            Choice::AddSlash(location) => {
                let redirect = routing::redirect(301, &format!("{}/{{query}}", cell.path), true);
                outcome.answer(&redirect.unwrap_or(status(404)));
                location.finish(false, &mut outcome);
            }
            Choice::Nothing => {
                outcome.answer(&status(404));
                outcome.rule.request.max_body = Some(server.max_body.to_owned());
            }
        }
    } else if !routing::refuses(&outcome.rule) {
        server.edits.iter().for_each(|edit| outcome.edit(edit));
    }
    let is_alike =
        |rival: &Location<'_>| selected.is_some_and(|location| rival.forwards_like(location, cell));
    outcome
        .closed_by
        .extend(rivals.into_iter().filter(|rival| !is_alike(rival)).map(|rival| rival.statement));
    for rival in servers
        .iter()
        .filter(|other| !std::ptr::eq(*other, server) && other.names.may_outrank(name))
    {
        let mut locations = Vec::new();
        let choice = select(&rival.locations, cell, &mut locations).0;
        if rival.certificate_test.is_some()
            || rival.scripts.iter().any(|script| script.may_apply(cell))
            || !matches!(choice, Choice::Location(location) if is_alike(location))
            || !locations.into_iter().all(is_alike)
        {
            outcome.closed_by.push(rival.block);
        }
    }
    // A redirect exposes neither a backend nor any content, so the rule need not deny requests.
    if outcome.rule.redirect.is_some() {
        outcome.closed_by.clear();
    }
    outcome
}

#[derive(Clone, Copy)]
enum Choice<'l, 's> {
    Location(&'l Location<'s>),
    /// A redirect from `/a` to `/a/`.
    AddSlash(&'l Location<'s>),
    Nothing,
}

/// Selects the location for a cell. An exact path takes precedence, then the first matching regular expression, and
/// then the longest prefix. Also returns whether the choice is final, which means that the regular expressions of
/// enclosing blocks cannot override it.
fn select<'l, 's>(
    locations: &'l [Location<'s>],
    cell: &Cell<'_>,
    rivals: &mut Vec<&'l Location<'s>>,
) -> (Choice<'l, 's>, bool) {
    let holds = |location: &&Location<'_>| location.test.at(cell).holds();
    let literals = || locations.iter().filter(|location| location.kind != Kind::Pattern);
    if let Some(exact) = literals().filter(holds).find(|location| location.kind == Kind::Exact) {
        return (Choice::Location(exact), true);
    }
    if cell.is_exact
        && !literals().any(|location| location.path == cell.path)
        && let Some(location) =
            literals().find(|l| l.attracts_parent && l.path.strip_suffix('/') == Some(cell.path))
    {
        return (Choice::AddSlash(location), true);
    }
    let longest = literals().filter(holds).max_by_key(|location| location.path.len());
    let before = rivals.len();
    let is_longer = |other: &&Location<'_>| longest.is_none_or(|l| other.path.starts_with(l.path));
    literals().filter(is_longer).filter(|l| !holds(l)).for_each(|l| add_rivals(l, cell, rivals));
    let has_rival_prefix = rivals.len() > before;

    let (found, is_final) = match longest.map(|outer| (outer, select(&outer.nested, cell, rivals)))
    {
        Some((outer, (Choice::Nothing, _))) => (Choice::Location(outer), false),
        Some((_, nested)) => nested,
        None => (Choice::Nothing, false),
    };
    let patterns = locations.iter().filter(|location| location.kind == Kind::Pattern);
    if is_final || longest.is_some_and(|location| location.kind == Kind::FinalPrefix) {
        // For a request that matches a rival location, nginx would go on to try the regular expressions. Their
        // locations are therefore rivals too.
        if has_rival_prefix || is_final && rivals.len() > before {
            patterns.for_each(|location| add_rivals(location, cell, rivals));
        }
        return (found, is_final);
    }
    for location in patterns {
        if holds(&location) {
            return match select(&location.nested, cell, rivals).0 {
                Choice::Nothing => (Choice::Location(location), true),
                nested => (nested, true),
            };
        }
        add_rivals(location, cell, rivals);
    }
    (found, false)
}

/// Adds a location and its nested locations to `rivals`, if they may match requests of the cell.
fn add_rivals<'l, 's>(
    location: &'l Location<'s>,
    cell: &Cell<'_>,
    rivals: &mut Vec<&'l Location<'s>>,
) {
    if location.test.at(cell) != Truth::No {
        rivals.push(location);
        location.nested.iter().for_each(|nested| add_rivals(nested, cell, rivals));
    }
}
