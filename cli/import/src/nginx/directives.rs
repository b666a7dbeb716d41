//! Translates single directives of nginx's `http` blocks: `return`, `rewrite` and `if`.

use holdfast_schema::config::RuleSpec;

use super::harmless::Module;
use crate::Class;
use crate::context::Context;
use crate::model::REWRITE_REASON;
use crate::routing::{self, Cell, Cells, Outcome, Test, Truth};
use crate::statement::Statement;

/// A block and the blocks that enclose it, from the outside in.
#[derive(Clone)]
pub struct Levels<'s> {
    pub blocks: Vec<&'s [Statement]>,
    /// The restrictions that apply in the innermost block.
    pub restrictions: Vec<&'s Statement>,
    /// The first name of the server.
    pub server_name: &'s str,
    /// Whether the server has a name without a wildcard.
    pub has_exact_name: bool,
    pub tls: bool,
    /// The listener's port, if it has only one.
    pub port: Option<u16>,
}

impl<'s> Levels<'s> {
    pub fn inside(&self, block: &'s Statement) -> Levels<'s> {
        let mut levels = self.clone();
        levels.blocks.push(&block.children);
        levels.restrictions = Module::Http.restrictions(&block.children, &self.restrictions);
        levels
    }

    /// The statements with a keyword in the innermost block that has any.
    pub fn all(&self, keyword: &str) -> Vec<&'s Statement> {
        let of_block = |block: &&'s [Statement]| {
            block.iter().filter(|s| s.keyword() == keyword).collect::<Vec<_>>()
        };
        self.blocks.iter().rev().map(of_block).find(|found| !found.is_empty()).unwrap_or_default()
    }

    pub fn last(&self, keyword: &str) -> Option<&'s Statement> {
        self.all(keyword).pop()
    }

    /// Whether the switch with this keyword is on.
    pub fn is_on(&self, keyword: &str) -> bool {
        self.last(keyword).is_some_and(|switch| switch.take(1) == "on")
    }

    fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    /// Replaces the variables whose values are the same for all requests. Returns `None` if other variables remain.
    pub fn constant(&self, text: &str) -> Option<String> {
        let mut text =
            text.replace("$scheme", self.scheme()).replace("$server_name", self.server_name);
        if let Some(port) = self.port {
            text = text.replace("$server_port", &port.to_string());
        }
        (!text.contains('$')).then_some(text)
    }

    fn redirect(&self, code: u16, target: &str) -> Option<RuleSpec> {
        let mut target =
            target.replace("${request_uri}", "$request_uri").replace("${host}", "$host");
        if target.contains(['{', '}']) {
            return None;
        }
        for (variable, placeholder) in [
            ("$hostname", "$"),
            ("$http_host", "{host}"),
            ("$host", "{host}"),
            ("$request_uri", "{path}{query}"),
            ("$uri", "{path}"),
            ("$is_args$args", "{query}"),
        ] {
            target = target.replace(variable, placeholder);
        }
        routing::redirect(code, &self.constant(&target)?, self.tls)
    }
}

/// A `return`, a `rewrite`, or a restriction within `if`, with the condition under which it applies.
pub struct Script<'s> {
    statement: &'s Statement,
    test: Test,
    /// `None` if the statement has no equivalent.
    answer: Option<RuleSpec>,
}

impl Script<'_> {
    pub fn may_apply(&self, cell: &Cell<'_>) -> bool {
        self.test.at(cell) != Truth::No
    }

    pub fn answers(&self) -> bool {
        self.answer.is_some()
    }
}

/// Reads the `return` and `rewrite` statements of a block, also those within `if`.
pub fn scripts<'s>(
    context: &mut Context<'_>,
    levels: &Levels<'s>,
    block: &'s Statement,
    cells: &mut Cells,
) -> Vec<Script<'s>> {
    let mut scripts = Vec::new();
    for outer in block.all("if return rewrite") {
        let (condition, statements) = match outer.keyword() {
            "if" => (condition(levels, outer), outer.all("return rewrite").collect()),
            _ => (true.into(), vec![outer]),
        };
        if outer.keyword() == "if" {
            let restrictions = Module::Http.restrictions(&outer.children, &[]);
            if let Some(statement) =
                outer.all("proxy_pass grpc_pass allow deny if").chain(restrictions).next()
            {
                cells.add(&condition);
                scripts.push(Script { statement, test: condition.clone(), answer: None });
            }
        }
        for statement in statements {
            outer.take_first(if outer.keyword() == "if" { outer.len() } else { 1 });
            statement.take_first(if statement.keyword() == "return" { 3 } else { 4 });
            let (test, answer) = match statement.keyword() {
                "return" => (true.into(), answer(context, levels, statement)),
                _ => rewrite(levels, statement),
            };
            let test = Test::All(vec![condition.clone(), test]);
            if answer.is_none() {
                let is_rewrite = statement.keyword() == "rewrite";
                let reason = if is_rewrite {
                    REWRITE_REASON
                } else {
                    "its variables or status have no equivalent"
                };
                context.note(&statement.origin(), Class::LeftOut, reason);
            } else if test.has_unknown_part() {
                context.note(
                    &outer.origin(),
                    Class::LeftOut,
                    "rules test only the host and the path",
                );
            } else if let Some(reason) = test.approximation() {
                context.note(&outer.origin(), Class::Approximated, reason);
            }
            cells.add(&test);
            scripts.push(Script { statement, test, answer });
        }
    }
    scripts
}

/// Evaluates the statements for a cell. Returns true if a statement answers the requests.
pub fn run<'s>(scripts: &[Script<'s>], cell: &Cell<'_>, outcome: &mut Outcome<'s>) -> bool {
    for script in scripts {
        match (script.test.at(cell), &script.answer) {
            (Truth::No, _) => {}
            (truth, Some(answer)) if truth.holds() => {
                outcome.answer(answer);
                return true;
            }
            _ => outcome.closed_by.push(script.statement),
        }
    }
    false
}

/// Translates `if (VARIABLE OPERATOR VALUE)`.
fn condition(levels: &Levels<'_>, statement: &Statement) -> Test {
    let text = statement.words_from(1).collect::<Vec<_>>().join(" ");
    let inner = text.strip_prefix('(').and_then(|text| text.strip_suffix(')')).unwrap_or_default();
    let [variable, operator, value] = inner.split_whitespace().collect::<Vec<_>>()[..] else {
        return Test::UNKNOWN;
    };
    let is_name = !value.contains(|c: char| c == '*' || c.is_ascii_uppercase());
    let test = match (variable, operator.trim_start_matches('!')) {
        ("$host", "=") if is_name => Test::host(value),
        // Unlike `$host`, the header may have a port or capital letters.
        ("$http_host", "=") if is_name => {
            Test::All(vec![Test::host(value), Test::Constant(Truth::MostlyYes)])
        }
        ("$uri", "=") if !value.contains(['%', '$']) => Test::path(value),
        ("$uri", "~") => Test::path_pattern(value).exactly(),
        (_, "=") => match levels.constant(variable).zip(levels.constant(value)) {
            Some((left, right)) => (left == right).into(),
            None => Test::UNKNOWN,
        },
        _ => Test::UNKNOWN,
    };
    if operator.starts_with('!') { !test } else { test }
}

/// Translates `return CODE [TEXT]`, `return CODE URL` or `return URL`.
fn answer(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    statement: &Statement,
) -> Option<RuleSpec> {
    match statement.word(1).parse() {
        Err(_) => levels.redirect(302, statement.word(1)),
        Ok(code @ (301..=303 | 307 | 308)) => levels.redirect(code, statement.word(2)),
        Ok(444) => {
            context.note(
                &statement.origin(),
                Class::Approximated,
                "became a response with status 403",
            );
            Some(routing::status(403))
        }
        Ok(code) => {
            let body = levels.constant(statement.word(2))?.replace("\\n", "\n");
            let content_type = levels.last("default_type").map(|statement| statement.take(1));
            routing::response(code, Some(&body), content_type)
        }
    }
}

/// Translates `rewrite PATTERN TARGET [FLAG]`, if it is a redirect.
fn rewrite(levels: &Levels<'_>, statement: &Statement) -> (Test, Option<RuleSpec>) {
    let (pattern, target) = (statement.word(1), statement.word(2));
    let (test, target) = match pattern.trim_start_matches('^').trim_end_matches('$') {
        "" if pattern != "^$" => (true.into(), target.to_owned()),
        ".*" | "(.*)" => (true.into(), target.replace("$1", "$uri")),
        "/(.*)" => (true.into(), target.replace("/$1", "$uri")),
        _ => (Test::path_pattern(pattern).exactly(), target.to_owned()),
    };
    let code = match statement.word(3) {
        "permanent" => 301,
        "redirect" => 302,
        _ if target.contains("://") => 302,
        _ => return (test, None),
    };
    // nginx appends the request's query, unless the target ends with `?`.
    let target = match target.strip_suffix('?') {
        Some(target) => target.to_owned(),
        None if target.contains('?') => return (test, None),
        None if target.ends_with("$request_uri") => target,
        None => target + "$is_args$args",
    };
    (test, levels.redirect(code, &target))
}
