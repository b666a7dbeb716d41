//! Reads the locations of an nginx server.

use holdfast_schema::config::{BackendProtocol, RuleSpec, Scheduler};

use super::directives::{self, Levels, Script};
use super::harmless::Module;
use super::{Scope, access, corrections, headers, limits, logins, variables};
use crate::build::access::{admitted, dual_lists};
use crate::context::Context;
use crate::model::{MONITORING_REASON, Model, Pool, REWRITE_REASON, Rule, STATIC_REASON};
use crate::routing::{Cell, Cells, Edit, Field, Outcome, Rewrite, Test, Truth, refuses, status};
use crate::statement::Statement;
use crate::{Class, Error};

/// Limits how many untranslatable restrictions are listed as reasons for blocking a location's requests. This bounds
/// the work for each host and path. Further restrictions are still reported as left out of the import.
const MAX_CLOSERS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Exact,
    Prefix,
    /// A prefix with `^~`, after which no regular expression is tried.
    FinalPrefix,
    Pattern,
}

pub struct Location<'s> {
    pub statement: &'s Statement,
    pub kind: Kind,
    pub path: &'s str,
    pub test: Test,
    /// Whether nginx redirects a request for this location's path that lacks the final `/`, such as `/a` to `/a/`.
    pub attracts_parent: bool,
    scripts: Vec<Script<'s>>,
    pub rules: Vec<Rule>,
    /// The nginx statements that restrict access in a way that Holdfast rules cannot express.
    closed_by: Vec<&'s Statement>,
    /// The pool, or `None` if nginx serves the requests itself.
    pool: Option<usize>,
    /// The limits, address lists and authentication of the forwarded requests.
    settings: RuleSpec,
    zone: Option<limits::Zone>,
    max_body: &'s str,
    /// A test for the clients that `satisfy any` exempts from authentication, and the rule settings for those clients.
    exempt: Option<(Test, RuleSpec)>,
    /// How `proxy_pass` rewrites the request path.
    rewrite: Option<Rewrite<'s>>,
    edits: Vec<Edit>,
    /// See [`headers::keeps_named_hosts`].
    keeps_named_hosts: bool,
    pub nested: Vec<Location<'s>>,
}

/// The state that all locations of one listener share.
pub struct Reader<'r, 's> {
    pub scope: &'r Scope<'s>,
    pub model: &'r mut Model,
    pub cells: Cells,
    /// The settings, the `*_pass` statement and the scheduler of each location that forwards requests.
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
            let (modifier, path) = arguments(statement);
            let (kind, test) = match modifier {
                "=" => (Kind::Exact, literal(path, Test::path)),
                "" => (Kind::Prefix, literal(path, Test::prefix)),
                "^~" => (Kind::FinalPrefix, literal(path, Test::prefix)),
                "~" => (Kind::Pattern, Test::path_pattern(path).exactly()),
                "~*" => (Kind::Pattern, Test::path_regex(&format!("(?i){path}"))),
                "@" => continue,
                _ => (Kind::Pattern, Test::UNKNOWN),
            };
            statement.take_first(3);
            if test.has_unknown_part() {
                let reason =
                    "rules cannot match this path or expression, so no rule selects this location";
                context.note(&statement.origin(), Class::LeftOut, reason);
            } else if let Some(reason) = test.approximation() {
                context.note(&statement.origin(), Class::Approximated, reason);
            }
            self.cells.add(&test);
            let passes = statement
                .last("proxy_pass grpc_pass fastcgi_pass uwsgi_pass scgi_pass memcached_pass");
            let parent =
                path.strip_suffix('/').filter(|_| kind != Kind::Pattern && passes.is_some());
            parent.inspect(|parent| self.cells.add(&Test::path(parent)));
            let levels = levels.inside(statement);
            let statements: usize = levels.blocks.iter().map(|block| block.len()).sum();
            context.spend(
                statement.place,
                statements / 4 + inherited.len() + levels.restrictions.len() / 8 + 16,
            )?;
            let mut rules = access::rules(context, &statement.children);
            if rules.is_empty() {
                rules = inherited.to_vec();
            }
            let mut closed_by = levels.restrictions.clone();
            if access::verdict(&rules).is_none() {
                closed_by.extend(levels.lost_real_ip);
            }
            let mut location = Location {
                scripts: directives::scripts(context, &levels, statement, &mut self.cells),
                nested: self.locations(context, &levels, statement, &rules)?,
                attracts_parent: parent.is_some(),
                keeps_named_hosts: false,
                closed_by,
                zone: None,
                max_body: limits::max_body(&levels),
                pool: None,
                settings: RuleSpec::default(),
                exempt: None,
                rewrite: None,
                edits: Vec::new(),
                statement,
                kind,
                path,
                test,
                rules,
            };
            self.complete(context, &levels, &mut location)?;
            Module::Http.explain_rest(context, &statement.children);
            locations.push(location);
        }
        Ok(locations)
    }

    /// Builds a catch-all location if the server's own `try_files` forwards the requests that match no location.
    pub fn implicit_location(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        server: &'s Statement,
        rules: Vec<Rule>,
    ) -> Result<Option<Location<'s>>, Error> {
        if fallback(levels, server).is_none() {
            return Ok(None);
        }
        let mut location = Location {
            statement: server,
            kind: Kind::Prefix,
            path: "",
            test: true.into(),
            attracts_parent: false,
            scripts: Vec::new(),
            rules,
            closed_by: levels.restrictions.clone(),
            zone: None,
            max_body: limits::max_body(levels),
            pool: None,
            settings: RuleSpec::default(),
            exempt: None,
            rewrite: None,
            edits: Vec::new(),
            keeps_named_hosts: false,
            nested: Vec::new(),
        };
        self.complete(context, levels, &mut location)?;
        Ok(Some(location))
    }

    /// Reads the pool and the header changes of a location, from its own block or from its [`fallback`].
    fn complete(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        location: &mut Location<'s>,
    ) -> Result<(), Error> {
        let block = location.statement;
        let named = fallback(levels, block);
        let mut levels = levels.clone();
        if let Some((try_files, named)) = named {
            context.spend(named.place, named.children.len() + levels.restrictions.len())?;
            let reason = "proxies serve no files, so the servers of the named location would also receive the \
                          requests for existing files";
            context.explain(try_files, Class::LeftOut, reason);
            named.take_all();
            // Switch to the named location's settings. It inherits from the server, not from this location, and has its
            // own access rules and restrictions.
            levels.blocks.truncate(2);
            levels = levels.inside(named);
            location.closed_by.push(try_files);
            location.closed_by.extend(&levels.restrictions);
            location.closed_by.extend(named.all("if return rewrite internal limit_except"));
            if block.last("allow deny").or(named.last("allow deny")).is_some() {
                location.closed_by.extend(levels.all("deny"));
            }
        }
        self.content(context, &levels, named.map_or(block, |(_, named)| named), location)?;
        location.edits.extend(headers::added_headers(context, &levels, location.pool.is_some()));
        named.inspect(|(_, named)| Module::Http.explain_rest(context, &named.children));
        let edits =
            location.edits.iter().map(Edit::size).sum::<usize>() + location.rules.len() / 16;
        self.cells.edits = self.cells.edits.max(edits);
        context.spend(block.place, edits)
    }

    /// Reads the limits, the authentication and the address lists of a location that forwards requests.
    fn restrict(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        module: &str,
        location: &mut Location<'s>,
    ) -> Result<(), Error> {
        let lookups = levels.all("error_page").len() + levels.all("limit_req").len();
        let searched: usize = levels.blocks.iter().map(|block| block.len()).sum();
        context.spend(location.statement.place, lookups * (1 + searched / 16))?;
        let (anonymous, zone) = limits::read(context, levels, module);
        location.zone = zone.inspect(|zone| self.cells.add(&zone.counts));
        let Location { settings, closed_by, rules, .. } = location;
        settings.clone_from(&anonymous);
        logins::read(context, self, levels, settings, closed_by)?;
        let satisfy = levels.last("satisfy").filter(|statement| statement.take(1) == "any");
        if let Some(statement) = satisfy.filter(|_| *settings != anonymous) {
            let has_both =
                settings.request.basic_auth.is_some() && settings.request.forward_auth.is_some();
            // With `satisfy any`, a client skips authentication only if an `allow` rule admits it, so append `deny
            // all`.
            let allowed = admitted(&[&rules[..], &[Rule::deny_all(0)]].concat());
            let names_user = levels
                .all(&format!("{module}_set_header"))
                .iter()
                .any(|s| s.word(2).contains("remote_user"));
            match allowed.filter(|_| !has_both && !names_user && levels.lost_real_ip.is_none()) {
                Some(clients) => {
                    let test = Field::Clients(clients).test();
                    self.cells.add(&test);
                    let remove_request_headers = settings.request.forward_auth_headers.clone();
                    location.exempt =
                        Some((test, RuleSpec { remove_request_headers, ..anonymous }));
                    rules.clear();
                }
                None => context.note(
                    &statement.origin(),
                    Class::LeftOut,
                    "clients must pass all checks",
                ),
            }
        }
        let (allow, deny) = dual_lists(rules);
        (settings.allow, settings.deny) = (allow.into(), deny.into());
        Ok(())
    }

    /// Reads the directives in `block` that determine where a location's requests go.
    fn content(
        &mut self,
        context: &mut Context<'_>,
        levels: &Levels<'s>,
        block: &'s Statement,
        location: &mut Location<'s>,
    ) -> Result<(), Error> {
        let Some(pass) =
            block.last("proxy_pass grpc_pass").filter(|_| block.last("internal").is_none())
        else {
            if let Some(statement) = block.last("stub_status") {
                context.explain(statement, Class::LeftOut, MONITORING_REASON);
            } else if block.last("internal").is_some()
                && logins::is_requested(levels.blocks[1], location.path)
            {
                context.explain(block, Class::NotNeeded, "serves only `auth_request`");
            } else if let Some(statement) = block.last("internal") {
                for statement in block.all("proxy_pass grpc_pass").chain([statement]) {
                    context.explain(
                        statement,
                        Class::LeftOut,
                        "proxies have no internal redirects",
                    );
                }
            } else if location.scripts.is_empty() && access::verdict(&location.rules) != Some(false)
            {
                context.note_refusal(
                    &block.origin(),
                    format!("its requests get 404, or find no listener, because {STATIC_REASON}"),
                );
            }
            return Ok(());
        };
        let module = pass.keyword().trim_end_matches("_pass");
        // Do not resolve variables in a named location, because another location may have set them.
        let resolved = std::ptr::eq(block, location.statement)
            .then(|| variables::resolve(levels, pass.word(1)))
            .flatten();
        let url = resolved.as_deref().unwrap_or(pass.take(1));
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        let keeps_target = rest.ends_with("$request_uri");
        let rest = rest.strip_suffix("$request_uri").unwrap_or(rest);
        let (authority, path) = if rest.starts_with("unix:") {
            (rest, "")
        } else {
            rest.split_at(rest.find('/').unwrap_or(rest.len()))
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
        location.closed_by.extend(block.last("try_files"));
        // Decide whether `proxy_pass` leaves the request path unchanged. If the URL has a variable, nginx replaces the
        // whole request path with the URL's path. The request path can then change even if the URL's path equals the
        // location's prefix.
        let is_same =
            if keeps_target { path == "/" } else { resolved.is_none() && path == location.path };
        if !path.is_empty() && !is_same {
            let has_prefix = resolved.is_none() && location.kind != Kind::Pattern;
            location.rewrite = if keeps_target {
                Rewrite::new(pass, "/", &format!("{path}/"))
            } else {
                Rewrite::new(pass, location.path, path).filter(|_| has_prefix)
            };
            match &location.rewrite {
                Some(rewrite) => {
                    if !keeps_target
                        && location.kind != Kind::Exact
                        && path.ends_with('/')
                        && !location.path.ends_with('/')
                    {
                        let reason =
                            "servers receive one slash after this path, whereas nginx sends two";
                        context.note(&pass.origin(), Class::Approximated, reason);
                    }
                    rewrite.add_cells(&mut self.cells);
                    self.cells
                        .add(&Test::prefix(&format!("{}/", location.path.trim_end_matches('/'))));
                }
                None => {
                    context.note(&pass.origin(), Class::LeftOut, REWRITE_REASON);
                    location.closed_by.push(pass);
                }
            }
        }
        if module == "proxy" {
            let scripted = location.scripts.iter_mut().flat_map(|script| &mut script.rewrite);
            let mut rewrites = Vec::from_iter(scripted.chain(&mut location.rewrite));
            let statements =
                levels.all("proxy_redirect").len() + levels.all("proxy_cookie_path").len();
            context.spend(pass.place, statements * (1 + rewrites.len() / 16))?;
            corrections::read(
                context,
                levels,
                pass,
                &format!("{scheme}://{authority}"),
                &mut rewrites,
            );
        }
        self.restrict(context, levels, module, location)?;
        let mut wanted = Pool { origin: pass.origin(), ..Default::default() };
        if module == "grpc" {
            wanted.connection.backend_protocol = BackendProtocol::Http2;
        }
        if tls {
            let host = authority.split(':').next().unwrap_or_default();
            super::tls::originate(context, levels, module, host, &mut wanted);
        }
        let (timeout, length) = upstream.queue.unzip();
        (wanted.connection.queue_timeout_ms, wanted.connection.max_queued) =
            (timeout, length.flatten());
        location.pool =
            Some(self.scope.variant(context, upstream.pool, wanted.connection, self.model)?);
        location.edits = headers::proxy_headers(
            context,
            levels,
            module,
            authority,
            &location.settings.request,
            &mut location.closed_by,
        );
        // By default, nginx corrects the host in a backend's redirects. The translation gets the same effect by keeping
        // the client's `Host`. Do not keep `Host` if `proxy_pass` has variables, because nginx then corrects no
        // redirects.
        let mut rewrites = location.scripts.iter().flat_map(|script| &script.rewrite);
        location.keeps_named_hosts = resolved.is_none()
            && (location.rewrite.is_none() || rewrites.next().is_some())
            && headers::keeps_named_hosts(context, levels, pass, authority, &location.edits);
        self.forwarding.push((levels.clone(), pass, upstream.scheduler));
        Ok(())
    }
}

/// Returns a block's `try_files` statement and its fallback: the named location that forwards a request if no file
/// matches.
fn fallback<'s>(
    levels: &Levels<'s>,
    block: &'s Statement,
) -> Option<(&'s Statement, &'s Statement)> {
    let try_files = block
        .last("try_files")
        .filter(|_| block.last("proxy_pass grpc_pass internal").is_none())?;
    let name = Some(try_files.word(try_files.len() - 1)).filter(|name| name.starts_with('@'))?;
    let named = levels.blocks[1].iter().find(|s| s.keyword() == "location" && s.word(1) == name)?;
    named.last("proxy_pass grpc_pass").map(|_| (try_files, named))
}

/// Splits the arguments of `location` into modifier and path. nginx needs no space between them.
pub fn arguments(statement: &Statement) -> (&str, &str) {
    if statement.len() > 2 {
        return (statement.word(1), statement.word(2));
    }
    let word = statement.word(1);
    let modifier = ["=", "^~", "~*", "~", "@"].into_iter().find(|m| word.starts_with(m));
    word.split_at(modifier.map_or(0, str::len))
}

/// Builds the test for a location whose path is literal text.
fn literal(path: &str, test: fn(&str) -> Test) -> Test {
    match path {
        // A path with `%` has no translation. nginx decodes only the request's path, whereas Holdfast also decodes the
        // path in a rule.
        _ if path.contains('%') => Test::UNKNOWN,
        _ if path.is_empty() || path.starts_with('/') => test(path).exactly(),
        _ => false.into(),
    }
}

impl<'s> Location<'s> {
    /// Whether the location forwards or answers requests, so that it needs a listener.
    pub fn is_useful(&self) -> bool {
        self.pool.is_some()
            || self.scripts.iter().any(Script::answers)
            || self.nested.iter().any(Location::is_useful)
    }

    /// Whether this location and `other` forward the requests in `cell` identically: to the same servers, with the same
    /// path, headers and limits.
    pub fn forwards_like(&self, other: &Location<'_>, cell: &Cell<'_>) -> bool {
        let [own, others] =
            [&self.edits, &other.edits].map(|edits| edits.iter().filter(|e| !e.in_response));
        self.pool.is_some()
            && self.pool == other.pool
            && (&self.settings.request, &self.exempt, &self.rewrite)
                == (&other.settings.request, &other.exempt, &other.rewrite)
            && other.scripts.iter().all(|script| script.rewrite.is_none())
            && self.closed_by.is_empty()
            && !self.scripts.iter().any(|script| script.may_apply(cell))
            && access::verdict(&self.rules) == Some(true)
            && own.eq(others)
    }

    /// Updates `outcome` with this location's handling of the requests in `cell`. `is_named` is true if the cell's host
    /// exactly matches a `server_name` of the enclosing server.
    pub fn decide(&self, cell: &Cell<'_>, is_named: bool, outcome: &mut Outcome<'s>) {
        if !directives::run(&self.scripts, cell, outcome) {
            match (access::verdict(&self.rules), self.pool) {
                (Some(false), _) => outcome.answer(&status(403)),
                (_, None) => outcome.answer(&status(404)),
                (verdict, Some(pool)) => {
                    let exempt =
                        self.exempt.as_ref().filter(|(test, _)| test.at(cell) == Truth::Yes);
                    outcome
                        .rule
                        .clone_from(exempt.map_or(&self.settings, |(_, settings)| settings));
                    match self.zone.as_ref().filter(|zone| zone.counts.at(cell) != Truth::No) {
                        Some(zone) => outcome.counter = Some(zone.counter),
                        None => outcome.remove_rate(),
                    }
                    // The rule needs no address lists, because the location's access rules either admit all clients or
                    // have been moved to the listener.
                    if verdict.is_some() {
                        (outcome.rule.allow, outcome.rule.deny) = Default::default();
                    }
                    // Prefer the result of a `rewrite` directive, because nginx then ignores the path in `proxy_pass`.
                    outcome.rewrite = outcome.rewrite.take().or_else(|| self.rewrite.clone());
                    outcome.forward(pool);
                    outcome.closed_by.extend(self.closed_by.iter().take(MAX_CLOSERS));
                }
            }
        }
        self.finish(is_named, outcome);
    }

    /// Adds the settings that apply whether the location forwards, redirects or sends a fixed response.
    pub fn finish(&self, is_named: bool, outcome: &mut Outcome<'s>) {
        outcome.rule.request.max_body.get_or_insert_with(|| self.max_body.to_owned());
        let is_corrected =
            outcome.rewrite.as_ref().is_some_and(|r| r.corrects.contains("backend-urls"));
        let keeps_host = is_named && self.keeps_named_hosts && !is_corrected;
        let applies = |edit: &&Edit| {
            if edit.in_response {
                !refuses(&outcome.rule)
            } else {
                outcome.rule.group.is_some()
                    && !(keeps_host && edit.name.eq_ignore_ascii_case("host"))
            }
        };
        let edits: Vec<_> = self.edits.iter().filter(applies).collect();
        for edit in edits {
            outcome.edit(edit);
        }
    }
}
