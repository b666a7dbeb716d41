//! Translates the `send` and `expect` steps of a check.

use holdfast_schema::config::{CheckStep, HealthCheck};

use crate::routing::patterns::{END, portable};
use crate::statement::Statement;
use crate::values::{literal_pattern, owned};

pub fn hex(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Translates `expect [!] KIND PATTERN`.
fn expectation(statement: &Statement) -> Option<CheckStep> {
    let is_negated = statement.word(2) == "!";
    let at = 2 + usize::from(is_negated);
    let (pattern, mut step) = (statement.word(at + 1), CheckStep::default());
    let (text, regex) = if is_negated {
        (&mut step.reject, &mut step.reject_regex)
    } else {
        (&mut step.expect, &mut step.expect_regex)
    };
    match statement.word(at) {
        "rstring" if literal_pattern(pattern).is_none() => *regex = Some(portable(pattern, END)?),
        "string" | "rstring" => *text = owned(pattern),
        "binary" if !is_negated => step.expect_hex = owned(pattern),
        _ => return None,
    }
    statement.take_first(at + 2);
    Some(step)
}

/// Translates `send` and `expect` statements into steps of `check`. Statements that cannot be translated stay marked as
/// unused.
pub fn read(statements: &[&Statement], check: &mut HealthCheck) {
    let (mut steps, mut has_sent) = (Vec::<CheckStep>::new(), false);
    for statement in statements {
        let data = || statement.option(1, owned);
        let step = match statement.word(1) {
            // Do not translate a `send` that contains a password, because every user who may read the configuration
            // would see the password.
            "send" if !statement.has_secret() => CheckStep { send: data(), ..Default::default() },
            "send-binary" => CheckStep { send_hex: data(), ..Default::default() },
            "expect" => {
                let Some(step) = expectation(statement) else { continue };
                let CheckStep { send, send_hex, .. } =
                    steps.pop_if(|_| has_sent).unwrap_or_default();
                CheckStep { send, send_hex, ..step }
            }
            _ => continue,
        };
        has_sent = statement.word(1) != "expect";
        steps.push(step);
    }
    match <[CheckStep; 1]>::try_from(steps) {
        Ok([only]) => {
            (check.send, check.send_hex) = (only.send, only.send_hex);
            (check.expect, check.expect_hex) = (only.expect, only.expect_hex);
            (check.reject, check.reject_regex) = (only.reject, only.reject_regex);
            check.expect_regex = only.expect_regex;
        }
        Err(steps) => check.steps = steps,
    }
}
