//! Translates the check options of a haproxy backend, and its `http-check` and `tcp-check` steps.
//!
//! If any part of a check cannot be translated, the imported backend gets no traffic. A partial check might pass on
//! servers that fail the original check.

use holdfast_schema::config::{CheckType, HealthCheck, NumberSet, check_name, limits};

use super::dialogue::{self, hex};
use super::proxy::Proxy;
use crate::Class;
use crate::context::Context;
use crate::model::{CHECK_CAUSE, Pool};
use crate::statement::{Statement, is_one_of};
use crate::values::{self, owned, without};

/// The options that select a kind of check.
pub const CHECK_OPTIONS: &str = "httpchk tcp-check mysql-check pgsql-check redis-check \
    smtpchk ssl-hello-chk ldap-check external-check";

/// The request headers that a check may omit, because they do not affect what the server tests.
const HARMLESS_HEADERS: &str =
    "user-agent accept* connection cache-control pragma content-length content-type";

/// The check of a backend, before a server's options apply.
pub struct Template {
    pub check: HealthCheck,
    pub sends_proxy: bool,
}

pub fn read(context: &mut Context<'_>, proxy: &Proxy<'_>, pool: &mut Pool) -> Template {
    let mut template = Template { check: HealthCheck::new(CheckType::Tcp), sends_proxy: false };
    let Some(option) = proxy.check else { return template };
    let keyword = if option.take(1) == "httpchk" { "http-check" } else { option.word(1) };
    let all = Vec::from_iter(proxy.check_steps.iter().copied().filter(|s| s.keyword() == keyword));
    let steps = first_connection(context, &all, &mut template);
    let check = &mut template.check;
    match option.word(1) {
        "httpchk" => {
            if !request_line(context, option, check) {
                pool.close(context, &option.origin(), HEADER_REASON);
            }
            http_steps(context, &steps, check);
        }
        "tcp-check" => dialogue::read(&steps, check),
        // Translate the Redis and PostgreSQL checks to raw send/expect checks. Holdfast's built-in checks pass if the
        // server refuses the login, whereas haproxy's fail.
        "redis-check" => (check.send, check.expect) = (owned("PING\r\nQUIT\r\n"), owned("+PONG")),
        "pgsql-check" => {
            let user = (option.word(2) == "user").then(|| option.option(2, Some)).flatten();
            let parameters = format!("user\0{}\0\0", user.unwrap_or("postgres"));
            // Send a startup message of protocol 3.0, and expect the first bytes of an authentication request.
            check.send_hex =
                Some(format!("{:08x}00030000{}", 8 + parameters.len(), hex(&parameters)));
            check.expect_hex = Some(hex("R\0\0\0"));
        }
        "ldap-check" => {
            // Send an anonymous bind request, and expect the result code for success (RFC 4511, section 4.2).
            (check.send_hex, check.expect_hex) =
                (owned("300c020101600702010304008000"), owned("0a0100"));
        }
        "mysql-check" => {
            check.kind = CheckType::Mysql;
            check.user = (option.word(2) == "user").then(|| option.option(2, owned)).flatten();
            option.value(4, |word| matches!(word, "post-41" | "pre-41").then_some(()));
        }
        "smtpchk" => {
            check.kind = CheckType::Smtp;
            if option.len() > 2 {
                context.explain(
                    option,
                    Class::Approximated,
                    "the check sends `HELO` with a fixed name",
                );
            }
        }
        "ssl-hello-chk" => {
            check.tls = true;
            context.explain(
                option,
                Class::Approximated,
                "the check completes a whole TLS handshake",
            );
        }
        _ => {
            let name = |path: &str| {
                path.rsplit('/').next().filter(|name| check_name(name).is_ok()).and_then(owned)
            };
            let command = steps.iter().rfind(|step| step.word(1) == "command");
            check.program = command.and_then(|command| name(command.word(2)));
            check.kind = if check.program.is_some() { CheckType::Program } else { CheckType::Tcp };
            for step in steps.iter() {
                step.take_all();
            }
            let cause = "the program would receive neither haproxy's arguments nor its variables; adapt it to \
                         docs/how-to/health-checks.md, and install it on every director";
            pool.close(context, &option.origin(), cause);
        }
    }
    for statement in all.into_iter().chain([option]).filter(|statement| !statement.is_complete()) {
        statement.take(0);
        pool.close(context, &statement.quote(|at, used| at < 2 || !used), CHECK_CAUSE);
    }
    template
}

/// Reads `option httpchk [[METHOD] PATH [VERSION]]`. Older configurations append request headers to `VERSION`. Returns
/// false if one of these headers is neither translated nor harmless.
fn request_line(context: &mut Context<'_>, option: &Statement, check: &mut HealthCheck) -> bool {
    let mut is_complete = true;
    check.kind = CheckType::Http;
    check.method = Some("OPTIONS".to_owned());
    if option.len() > 3 {
        set_method(check, option.take(2));
    }
    check.path =
        option.value(if option.len() > 3 { 3 } else { 2 }, owned).unwrap_or_else(|| "/".to_owned());
    for header in option.take(4).lines().skip(1).filter(|line| !line.trim().is_empty()) {
        let (name, value) = header.split_once(':').unwrap_or((header, ""));
        if name.eq_ignore_ascii_case("host") {
            check.host = Some(value.trim()).filter(|host| !host.is_empty()).and_then(owned);
        } else if is_one_of(&name.to_ascii_lowercase(), HARMLESS_HEADERS) {
            context.note(&option.origin(), Class::Approximated, HEADER_REASON);
        } else {
            is_complete = false;
        }
    }
    check.host = option.value(5, owned).or(check.host.take());
    is_complete
}

const HEADER_REASON: &str = "a check sends no custom header except `Host`";

fn set_method(check: &mut HealthCheck, method: &str) {
    check.method = Some(method.to_owned()).filter(|method| method != "GET");
}

/// Reads the options of a `connect` step.
fn connect(context: &Context<'_>, step: &Statement, template: &mut Template) {
    step.take(1);
    for index in 2..step.len() {
        match step.word(index) {
            "port" => template.check.port = step.option(index, |text| context.port(text)),
            "addr" => template.check.address = step.option(index, values::address),
            "ssl" => template.check.tls = step.value(index, Some).is_some(),
            "send-proxy" => template.sends_proxy = step.value(index, Some).is_some(),
            "default" | "linger" => _ = step.take(index),
            "comment" => _ = step.option(index, Some),
            _ => {}
        }
    }
}

/// Reads a check's first `connect` step into `template`. Returns the other steps that run on that connection.
fn first_connection<'s>(
    context: &mut Context<'_>,
    steps: &[&'s Statement],
    template: &mut Template,
) -> Vec<&'s Statement> {
    let (mut first, mut is_connected) = (Vec::new(), false);
    for step in steps {
        if step.len() > 4 && step.word(step.len() - 2) == "comment" {
            step.option(step.len() - 2, Some);
        }
        match step.word(1) {
            "comment" => context.explain(step, Class::NotNeeded, "is only a comment"),
            "send-state" => context.explain(step, Class::Approximated, HEADER_REASON),
            "connect" if is_connected => break,
            "connect" => connect(context, step, template),
            _ => first.push(*step),
        }
        is_connected |= is_one_of(step.word(1), "connect send send-binary* send-lf expect");
    }
    first
}

fn http_steps(context: &mut Context<'_>, steps: &[&Statement], check: &mut HealthCheck) {
    let any_status = NumberSet::new([100..=599]);
    // An `expect` rule replaces haproxy's default test of the status code.
    let mut has_expect = false;
    for step in steps {
        let at = 2 + usize::from(step.word(2) == "!");
        let pattern = step.word(at + 1);
        match (step.word(1), step.word(at)) {
            ("send", _) if !has_expect => http_send(context, step, check),
            ("expect", kind @ ("status" | "rstatus")) => {
                let listed = match kind {
                    "status" => NumberSet::parse(pattern, &limits::HTTP_STATUS).ok(),
                    _ => status_classes(pattern),
                };
                let failing = |listed| {
                    if at == 2 { without(any_status.as_ref()?, &listed) } else { Some(listed) }
                };
                let passing = check.status.as_ref().or(any_status.as_ref());
                if let Some(codes) =
                    listed.and_then(failing).and_then(|failing| without(passing?, &failing))
                {
                    check.status = Some(codes);
                    step.take_first(at + 2);
                }
            }
            _ => {}
        }
        has_expect |= step.word(1) == "expect";
    }
    dialogue::read(
        &Vec::from_iter(steps.iter().copied().filter(|step| step.word(1) == "expect")),
        check,
    );
    if has_expect && check.status.is_none() {
        check.status = any_status;
    }
    for step in steps.iter().filter(|step| step.word(1) == "disable-on-404") {
        context.explain(step, Class::Approximated, "status 404 fails the check");
        let passing = check.status.clone();
        check.status = passing.and_then(|codes| without(&codes, &NumberSet::single(404)));
    }
}

fn http_send(context: &mut Context<'_>, step: &Statement, check: &mut HealthCheck) {
    step.take(1);
    let mut index = 2;
    while index < step.len() {
        match step.word(index) {
            "meth" => set_method(check, step.option(index, Some).unwrap_or("OPTIONS")),
            "uri" => check.path = step.option(index, owned).unwrap_or_else(|| "/".to_owned()),
            "ver" => _ = step.option(index, Some),
            "hdr" => {
                if step.word(index + 1).eq_ignore_ascii_case("host") {
                    check.host = step.option(index + 1, owned);
                    step.take(index);
                } else if is_one_of(&step.word(index + 1).to_ascii_lowercase(), HARMLESS_HEADERS) {
                    context.explain_words(
                        step,
                        index..=index + 2,
                        Class::Approximated,
                        HEADER_REASON,
                    );
                } else {
                    // Mark the value as used so that no note quotes it, because it may be a credential.
                    step.take(index + 2);
                }
                index += 1;
            }
            _ => {}
        }
        index += 2;
    }
}

/// Parses a regular expression for one status code or for whole classes, such as `^[23]` or `(2|3)[0-9][0-9]`.
fn status_classes(text: &str) -> Option<NumberSet> {
    let code = text.trim_start_matches('^').trim_end_matches('$').parse().ok();
    code.filter(|code| (100..600).contains(code)).map(NumberSet::single).or_else(|| {
        let classes = match text.trim_start_matches('^').trim_end_matches('$') {
            whole if whole.ends_with("[0-9][0-9]") => whole.strip_suffix("[0-9][0-9]")?,
            whole if whole.ends_with("..") => whole.strip_suffix("..")?,
            start => text.starts_with('^').then_some(start)?,
        };
        let digits = classes.chars().filter(|c| !"[](|)".contains(*c));
        let is_alternatives = classes.len() == 1
            || classes.starts_with('[')
                && classes.matches('[').count() == 1
                && classes.ends_with(']')
            || classes.starts_with('(')
                && classes.split('|').all(|part| part.trim_matches(['(', ')']).len() == 1);
        let class = |c: char| {
            c.to_digit(6).filter(|digit| *digit > 0).map(|d| d as u16 * 100..=d as u16 * 100 + 99)
        };
        NumberSet::new(digits.map(class).collect::<Option<Vec<_>>>().filter(|_| is_alternatives)?)
    })
}
