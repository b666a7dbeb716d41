//! Translates the rules of a proxy that refuse, redirect, answer or change HTTP requests and responses.

use std::collections::BTreeSet;

use holdfast_schema::config::{RuleSpec, split_header};

use super::conditions::{self, Acls, Condition, Facts};
use super::harmless;
use crate::context::Context;
use crate::model::{
    CREDENTIAL_REASON, FORGEABLE_REASON, FORWARDED_REASON, HEADER_REASON, REWRITE_REASON,
    UNKNOWN_CAUSE,
};
use crate::routing::{self, Cell, Cells, Edit, Outcome, Test, Truth, status};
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
const RESPONSE_SET: &str = "http-response http-after-response rsp*";

/// The URI of the statistics page, which every `stats` statement enables, in a section without `stats uri`.
const STATS_URI: &str = "/haproxy?stats";

enum Action {
    /// Skips the remaining rules of the set.
    Allow,
    Answer(Box<RuleSpec>),
    /// An action that may refuse the request, and that has no equivalent.
    Close,
    /// A path rewrite. Without it, clients may reach other resources on the servers.
    Rewrite,
    Edit(Edit),
}

struct Step<'s> {
    statement: &'s Statement,
    test: Test,
    action: Action,
}

impl Step<'_> {
    fn restricts(&self) -> bool {
        match &self.action {
            Action::Answer(_) | Action::Close => true,
            Action::Allow | Action::Rewrite | Action::Edit(_) => false,
        }
    }
}

/// The rules of one proxy.
pub struct Steps<'s> {
    requests: Vec<Vec<Step<'s>>>,
    responses: Vec<Step<'s>>,
}

impl<'s> Steps<'s> {
    /// Reads the rules of a proxy's sections. `in_lists` identifies the rules that already became keys of the listener.
    pub fn read(
        context: &mut Context<'_>,
        sections: &[&'s Statement],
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
                    let Some(action) = action(context, statement, facts) else { continue };
                    let is_listed = in_lists.contains(&statement.place);
                    if is_listed && !matches!(action, Action::Allow) {
                        continue;
                    }
                    let condition = match uri_test(statement) {
                        Some(test) => Condition { test, counts: false },
                        None => acls.condition(context, statement)?,
                    };
                    if !is_listed {
                        condition.note(context, statement);
                    }
                    statement.take(0);
                    (conditions::start(statement)..statement.len())
                        .for_each(|at| _ = statement.take(at));
                    cells.add(&condition.test);
                    if let Action::Edit(edit) = &action {
                        cells.edits += edit.size();
                    }
                    steps.push(Step { statement, test: condition.test, action });
                }
                let last_restriction = steps.iter().rposition(Step::restricts).unwrap_or(0);
                for step in steps[..last_restriction]
                    .iter()
                    .filter(|s| in_lists.contains(&s.statement.place))
                {
                    let reason =
                        "does not exempt its clients from the later rules on hosts and paths";
                    context.note(&step.statement.origin(), Class::LeftOut, reason);
                }
                Ok(steps)
            };
        let requests = REQUEST_SETS.into_iter().map(&mut read).collect::<Result<_, _>>()?;
        Ok(Steps { requests, responses: read((RESPONSE_SET, "*"))? })
    }

    /// Whether the rules may refuse a request.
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
}

/// Returns a section's rules with one of the keywords. Of several `stats` statements, only one is returned.
fn rules<'s>(section: &'s Statement, keywords: &'s str) -> Vec<&'s Statement> {
    if keywords != "stats" {
        return section.all(keywords).collect();
    }
    let with_uri = section.all(keywords).rfind(|statement| statement.word(1) == "uri");
    Vec::from_iter(with_uri.or(section.all(keywords).next()))
}

/// The test for the requests that haproxy answers because of `monitor-uri` or `stats`.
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

/// Evaluates a test for a cell. A host test is unknown if `outcome` has replaced the `Host` header.
pub fn truth(test: &Test, cell: &Cell<'_>, outcome: &Outcome<'_>) -> Truth {
    let sets_host = |line: &String| {
        split_header(line).is_some_and(|(name, _)| name.eq_ignore_ascii_case("host"))
    };
    match outcome.rule.set_request_headers.iter().any(sets_host) && test.has_host() {
        true => Truth::Unknown,
        false => test.at(cell),
    }
}

/// Applies one set of rules. Returns true if a rule answers the requests.
fn run<'s>(steps: &[Step<'s>], cell: &Cell<'_>, outcome: &mut Outcome<'s>) -> bool {
    for (index, step) in steps.iter().enumerate() {
        let truth = truth(&step.test, cell, outcome);
        match &step.action {
            _ if truth == Truth::No => {}
            Action::Allow if truth.holds() => {
                if truth != Truth::Yes && steps[index..].iter().any(Step::restricts) {
                    outcome.closed_by.push(step.statement);
                }
                return false;
            }
            Action::Answer(answer) if truth.holds() => {
                outcome.answer(answer);
                return true;
            }
            Action::Answer(_) | Action::Close | Action::Rewrite => {
                outcome.closed_by.push(step.statement)
            }
            Action::Edit(edit) if truth.holds() => outcome.edit(edit),
            // Remove the header, because servers may trust it and clients could otherwise forge it.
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
fn action(context: &mut Context<'_>, rule: &Statement, facts: Facts) -> Option<Action> {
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
        "auth" => return close("proxies do not authenticate users, except by client certificates"),
        "set-path" | "set-pathq" | "set-uri" | "replace-path" | "replace-pathq" | "replace-uri" => {
            return close(REWRITE_REASON).and(Some(Action::Rewrite));
        }
        "monitor-uri" => {
            rule.take(1);
            Action::Answer(status(200).into())
        }
        "stats" => {
            let reason = match uri_test(rule).is_some_and(|test| test.has_unknown_part()) {
                true => "there is no statistics page",
                false => "there is no statistics page, so these requests receive 404",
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
    let mut text = rule.option(at, Some).filter(|text| !text.contains(['{', '}']))?.to_owned();
    for (sample, placeholder) in [
        ("%[hdr(host)]", "{host}"),
        ("%[req.hdr(host)]", "{host}"),
        ("%[hdr(Host)]", "{host}"),
        ("%[req.hdr(Host)]", "{host}"),
        ("%[capture.req.uri]", "{path}{query}"),
        ("%[pathq]", "{path}{query}"),
        ("%[path]", "{path}"),
    ] {
        text = text.replace(sample, placeholder);
    }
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
) -> Option<Action> {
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
    let port = facts.port.map(|port| port.to_string());
    let literal = value.map(|value| match value {
        "%[dst_port]" | "%fp" => port.as_deref(),
        _ => Some(value).filter(|value| !value.contains('%')),
    });
    let exact = match literal {
        Some(None) => None,
        value => Edit::new(in_response, name, value.flatten()),
    };
    // Close the rule, because `Host` selects the virtual host on the server, and later rules may test it.
    if exact.is_none() && !in_response && name.eq_ignore_ascii_case("host") {
        context.explain(rule, Class::LeftOut, HEADER_REASON);
        return Some(Action::Close);
    }
    let removal = Edit::new(false, name, None).filter(|_| !in_response);
    match (&exact, &removal) {
        (Some(_), _) if value.is_some() && name.eq_ignore_ascii_case("authorization") => {
            context.explain(rule, Class::Approximated, CREDENTIAL_REASON);
        }
        (Some(_), _) if rule.words_from(0).take(2).any(|word| word.contains("add")) => {
            context.explain(rule, Class::Approximated, "replaces an existing header of this name");
        }
        (Some(_), _) => rule.take_all(),
        (None, Some(_)) => context.explain(rule, Class::LeftOut, FORGEABLE_REASON),
        (None, None) => context.explain(rule, Class::LeftOut, HEADER_REASON),
    }
    exact.or(removal).map(Action::Edit)
}
