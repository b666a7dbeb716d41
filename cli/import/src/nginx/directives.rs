//! Translates single directives of nginx's `http` blocks: `return`, `rewrite`, `if` and `limit_except`.

use holdfast_schema::config::RuleSpec;

use super::harmless::{Module, denies_methods};
use super::locations::arguments;
use super::{access, conditions};
use crate::Class;
use crate::context::Context;
use crate::model::REWRITE_REASON;
use crate::routing::{self, Cell, Cells, Field, Outcome, Rewrite, Test, Truth};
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
    /// An untranslated real-IP directive. If it is set, nginx and the listener may see different client addresses.
    pub lost_real_ip: Option<&'s Statement>,
    pub tls: bool,
    /// The listener's port, if it has only one.
    pub port: Option<u16>,
}

impl<'s> Levels<'s> {
    pub fn inside(&self, block: &'s Statement) -> Levels<'s> {
        let mut levels = self.clone();
        levels.blocks.push(&block.children);
        levels.restrictions = Module::Http.restrictions(&block.children, &self.restrictions);
        levels.lost_real_ip = self.lost_real_ip.or(block.last(access::REAL_IP));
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

    pub fn has_default_port(&self) -> bool {
        self.port == Some(if self.tls { 443 } else { 80 })
    }

    fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    /// Replaces the variables whose values are the same for all requests.
    fn with_constants(&self, text: &str) -> String {
        let text = text.replace("$scheme", self.scheme()).replace("$server_name", self.server_name);
        self.port.map(|port| text.replace("$server_port", &port.to_string())).unwrap_or(text)
    }

    /// Expands the variables in `text`. Returns `None` if the result depends on the request.
    pub fn constant(&self, text: &str) -> Option<String> {
        Some(self.with_constants(text)).filter(|text| !text.contains('$'))
    }

    /// Translates a text with variables. `further` lists additional variables that are available only in this text.
    pub fn template(&self, text: &str, further: &[(&str, &str)]) -> Option<String> {
        let mut known = vec![
            ("host", "{host}"),
            ("server_port", "{port}"),
            ("request_uri", "{path}{query}"),
            ("is_args$args", "{query}"),
            ("request_id", "{request-id}"),
        ];
        if self.lost_real_ip.is_none() {
            known.extend([("remote_addr", "{client}"), ("remote_port", "{client-port}")]);
            let header = self
                .last("real_ip_header")
                .filter(|s| s.is_handled() && s.word(1) == "proxy_protocol");
            known.extend(header.map(|_| ("proxy_protocol_addr", "{client}")));
        }
        // `$http_host` equals `{host}` only on the scheme's default port, because clients include any other port in
        // `Host`.
        if self.has_default_port() {
            known.push(("http_host", "{host}"));
        }
        known.extend(further);
        routing::template(&self.with_constants(text), '$', &known)
    }

    pub fn redirect(&self, code: u16, target: &str) -> Option<RuleSpec> {
        let target = self.template(target, &[("http_host", "{host}"), ("uri", "{path}")])?;
        routing::redirect(code, &target, self.tls)
    }

    /// Returns the server's location whose path is exactly `path`, with its settings. Returns `None` if there is no
    /// such location, or if a location with a regular expression may take precedence.
    pub fn location(&self, path: &str) -> Option<(&'s Statement, Levels<'s>)> {
        let all = || self.blocks[1].iter().filter(|s| s.keyword() == "location");
        let find = |modifier| all().find(|block| arguments(block) == (modifier, path));
        let has_patterns = all().any(|block| arguments(block).0.starts_with('~'));
        let block = find("=").or(find("^~")).or(find("").filter(|_| !has_patterns))?;
        let server = Levels { blocks: self.blocks[..2].to_vec(), ..self.clone() };
        Some((block, server.inside(block)))
    }
}

/// A `return`, a `rewrite`, or a restriction within `if`, with the condition under which it applies.
pub struct Script<'s> {
    statement: &'s Statement,
    test: Test,
    /// The response that the statement sends. If both `answer` and `rewrite` are `None`, the statement has no
    /// translation.
    answer: Option<RuleSpec>,
    pub rewrite: Option<Rewrite<'s>>,
    /// Whether the statement refuses exactly the clients without a certificate.
    tests_certificate: bool,
}

impl<'s> Script<'s> {
    fn new(statement: &'s Statement, test: Test, answer: Option<RuleSpec>) -> Script<'s> {
        Script { statement, test, answer, rewrite: None, tests_certificate: false }
    }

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
    for statement in block.children.iter().filter(|statement| denies_methods(statement)) {
        statement.cover();
        let mut methods = Vec::from_iter(statement.words_from(1).map(str::to_ascii_uppercase));
        if methods.iter().any(|method| method == "GET") {
            methods.push("HEAD".to_owned());
        }
        let test = !Field::Methods(methods).test();
        cells.add(&test);
        scripts.push(Script::new(statement, test, Some(routing::status(403))));
    }
    // Translate a `rewrite` only if it is certain to take effect. A `break` directive can skip the rewrite, and a
    // `proxy_pass` with variables may ignore the rewritten path.
    let may_rewrite =
        block.last("proxy_pass grpc_pass").is_some_and(|pass| !pass.word(1).contains('$'))
            && block.all("if").chain([block]).all(|block| block.last("break").is_none());
    for outer in block.all("if return rewrite") {
        if may_rewrite
            && (outer.keyword(), outer.word(3)) == ("rewrite", "break")
            && let Some((test, rewrite)) =
                Rewrite::of_pattern(outer, outer.word(1), outer.word(2), '$')
        {
            outer.take_all();
            cells.add(&test);
            rewrite.add_cells(cells);
            scripts.push(Script { rewrite: Some(rewrite), ..Script::new(outer, test, None) });
            continue;
        }
        if tests_certificate(levels, outer) {
            context.explain(
                outer,
                Class::Approximated,
                "became `require-certificate`, which answers with status 403",
            );
            scripts
                .push(Script { tests_certificate: true, ..Script::new(outer, true.into(), None) });
            continue;
        }
        let (condition, statements) = match outer.keyword() {
            "if" => (conditions::read(levels, outer), outer.all("return rewrite").collect()),
            _ => (true.into(), vec![outer]),
        };
        if outer.keyword() == "if" {
            let restrictions = Module::Http.restrictions(&outer.children, &[]);
            if let Some(statement) =
                outer.all("proxy_pass grpc_pass allow deny if").chain(restrictions).next()
            {
                cells.add(&condition);
                scripts.push(Script::new(statement, condition.clone(), None));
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
                context.note(&outer.origin(), Class::LeftOut, "rules cannot test this condition");
            } else if let Some(reason) = test.approximation() {
                context.note(&outer.origin(), Class::Approximated, reason);
            }
            cells.add(&test);
            scripts.push(Script::new(statement, test, answer));
        }
    }
    scripts
}

/// Whether a statement is `if ($ssl_client_verify != SUCCESS) { return 4xx; }` in a server that verifies clients.
fn tests_certificate(levels: &Levels<'_>, statement: &Statement) -> bool {
    String::from_iter(statement.words_from(0)) == "if($ssl_client_verify!=SUCCESS)"
        && matches!(&statement.children[..], [only] if only.keyword() == "return" && only.word(1).starts_with('4'))
        && levels.tls
        && super::tls::verification(levels).is_some()
}

/// Evaluates `scripts` for the class of requests that `cell` describes. Returns true if one of the scripts responds to
/// those requests.
pub fn run<'s>(scripts: &[Script<'s>], cell: &Cell<'_>, outcome: &mut Outcome<'s>) -> bool {
    for script in scripts {
        match (script.test.at(cell), &script.answer) {
            (Truth::No, _) => {}
            _ if script.tests_certificate => outcome.certificate_test = Some(script.statement),
            (Truth::Yes, None) if script.rewrite.is_some() => {
                outcome.rewrite.clone_from(&script.rewrite);
                return false;
            }
            (truth, Some(answer)) if truth.holds() => {
                outcome.answer(answer);
                return true;
            }
            _ => outcome.closed_by.push(script.statement),
        }
    }
    false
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
