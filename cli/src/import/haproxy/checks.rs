//! Translates the check options of a haproxy backend, and its `http-check` and `tcp-check` steps.

use holdfast_schema::config::{CheckType, HealthCheck, NumberSet, check_name, limits};

use super::proxy::Proxy;
use crate::import::Class;
use crate::import::context::Context;
use crate::import::statement::Statement;
use crate::import::values::{self, owned};

/// The options that select a kind of check.
pub const CHECK_OPTIONS: &str = "httpchk tcp-check mysql-check pgsql-check redis-check \
    smtpchk ssl-hello-chk ldap-check external-check";

/// The check of a backend, before a server's options apply.
pub struct Template {
    pub check: HealthCheck,
    pub sends_proxy: bool,
}

pub fn read(context: &mut Context<'_>, proxy: &Proxy<'_>) -> Template {
    let mut template = Template { check: HealthCheck::new(CheckType::Tcp), sends_proxy: false };
    let steps = |keyword: &'static str| {
        proxy.check_steps.iter().copied().filter(move |s| s.keyword() == keyword)
    };
    let Some(option) = proxy.check else { return template };
    let check = &mut template.check;
    match option.take(1) {
        "httpchk" => {
            request_line(context, option, check);
            http_steps(context, steps("http-check"), &mut template);
        }
        "tcp-check" => tcp_steps(context, steps("tcp-check"), &mut template),
        "redis-check" => check.kind = CheckType::Redis,
        name @ ("mysql-check" | "pgsql-check") => {
            check.kind =
                if name == "mysql-check" { CheckType::Mysql } else { CheckType::Postgresql };
            check.user = (option.word(2) == "user").then(|| option.option(2, owned)).flatten();
            option.value(4, |word| (word == "post-41").then_some(()));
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
        "external-check" => {
            let name = |path: &str| {
                path.rsplit('/').next().filter(|name| check_name(name).is_ok()).and_then(owned)
            };
            let command = steps("external-check").rfind(|step| step.word(1) == "command");
            check.program = command.and_then(|command| command.option(1, name));
            check.kind = if check.program.is_some() { CheckType::Program } else { CheckType::Tcp };
            let reason = "install the program on every director, in the folder that `check-programs` names, and \
                          adapt it to the variables in docs/check-programs.md";
            context.explain(option, Class::Approximated, reason);
        }
        _ => context.explain(
            option,
            Class::Approximated,
            "became a check that only opens a TCP connection",
        ),
    }
    template
}

/// Reads `option httpchk [[METHOD] PATH [VERSION]]`. Older files append headers to the version.
fn request_line(context: &mut Context<'_>, option: &Statement, check: &mut HealthCheck) {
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
        } else {
            context.note(&option.origin(), Class::LeftOut, HEADER_REASON);
        }
    }
    check.host = option.value(5, owned).or(check.host.take());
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
            _ => {}
        }
    }
}

/// Passes on the steps of the first connection, and writes notes for the others.
fn first_connection<'s>(
    context: &mut Context<'_>,
    steps: impl Iterator<Item = &'s Statement>,
) -> Vec<&'s Statement> {
    let (mut first, mut has_ended) = (Vec::new(), false);
    for step in steps {
        has_ended |= step.word(1) == "connect" && !first.is_empty();
        match step.word(1) {
            "comment" => context.explain(step, Class::NotNeeded, "is only a comment"),
            _ if has_ended => context.explain(step, Class::LeftOut, "a check opens one connection"),
            _ => first.push(step),
        }
    }
    first
}

fn http_steps<'s>(
    context: &mut Context<'_>,
    steps: impl Iterator<Item = &'s Statement>,
    template: &mut Template,
) {
    let steps = first_connection(context, steps);
    for step in &steps {
        let check = &mut template.check;
        match (step.word(1), step.word(2)) {
            ("connect", _) => connect(context, step, template),
            ("send", _) => http_send(context, step, check),
            ("expect", "status" | "rstatus") if check.status.is_none() => {
                check.status = step.option(2, status_codes)
            }
            ("expect", "string") if check.expect.is_none() => check.expect = step.option(2, owned),
            _ => {}
        }
        if step.is_handled() {
            step.take(1);
        } else {
            context.explain(
                step,
                Class::LeftOut,
                "an HTTP check compares only status codes and one text",
            );
        }
    }
    // An `expect` rule replaces haproxy's default test of the status code.
    let check = &mut template.check;
    let tests_status = |step: &&Statement| {
        let at = 2 + usize::from(step.word(2) == "!");
        matches!(step.word(at), "status" | "rstatus")
    };
    if check.expect.is_some() && check.status.is_none() && !steps.iter().any(tests_status) {
        check.status = NumberSet::new([100..=599]);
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
                } else {
                    // The note omits the value, which may be a credential.
                    step.take(index + 2);
                    context.explain_words(step, index..=index + 1, Class::LeftOut, HEADER_REASON);
                }
                index += 1;
            }
            _ => {}
        }
        index += 2;
    }
}

/// Parses a list of status codes, or a regular expression for whole classes, such as `^[23]` or `(2|3)[0-9][0-9]`.
fn status_codes(text: &str) -> Option<NumberSet> {
    NumberSet::parse(text, &limits::HTTP_STATUS).ok().or_else(|| {
        let classes = match text.trim_start_matches('^').trim_end_matches('$') {
            whole if whole.ends_with("[0-9][0-9]") => whole.strip_suffix("[0-9][0-9]")?,
            whole if whole.ends_with("..") => whole.strip_suffix("..")?,
            start => text.starts_with('^').then_some(start)?,
        };
        let digits = classes.chars().filter(|c| !"[](|)".contains(*c));
        let is_alternatives =
            classes.len() == 1 || classes.starts_with('[') || classes.contains('|');
        let class = |c: char| {
            c.to_digit(6).filter(|digit| *digit > 0).map(|d| d as u16 * 100..=d as u16 * 100 + 99)
        };
        NumberSet::new(digits.map(class).collect::<Option<Vec<_>>>().filter(|_| is_alternatives)?)
    })
}

/// Reduces a dialogue to one exchange: all data up to the decisive `expect` is sent at once.
fn tcp_steps<'s>(
    context: &mut Context<'_>,
    steps: impl Iterator<Item = &'s Statement>,
    template: &mut Template,
) {
    let steps = first_connection(context, steps);
    let is_literal =
        |step: &&Statement| step.word(1) == "expect" && matches!(step.word(2), "string" | "binary");
    // The reply to a closing `QUIT` proves little, so the step before it decides.
    let is_quit = |step: &&Statement| {
        step.word(1) == "send" && step.word(2).trim().eq_ignore_ascii_case("quit")
    };
    let end = steps.iter().position(is_quit).unwrap_or(steps.len());
    let decisive = steps[..end].iter().rposition(is_literal);
    let hex = |text: &str| text.bytes().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (mut text, mut digits, mut is_binary) = (String::new(), String::new(), false);
    for (position, step) in steps.iter().enumerate() {
        match (step.word(1), step.word(2)) {
            ("connect", _) => connect(context, step, template),
            ("send" | "send-binary", _) if decisive.is_some_and(|at| position > at) => {
                context.explain(
                    step,
                    Class::Approximated,
                    "the check ends with the reply to the earlier steps",
                );
            }
            ("send", data) => {
                step.take_first(3);
                text += data;
                digits += &hex(data);
            }
            ("send-binary", data) => {
                step.take_first(3);
                is_binary = true;
                digits += data;
            }
            (_, kind) if decisive == Some(position) => {
                step.take_first(4);
                let check = &mut template.check;
                *(if kind == "string" { &mut check.expect } else { &mut check.expect_hex }) =
                    owned(step.word(3));
            }
            _ if is_literal(step) => {
                context.explain(
                    step,
                    Class::Approximated,
                    "the requests are sent together, and one reply is compared",
                );
            }
            _ => context.explain(
                step,
                Class::LeftOut,
                "a TCP check compares only a literal text or bytes",
            ),
        }
    }
    if is_binary {
        template.check.send_hex = Some(digits);
    } else {
        template.check.send = Some(text).filter(|text| !text.is_empty());
    }
}
