//! Reduces the steps of a `tcp-check` to one exchange.

use holdfast_schema::config::HealthCheck;

use crate::Class;
use crate::context::Context;
use crate::statement::Statement;
use crate::values::{literal_pattern, owned};

pub fn hex(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether a step sends this command, in any case.
fn sends(step: &Statement, command: &str) -> bool {
    step.word(1) == "send" && step.word(2).trim().eq_ignore_ascii_case(command)
}

/// The text that an `expect` step searches for.
fn expected_text(step: &Statement) -> Option<String> {
    match (step.word(1), step.word(2)) {
        ("expect", "string") => owned(step.word(3)),
        ("expect", "rstring") => literal_pattern(step.word(3)),
        _ => None,
    }
}

/// Translates the `send` and `expect` steps. A check compares only one text, so the last literal `expect` is kept and
/// the others remain unused. All data before that step is sent at once.
pub fn read(context: &mut Context<'_>, steps: &[&Statement], check: &mut HealthCheck) {
    // Ignore a final `QUIT` and its reply, which add nothing to the check.
    let is_farewell = |at: &usize| sends(steps[*at], "quit") && *at + 2 >= steps.len() && *at > 0;
    let (steps, farewell) =
        steps.split_at((0..steps.len()).find(is_farewell).unwrap_or(steps.len()));
    let has_expect = steps.iter().any(|step| step.word(1) == "expect");
    for step in farewell.iter().filter(|_| has_expect) {
        context.explain(
            step,
            Class::Approximated,
            "the check ends with the reply to the earlier steps",
        );
    }
    if let [ping, pong, info, role] = steps
        && sends(ping, "ping")
        && expected_text(pong).is_some_and(|text| text.trim_start_matches('+') == "PONG")
        && (sends(info, "info replication") || sends(info, "info"))
        && let Some(name) =
            expected_text(role).as_deref().and_then(|text| text.strip_prefix("role:"))
        && let Some(reply) = [("master", "*3\r\n$6\r\nmaster"), ("slave", "*5\r\n$5\r\nslave")]
            .iter()
            .find(|r| r.0 == name)
    {
        // Unlike the reply to `INFO`, the reply to `ROLE` begins with the role, so one text covers both steps.
        check.send = owned("PING\r\nROLE\r\nQUIT\r\n");
        check.expect = Some(format!("+PONG\r\n{}", reply.1));
        steps.iter().for_each(|step| step.take_first(4));
        context.note(&info.origin(), Class::Approximated, "became the command `ROLE`");
        return;
    }
    let is_literal = |step: &&Statement| {
        expected_text(step).is_some() || (step.word(1), step.word(2)) == ("expect", "binary")
    };
    let decisive = steps.iter().rposition(is_literal);
    let (mut text, mut digits, mut is_binary) = (String::new(), String::new(), false);
    for (position, step) in steps.iter().enumerate() {
        match (step.word(1), step.word(2)) {
            ("send" | "send-binary", _) if decisive.is_some_and(|at| position > at) => {
                context.explain(
                    step,
                    Class::Approximated,
                    "the check ends with the reply to the earlier steps",
                );
            }
            // Omit a password, because every user who may read the configuration would see it.
            ("send", _) if step.has_secret() => {}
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
            _ if decisive == Some(position) => {
                step.take_first(4);
                check.expect = expected_text(step);
                check.expect_hex = owned(step.word(3)).filter(|_| check.expect.is_none());
            }
            _ => {}
        }
    }
    if is_binary {
        check.send_hex = Some(digits);
    } else {
        check.send = Some(text).filter(|text| !text.is_empty());
    }
}
