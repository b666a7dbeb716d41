//! Translates the rules of a proxy that refuse, redirect, answer or change HTTP requests and responses.

use std::collections::{BTreeSet, HashMap};

use holdfast_schema::config::{RequestOptions, RuleSpec};

use super::conditions::{self, Acls, Assumed, Condition, Facts};
use super::guards::{self, Guard};
use super::harmless;
use crate::context::Context;
use crate::model::{
    COOKIE_REASON, CREDENTIAL_REASON, FORGEABLE_REASON, FORWARDED_REASON, HEADER_REASON,
    REWRITE_REASON, UNKNOWN_CAUSE,
};
use crate::routing::patterns::literal_start;
use crate::routing::{self, Cell, Cells, Counter, Edit, Outcome, Rewrite, Test, Truth, status};
use crate::statement::{Place, Statement, is_one_of};
use crate::{Class, Error};

/// The keywords and first arguments of each set of request rules, in the order in which haproxy applies the sets.
const REQUEST_SETS: [(&str, &str); 9] = [
    ("tcp-request", "connection"),
    ("tcp-request", "session"),
    ("tcp-request", "content"),
    ("monitor-uri", "*"),
    ("block", "*"),
    ("http-request", "*"),
    ("stats", "*"),
    ("req*", "*"),
    ("redirect", "*"),
];
pub const RESPONSE_SET: &str = "http-response http-after-response rsp*";

/// The default URI of the statistics page. Any `stats` statement enables the page, even without `stats uri`.
const STATS_URI: &str = "/haproxy?stats";

enum Action<'s> {
    /// Skips the remaining rules of the set.
    Allow,
    Answer(Box<RuleSpec>),
    /// An action that may refuse the request, and that has no equivalent.
    Close,
    /// A rewrite, and the test for the paths that it changes.
    Rewrite(Test, Rewrite<'s>),
    /// The rule settings into which a [`Guard`] is translated.
    Guard(Box<RequestOptions>, Option<Counter>),
    Edit(Edit),
}

struct Step<'s> {
    statement: &'s Statement,
    test: Test,
    action: Action<'s>,
}

impl Step<'_> {
    fn restricts(&self) -> bool {
        match &self.action {
            Action::Answer(_) | Action::Close | Action::Rewrite(..) => true,
            Action::Guard(options, _) => options.rate().is_none(),
            Action::Allow | Action::Edit(_) => false,
        }
    }
}

/// The rules of one proxy.
pub struct Steps<'s> {
    requests: Vec<Vec<Step<'s>>>,
    responses: Vec<Step<'s>>,
    after_responses: Vec<Step<'s>>,
}

impl<'s> Steps<'s> {
    /// Reads the rules of a proxy's sections. `in_lists` identifies the rules that have already been translated into
    /// listener settings.
    pub fn read(
        context: &mut Context<'_>,
        sections: &[&'s Statement],
        tables: &HashMap<&str, &'s Statement>,
        facts: Facts,
        in_lists: &BTreeSet<Place>,
        cells: &mut Cells,
    ) -> Result<Steps<'s>, Error> {
        let acls = Acls::new(sections, facts);
        let mut read =
            |(keywords, arguments): (&'static str, &str)| -> Result<Vec<Step<'s>>, Error> {
                let mut steps = Vec::new();
                let all = sections.iter().flat_map(|section| rules(section, keywords));
                for statement in all.filter(|statement| is_one_of(statement.word(1), arguments)) {
                    let is_for_frontend =
                        keywords == "monitor-uri" || matches!(arguments, "connection" | "session");
                    if facts.is_backend && is_for_frontend {
                        continue;
                    }
                    let is_listed = in_lists.contains(&statement.place);
                    if is_listed && statement.word(1) != "allow" && statement.word(2) != "accept" {
                        continue;
                    }
                    let Some(action) = action(context, statement, facts) else { continue };
                    let guard = guards::find(context, sections, tables, &acls, statement);
                    let condition = match uri_test(statement) {
                        Some(test) => Condition { test, counts: false },
                        None => {
                            acls.assuming(context, statement, guard.as_ref().map(|g| g.passing))?
                        }
                    };
                    if !is_listed {
                        condition.note(context, statement);
                    }
                    statement.take(0);
                    (conditions::start(statement)..statement.len())
                        .for_each(|at| _ = statement.take(at));
                    cells.add(&condition.test);
                    let mut test = condition.test;
                    match &action {
                        Action::Edit(edit) => cells.edits += edit.size(),
                        Action::Rewrite(paths, rewrite) => {
                            cells.add(paths);
                            rewrite.add_cells(cells);
                            test = Test::All(vec![test, paths.clone()]);
                        }
                        _ => {}
                    }
                    steps.push(Step { statement, test, action });
                    // A guard is a test of a password, a body size or a request rate. To find the requests that it
                    // applies to, evaluate the rule's condition as if that test had failed.
                    if let Some(Guard { passing, options, counter }) = guard {
                        let failing = Assumed { holds: !passing.holds, ..passing };
                        let test = acls.assuming(context, statement, Some(failing))?.test;
                        steps.push(Step {
                            statement,
                            test,
                            action: Action::Guard(options.into(), counter),
                        });
                    }
                }
                let last_restriction = steps.iter().rposition(Step::restricts).unwrap_or(0);
                for step in steps[..last_restriction]
                    .iter()
                    .filter(|s| in_lists.contains(&s.statement.place) && s.test.has_unknown_part())
                {
                    let reason =
                        "does not exempt its clients from the later rules on hosts and paths";
                    context.note(&step.statement.origin(), Class::LeftOut, reason);
                }
                Ok(steps)
            };
        let requests = REQUEST_SETS.into_iter().map(&mut read).collect::<Result<_, _>>()?;
        Ok(Steps {
            requests,
            responses: read(("http-response rsp*", "*"))?,
            after_responses: read(("http-after-response", "*"))?,
        })
    }

    /// Whether the rules may refuse a request or change its path.
    pub fn restricts(&self) -> bool {
        self.requests.iter().flatten().any(Step::restricts)
    }

    /// Applies the request rules to a cell. Returns true if a rule answers the requests.
    pub fn request(&self, cell: &Cell<'_>, outcome: &mut Outcome<'s>) -> bool {
        self.requests.iter().any(|steps| run(steps, cell, outcome))
    }

    pub fn response(&self, cell: &Cell<'_>, outcome: &mut Outcome<'s>) {
        run(&self.responses, cell, outcome);
    }

    /// Applies the `http-after-response` rules, which also affect the responses that haproxy generates itself.
    pub fn after_response(&self, cell: &Cell<'_>, outcome: &mut Outcome<'s>) {
        run(&self.after_responses, cell, outcome);
    }
}

/// Returns the statements in `section` that begin with one of `keywords`. For the keyword `stats`, at most one
/// statement is returned.
fn rules<'s>(section: &'s Statement, keywords: &'s str) -> Vec<&'s Statement> {
    if keywords != "stats" {
        return section.all(keywords).collect();
    }
    let with_uri = section.all(keywords).rfind(|statement| statement.word(1) == "uri");
    Vec::from_iter(with_uri.or(section.all(keywords).next()))
}

/// Returns a test that matches the requests for haproxy's own `monitor-uri` or `stats` page.
fn uri_test(statement: &Statement) -> Option<Test> {
    let uri = match (statement.keyword(), statement.word(1)) {
        ("monitor-uri", uri) => uri,
        ("stats", "uri") => statement.word(2),
        ("stats", _) => STATS_URI,
        _ => return None,
    };
    Some(match uri.split_once('?') {
        Some((path, _)) => Test::All(vec![Test::path(path), Test::UNKNOWN]),
        None if statement.keyword() == "stats" => Test::prefix(uri).exactly(),
        None => Test::path(uri),
    })
}

/// Whether a text uses `{host}` or `{path}` after an earlier rule has changed that value. Holdfast's variables always
/// hold the values of the client's original request.
fn is_outdated(text: &Option<String>, outcome: &Outcome<'_>) -> bool {
    let has = |variable| text.as_ref().is_some_and(|text| text.contains(variable));
    has("{host}") && outcome.edits("host") || has("{path}") && outcome.rewrite.is_some()
}

/// Applies one set of rules. Returns true if a rule answers the requests.
fn run<'s>(steps: &[Step<'s>], cell: &Cell<'_>, outcome: &mut Outcome<'s>) -> bool {
    for (index, step) in steps.iter().enumerate() {
        let truth = step.test.after(outcome, cell);
        match &step.action {
            _ if truth == Truth::No => {}
            Action::Allow if truth.holds() => {
                if truth != Truth::Yes && steps[index..].iter().any(Step::restricts) {
                    outcome.closed_by.push(step.statement);
                }
                return false;
            }
            // This `allow` may let only some of the requests in `cell` skip a later rewrite. The translation must treat
            // all requests in `cell` alike, so deny them all.
            Action::Allow
                if steps[index..].iter().any(|s| matches!(s.action, Action::Rewrite(..))) =>
            {
                outcome.closed_by.push(step.statement)
            }
            Action::Answer(answer) if is_outdated(&answer.redirect, outcome) => {
                outcome.closed_by.push(step.statement)
            }
            Action::Edit(edit) if is_outdated(&edit.value, outcome) => {
                outcome.closed_by.push(step.statement)
            }
            Action::Rewrite(_, rewrite) if truth == Truth::Yes => {
                outcome.rewrite = Some(rewrite.clone())
            }
            Action::Guard(options, counter) => {
                let is_applied = truth.holds() && guards::apply(options, *counter, outcome);
                outcome
                    .closed_by
                    .extend((!is_applied && step.restricts()).then_some(step.statement));
            }
            Action::Answer(answer) if truth.holds() => {
                outcome.answer(answer);
                return true;
            }
            Action::Answer(_) | Action::Close | Action::Rewrite(..) => {
                outcome.closed_by.push(step.statement)
            }
            Action::Edit(edit) if truth.holds() => outcome.edit(edit),
            // It is unknown whether this edit applies, so remove the header instead. Servers may trust the header, and
            // clients could otherwise forge it.
            Action::Edit(edit) if truth == Truth::Unknown && !edit.in_response => {
                match Edit::new(false, &edit.name, None)
                    .filter(|_| !edit.name.eq_ignore_ascii_case("host"))
                {
                    Some(removal) => outcome.edit(&removal),
                    None => outcome.closed_by.push(step.statement),
                }
            }
            _ => {}
        }
    }
    false
}

/// Translates the action of a rule. Returns `None` for a harmless action that has no translation.
fn action<'s>(context: &mut Context<'_>, rule: &'s Statement, facts: Facts) -> Option<Action<'s>> {
    let (keyword, end) = (rule.keyword(), conditions::start(rule));
    let in_response = is_one_of(keyword, RESPONSE_SET);
    let at = match keyword {
        "tcp-request" => 2,
        "http-request" | "http-response" | "http-after-response" => 1,
        _ => 0,
    };
    let option = |name: &str| (at + 1..end).find(|index| rule.word(*index) == name);
    let code =
        |name: &str| option(name).and_then(|at| rule.option(at, |code| code.parse::<u16>().ok()));
    let mut close = |reason: &str| {
        context.explain(rule, Class::LeftOut, reason);
        Some(Action::Close)
    };
    let action = match rule.word(at) {
        "accept" | "allow" => Action::Allow,
        "deny" | "block" | "tarpit" | "reject" | "silent-drop" if !in_response => {
            let code =
                code("deny_status").or(code("status")).filter(|code| (400..600).contains(code));
            if !matches!(rule.word(at), "deny" | "block") && keyword != "tcp-request" {
                context.note(&rule.origin(), Class::Approximated, "became a fixed response");
            }
            Action::Answer(status(code.unwrap_or(403)).into())
        }
        "auth" => Action::Close,
        "set-path" | "set-pathq" | "set-uri" | "replace-path" | "replace-pathq" | "replace-uri" => {
            let Some((paths, rewrite)) = rewrite(rule) else { return close(REWRITE_REASON) };
            rule.take_all();
            Action::Rewrite(paths, rewrite)
        }
        "reqrep" if request_line_rewrite(rule).is_some() => {
            let (paths, rewrite) = request_line_rewrite(rule)?;
            rule.take_all();
            Action::Rewrite(paths, rewrite)
        }
        "monitor-uri" => {
            rule.take(1);
            Action::Answer(status(200).into())
        }
        "stats" => {
            let reason = if uri_test(rule).is_some_and(|test| test.has_unknown_part()) {
                "there is no statistics page"
            } else {
                "there is no statistics page, so these requests receive 404"
            };
            context.explain(rule, Class::NotNeeded, reason);
            Action::Answer(status(404).into())
        }
        "redirect" | "return" => {
            let text = |name: &str| option(name).and_then(|at| rule.option(at, Some));
            let answer = match rule.word(at) {
                "redirect" => redirect(rule, at + 1, code("code"), option("drop-query"), facts),
                _ => routing::response(
                    code("status").unwrap_or(200),
                    text("string"),
                    text("content-type"),
                ),
            };
            match answer.filter(|_| !in_response) {
                Some(answer) => Action::Answer(answer.into()),
                None => return close("its target or status has no equivalent"),
            }
        }
        name @ ("set-header" | "add-header" | "del-header")
            if end <= at + 2 + usize::from(name != "del-header") =>
        {
            let value = (name != "del-header").then(|| rule.word(at + 2));
            edit(context, rule, facts, in_response, rule.word(at + 1), value)?
        }
        "reqadd" | "rspadd" => {
            let (name, value) = rule.word(1).split_once(':')?;
            edit(context, rule, facts, in_response, name, Some(value.trim()))?
        }
        "reqdel" | "reqidel" | "rspdel" | "rspidel" if deleted_header(rule).is_some() => {
            edit(context, rule, facts, in_response, deleted_header(rule)?, None)?
        }
        name if is_one_of(name, harmless::ACTIONS) => return None,
        name if in_response && is_one_of(name, harmless::RESPONSE_ACTIONS) => return None,
        _ => return close(&format!("has no equivalent, and {UNKNOWN_CAUSE}")),
    };
    rule.take_first(at + 1);
    Some(action)
}

/// Translates a rule that adds, removes or replaces a prefix of the path.
fn rewrite(rule: &Statement) -> Option<(Test, Rewrite<'_>)> {
    let value = rule.word(2);
    let rewrite = match (rule.word(1), value.strip_suffix("%[path]")) {
        ("replace-path", _) => return Rewrite::of_pattern(rule, value, rule.word(3), '\\'),
        ("set-path", Some(prefix)) => Rewrite::new(rule, "/", &format!("{prefix}/"))?,
        ("set-path", None) => {
            let arguments = value.strip_prefix("%[path,regsub(^")?.strip_suffix(")]")?;
            let (from, rest) = literal_start(arguments);
            let to =
                rest.strip_prefix(',').or(rest.strip_prefix("/?,").filter(|to| to.ends_with('/')));
            Rewrite::new(rule, &from, to.filter(|to| !to.contains([',', ')', '"', '\'']))?)?
        }
        _ => return None,
    };
    Some((rewrite.test(), rewrite))
}

/// Translates a `reqrep` that keeps the method and replaces a prefix of the path.
fn request_line_rewrite(rule: &Statement) -> Option<(Test, Rewrite<'_>)> {
    let mut methods = ["^([^ :]*) ", "^([^ ]*) "].into_iter();
    let path = methods.find_map(|method| rule.word(1).strip_prefix(method))?;
    let target = rule.word(2).strip_prefix(r"\1 ")?.strip_suffix(r"\2")?;
    Rewrite::of_pattern(rule, &format!("^{path}"), &format!(r"{target}\1"), '\\')
}

/// Translates a text in haproxy's log format.
fn template(text: &str, facts: Facts) -> Option<String> {
    let port = facts.port.map_or("{port}".to_owned(), |port| port.to_string());
    let known = [
        ("[src]", "{client}"),
        ("ci", "{client}"),
        ("[src_port]", "{client-port}"),
        ("cp", "{client-port}"),
        ("[dst_port]", &port),
        ("fp", &port),
        ("[hdr(host)]", "{host}"),
        ("[req.hdr(host)]", "{host}"),
        ("[hdr(Host)]", "{host}"),
        ("[req.hdr(Host)]", "{host}"),
        ("[capture.req.uri]", "{path}{query}"),
        ("[pathq]", "{path}{query}"),
        ("[path]", "{path}"),
        ("[ssl_fc]", if facts.is_https() { "1" } else { "0" }),
        ("[ssl_fc,iif(https,http)]", if facts.is_https() { "https" } else { "http" }),
        ("[ssl_c_der,base64]", "{certificate}"),
        ("[unique-id]", "{request-id}"),
        ("ID", "{request-id}"),
    ];
    routing::template(text, '%', &known)
}

/// The header that a rule such as `reqidel ^Name:` removes.
fn deleted_header(rule: &Statement) -> Option<&str> {
    let name = rule.word(1).strip_prefix('^')?.trim_end_matches(".*").trim_end_matches([':', ' ']);
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-').then_some(name)
}

/// Translates `location URL`, `prefix URL` or `scheme NAME` at word `at`.
fn redirect(
    rule: &Statement,
    at: usize,
    code: Option<u16>,
    drop_query: Option<usize>,
    facts: Facts,
) -> Option<RuleSpec> {
    let at = (at..rule.len()).find(|at| is_one_of(rule.word(*at), "location prefix scheme"))?;
    let text = rule.option(at, Some).filter(|text| !text.contains(['{', '}']))?;
    // If the target is not a valid template, use it literally, because a `%` may begin a percent-encoded character
    // instead of a variable.
    let text = template(text, facts).unwrap_or_else(|| text.to_owned());
    let query = drop_query.map_or("{query}", |at| &rule.take(at)[..0]);
    let target = match (rule.word(at), text.as_str()) {
        ("location", _) => text,
        ("scheme", scheme) => format!("{scheme}://{{host}}{{path}}{query}"),
        (_, prefix) => format!("{prefix}{{path}}{query}"),
    };
    routing::redirect(code.unwrap_or(302), &target, facts.is_https())
}

/// Translates the change of a header. `value` is in haproxy's log format.
fn edit(
    context: &mut Context<'_>,
    rule: &Statement,
    facts: Facts,
    in_response: bool,
    name: &str,
    value: Option<&str>,
) -> Option<Action<'static>> {
    let scheme = if facts.is_https() { "https" } else { "http" };
    let is_automatic = match (name.to_ascii_lowercase().as_str(), value.unwrap_or_default()) {
        ("x-forwarded-for", "%[src]" | "%ci") => true,
        ("x-forwarded-proto", value) => value == scheme || value.starts_with("%[ssl_fc,iif("),
        ("x-forwarded-host", value) => value.to_ascii_lowercase().ends_with("hdr(host)]"),
        _ => false,
    };
    if is_automatic && !in_response {
        context.explain(rule, Class::NotNeeded, FORWARDED_REASON);
        return None;
    }
    let adds = rule.words_from(0).take(2).any(|word| word.contains("add"));
    if adds && in_response && name.eq_ignore_ascii_case("set-cookie") {
        context.explain(rule, Class::LeftOut, COOKIE_REASON);
        return None;
    }
    let exact = match value.map(|value| template(value, facts)) {
        Some(None) => None,
        value => Edit::new(in_response, name, value.flatten().as_deref()),
    };
    // If a change of `Host` has no exact translation, block the requests that the rule matches. Ignoring the change is
    // unsafe, because `Host` selects the server's virtual host
    // and later rules may test it.
    if exact.is_none() && !in_response && name.eq_ignore_ascii_case("host") {
        context.explain(rule, Class::LeftOut, HEADER_REASON);
        return Some(Action::Close);
    }
    let removal = Edit::new(false, name, None).filter(|_| !in_response);
    match (&exact, &removal) {
        (Some(_), _) if value.is_some() && name.eq_ignore_ascii_case("authorization") => {
            context.explain(rule, Class::Approximated, CREDENTIAL_REASON);
        }
        (Some(_), _) if adds => {
            context.explain(rule, Class::Approximated, "replaces an existing header of this name");
        }
        (Some(_), _) => rule.take_all(),
        (None, Some(_)) => context.explain(rule, Class::LeftOut, FORGEABLE_REASON),
        (None, None) => context.explain(rule, Class::LeftOut, HEADER_REASON),
    }
    exact.or(removal).map(Action::Edit)
}
