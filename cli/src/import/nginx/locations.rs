//! Reads the locations of an nginx server, and selects among them as nginx does.

use holdfast_schema::config::{BackendProtocol, Scheduler};

use super::directives::{self, Levels, Script};
use super::{Scope, access, explain_rest};
use crate::import::certificates::SYSTEM_CA;
use crate::import::context::Context;
use crate::import::model::{MONITORING_REASON, Model, Pool, REWRITE_REASON, Rule};
use crate::import::routing::{self, Cell, Cells, Edit, Outcome, Test, Truth, refuses, status};
use crate::import::statement::Statement;
use crate::import::{Class, Error};

/// The directives that admit only some requests, unless their argument is `off`.
const RESTRICTIONS: [&str; 5] =
    ["auth_basic", "auth_request", "auth_jwt", "access_by_lua_file", "access_by_lua_block"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Exact,
    Prefix,
    /// A prefix with `^~`, after which no regular expression is tried.
    FinalPrefix,
    Pattern,
}

pub struct Location<'s> {
    statement: &'s Statement,
    kind: Kind,
    path: &'s str,
    test: Test,
    scripts: Vec<Script<'s>>,
    pub rules: Vec<Rule>,
    /// The statements that restrict access in a way that rules cannot reproduce, and a `proxy_pass` that changes the
    /// path.
    closed_by: Vec<&'s Statement>,
    /// The pool, or `None` if nginx serves the requests itself.
    pool: Option<usize>,
    edits: Vec<Edit>,
    pub nested: Vec<Location<'s>>,
}

/// The state that all locations of one listener share.
pub struct Reader<'r, 's> {
    pub scope: &'r Scope<'s>,
    pub model: &'r mut Model,
    pub cells: Cells,
    /// The settings and the scheduler of each location that passes requests on.
    pub forwarding: Vec<(Levels<'s>, &'s Statement, Scheduler)>,
}

impl<'s> Reader<'_, 's> {
    /// Reads the locations in a block whose settings are `levels` and whose access rules are `inherited`.
    pub fn locations(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        block: &'s Statement,
        inherited: &[Rule],
    ) -> Result<Vec<Location<'s>>, Error> {
        let mut locations = Vec::new();
        for statement in block.all("location") {
            let words = (statement.word(1), statement.word(2));
            let (kind, path) = match words {
                ("=", path) => (Kind::Exact, path),
                ("^~", path) => (Kind::FinalPrefix, path),
                (path, "") if path.starts_with('=') => (Kind::Exact, &path[1..]),
                (path, "") if path.starts_with('@') => {
                    context.explain(
                        statement,
                        Class::LeftOut,
                        "proxies have no internal redirects",
                    );
                    continue;
                }
                (path, "") if !path.starts_with(['~', '^']) => (Kind::Prefix, path),
                (_, path) => (Kind::Pattern, path),
            };
            let test = match kind {
                Kind::Exact => Test::path(path),
                Kind::Prefix | Kind::FinalPrefix => Test::prefix(path),
                Kind::Pattern if words.0 == "~*" => Test::path_pattern(path).or_similar(),
                Kind::Pattern => Test::path_pattern(path),
            };
            statement.take_first(3);
            if test.has_unknown_part() {
                let reason = "rules match only a literal path or prefix, so its requests go to another location";
                context.note(&statement.origin(), Class::LeftOut, reason);
            } else if let Some(reason) = test.approximation() {
                context.note(&statement.origin(), Class::Approximated, reason);
            }
            self.cells.add(&test);
            let levels = levels.inside(statement);
            let statements: usize = levels.blocks.iter().map(|block| block.len()).sum();
            context.spend(statement.place, statements / 4 + inherited.len() + 16)?;
            let mut rules = access::rules(context, &statement.children);
            if rules.is_empty() {
                rules = inherited.to_vec();
            }
            let mut location = Location {
                scripts: directives::scripts(context, &levels, statement, &mut self.cells),
                nested: self.locations(context, &levels, statement, &rules)?,
                closed_by: restrictions(context, &levels, statement),
                pool: None,
                edits: Vec::new(),
                statement,
                kind,
                path,
                test,
                rules,
            };
            self.content(context, &levels, &mut location)?;
            location.edits.extend(directives::added_headers(context, &levels));
            let edits = location.edits.iter().map(Edit::size).sum();
            self.cells.edits = self.cells.edits.max(edits);
            context.spend(statement.place, edits)?;
            explain_rest(context, &statement.children, true);
            locations.push(location);
        }
        Ok(locations)
    }

    /// Reads where a location sends its requests.
    fn content(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        location: &mut Location<'s>,
    ) -> Result<(), Error> {
        let block = location.statement;
        let Some(pass) =
            block.last("proxy_pass grpc_pass").filter(|_| block.last("internal").is_none())
        else {
            if let Some(statement) = block.last("stub_status") {
                context.explain(statement, Class::NotNeeded, MONITORING_REASON);
            } else if let Some(statement) = block.last("internal") {
                statement.take(0);
            } else if location.scripts.is_empty() && access::verdict(&location.rules) != Some(false)
            {
                let reason = "proxies serve no files and use only HTTP with servers, so its requests get 404";
                context.note(&block.origin(), Class::LeftOut, reason);
            }
            return Ok(());
        };
        let module = pass.keyword().trim_end_matches("_pass");
        let (scheme, rest) = pass.take(1).split_once("://").unwrap_or(("", pass.word(1)));
        let rest = rest.strip_suffix("$request_uri").unwrap_or(rest);
        let (authority, path) = match rest.starts_with("unix:") {
            true => (rest, ""),
            false => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        };
        let tls = matches!(scheme, "https" | "grpcs");
        let target = (!authority.contains('$')).then(|| {
            self.scope.target(context, pass, authority, if tls { 443 } else { 80 }, self.model)
        });
        let Some(upstream) = target.flatten() else {
            context.explain(
                pass,
                Class::LeftOut,
                "names no fixed server or upstream, so its requests get 404",
            );
            return Ok(());
        };
        if !path.is_empty() && path != location.path {
            context.note(&pass.origin(), Class::LeftOut, REWRITE_REASON);
            location.closed_by.push(pass);
        }
        let mut wanted = Pool { origin: pass.origin(), ..Default::default() };
        if module == "grpc" {
            wanted.connection.backend_protocol = BackendProtocol::Http2;
        }
        if tls {
            let setting = |name: &str| levels.last(&format!("{module}_ssl_{name}"));
            let ca = levels.is_on(&format!("{module}_ssl_verify")).then(|| {
                match setting("trusted_certificate") {
                    Some(statement) => context.authority(&statement.origin(), statement.take(1)),
                    None => context.authority(&pass.origin(), SYSTEM_CA),
                }
            });
            let sends_name = levels.is_on(&format!("{module}_ssl_server_name"));
            let host = authority.split(':').next().unwrap_or_default();
            let name = setting("name").map_or(host, |statement| statement.take(1));
            let name = Some(name).filter(|_| sends_name || ca.is_some());
            wanted.use_tls(context, ca, name);
        }
        location.pool =
            Some(self.scope.variant(context, upstream.pool, wanted.connection, self.model)?);
        location.edits = directives::proxy_headers(context, levels, module, authority);
        self.forwarding.push((levels.clone(), pass, upstream.scheduler));
        Ok(())
    }
}

/// The statements that restrict access to a location other than by the client's address.
fn restrictions<'s>(
    context: &mut Context<'_>,
    levels: &Levels<'s>,
    block: &'s Statement,
) -> Vec<&'s Statement> {
    let inherited = RESTRICTIONS.iter().filter_map(|keyword| levels.last(keyword));
    let found: Vec<_> =
        inherited.filter(|s| s.take(1) != "off").chain(block.all("limit_except")).collect();
    for statement in &found {
        let reason = "proxies admit requests only by address, client certificate, host and path";
        context.explain(statement, Class::LeftOut, reason);
    }
    found
}

impl<'s> Location<'s> {
    /// Whether the location passes requests on or answers them, so that a listener is of use.
    pub fn is_useful(&self) -> bool {
        self.pool.is_some()
            || self.scripts.iter().any(Script::answers)
            || self.nested.iter().any(Location::is_useful)
    }

    /// Whether the location keeps some requests from the servers of other locations.
    pub fn restricts(&self) -> bool {
        access::verdict(&self.rules) != Some(true)
            || self.closed_by.iter().any(|statement| !statement.keyword().ends_with("_pass"))
            || self.statement.last("internal").is_some()
            || self.scripts.iter().any(Script::restricts)
            || self.nested.iter().any(Location::restricts)
    }

    fn decide(&self, cell: &Cell<'_>, outcome: &mut Outcome<'s>) {
        if !directives::run(&self.scripts, cell, outcome) {
            match (access::verdict(&self.rules), self.pool) {
                (Some(false), _) => outcome.answer(&status(403)),
                (_, None) => outcome.answer(&status(404)),
                (verdict, Some(pool)) => {
                    outcome.forward(pool);
                    outcome.closed_by.extend(&self.closed_by);
                    outcome.closed_by.extend(verdict.is_none().then_some(self.statement));
                }
            }
        }
        let applies = |edit: &&Edit| {
            outcome.rule.group.is_some() || edit.in_response && !refuses(&outcome.rule)
        };
        let edits: Vec<_> = self.edits.iter().filter(applies).collect();
        edits.into_iter().for_each(|edit| outcome.edit(edit));
    }
}

/// Decides a cell by the location that nginx selects.
pub fn decide<'s>(locations: &[Location<'s>], cell: &Cell<'_>, outcome: &mut Outcome<'s>) {
    // nginx redirects `/a` to `/a/` if only the latter is the prefix of a location that passes requests on.
    let is_literal = |location: &&Location<'_>| location.kind != Kind::Pattern;
    let mut literal = locations.iter().filter(is_literal);
    if cell.is_exact
        && !literal.clone().any(|location| location.path == cell.path)
        && literal.any(|l| l.pool.is_some() && l.path.strip_suffix('/') == Some(cell.path))
        && let Some(redirect) = routing::redirect(301, &format!("{}/{{query}}", cell.path), true)
    {
        return outcome.answer(&redirect);
    }
    match select(locations, cell, outcome) {
        Some((location, _)) => location.decide(cell, outcome),
        None => outcome.answer(&status(404)),
    }
}

/// Returns the location of a cell, and whether the choice is final. An exact path comes first, then the first regular
/// expression, and then the longest prefix.
fn select<'l, 's>(
    locations: &'l [Location<'s>],
    cell: &Cell<'_>,
    outcome: &mut Outcome<'s>,
) -> Option<(&'l Location<'s>, bool)> {
    let mut matches = |location: &&Location<'s>| {
        let truth = location.test.at(cell);
        if truth != Truth::No && !truth.holds() && location.restricts() {
            outcome.closed_by.push(location.statement);
        }
        truth.holds()
    };
    let of_kind =
        |kinds: &'static [Kind]| locations.iter().filter(move |l| kinds.contains(&l.kind));
    if let Some(exact) = of_kind(&[Kind::Exact]).find(&mut matches) {
        return Some((exact, true));
    }
    let prefixes = of_kind(&[Kind::Prefix, Kind::FinalPrefix]).filter(&mut matches);
    let longest = prefixes.max_by_key(|location| location.path.len());
    let nested = longest.and_then(|location| select(&location.nested, cell, outcome));
    let found = nested.or(longest.map(|location| (location, false)));
    if nested.is_some_and(|(_, is_final)| is_final)
        || longest.is_some_and(|l| l.kind == Kind::FinalPrefix)
    {
        return found;
    }
    for location in of_kind(&[Kind::Pattern]) {
        match location.test.at(cell) {
            truth if truth.holds() => {
                return Some((
                    select(&location.nested, cell, outcome).map_or(location, |found| found.0),
                    true,
                ));
            }
            Truth::No => {}
            _ => outcome.closed_by.extend(location.restricts().then_some(location.statement)),
        }
    }
    found
}
