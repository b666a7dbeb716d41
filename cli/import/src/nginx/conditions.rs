//! Translates the condition of nginx's `if`.

use holdfast_schema::pattern::compile;
use holdfast_schema::prefix::Prefix;

use super::directives::Levels;
use crate::routing::patterns::{alternatives, escape, portable};
use crate::routing::{Field, Test, Truth};
use crate::statement::Statement;

/// Translates `if (VARIABLE [OPERATOR VALUE])`.
pub fn read(levels: &Levels<'_>, statement: &Statement) -> Test {
    let text = Vec::from_iter(statement.words_from(1)).join("\0");
    let inner = text.strip_prefix('(').and_then(|text| text.strip_suffix(')')).unwrap_or_default();
    let inner = inner.strip_suffix('\0').unwrap_or(inner).trim_start_matches('\0');
    let (variable, operator, value) = match Vec::from_iter(inner.split('\0'))[..] {
        // Translate a bare variable to a pattern that matches every true value. In nginx, only the empty string and `0`
        // are false.
        [variable] => (variable, "~", r"[^0]|00"),
        [variable, operator, value] => (variable, operator, value),
        _ => return Test::UNKNOWN,
    };
    let test = comparison(levels, variable, operator.trim_start_matches('!'), value);
    let test = test.unwrap_or(Test::UNKNOWN);
    if operator.starts_with('!') { !test } else { test }
}

fn comparison(levels: &Levels<'_>, variable: &str, operator: &str, value: &str) -> Option<Test> {
    let is_name = !value.contains(|c: char| c == '*' || c.is_ascii_uppercase());
    Some(match (variable, operator) {
        ("$host", "=") if is_name => Test::host(value),
        // This test is approximate, because `$http_host` may contain a port or capital letters, unlike `$host`.
        ("$http_host", "=") if is_name => {
            Test::All(vec![Test::host(value), Test::Constant(Truth::MostlyYes)])
        }
        ("$uri", "=") if !value.contains(['%', '$']) => Test::path(value),
        ("$uri", "~") => Test::path_pattern(value).exactly(),
        ("$uri", "~*") => Test::path_regex(&format!("(?i){value}")),
        ("$request_method", "=") => Field::Methods(vec![value.to_owned()]).test(),
        ("$request_method", "~" | "~*") => {
            let name = |one: &String| Some(one.strip_prefix('^')?.strip_suffix('$')?.to_owned());
            Field::Methods(alternatives(value)?.iter().map(name).collect::<Option<_>>()?).test()
        }
        ("$remote_addr", "=") if levels.lost_real_ip.is_none() => {
            Field::Clients(vec![Prefix::host(value.parse().ok()?)]).test()
        }
        _ => match levels.constant(variable) {
            Some(left) if operator == "=" => (left == levels.constant(value)?).into(),
            _ => field(levels, variable, operator, value)?,
        },
    })
}

/// Translates a test of a header, a cookie or a parameter.
fn field(levels: &Levels<'_>, variable: &str, operator: &str, value: &str) -> Option<Test> {
    let defines = |s: &Statement| !s.children.is_empty() && s.word(s.len() - 1) == variable;
    if levels.blocks[0].iter().any(defines) {
        return None;
    }
    let (kind, name) = variable.split_once('_')?;
    let keeps_underscores =
        levels.last("underscores_in_headers").is_some_and(|s| s.word(1) == "on");
    let matches = |pattern: &str| match kind {
        "$http" if keeps_underscores && name.contains('_') => {
            let named = |name: &str| Field::named(Field::Header, name, Some(pattern));
            // Test the name with hyphens and with underscores. This is approximate, because nginx also accepts names
            // that mix the two.
            Test::Any(vec![named(&name.replace('_', "-")), named(name)]).or_similar()
        }
        "$http" => Field::named(Field::Header, &name.replace('_', "-"), Some(pattern)),
        // These tests are approximate, because nginx ignores case in the names of cookies and parameters, and does not
        // decode the query.
        "$cookie" => Field::named(Field::Cookie, name, Some(pattern)).or_similar(),
        "$arg" if !value.contains(['%', '+']) => {
            Field::named(Field::Query, name, Some(pattern)).or_similar()
        }
        _ => Test::UNKNOWN,
    };
    let is_empty = || !matches("(?s).");
    let pattern = match operator {
        "=" if value.is_empty() => return Some(is_empty()),
        "=" => format!("^{}$", escape(&levels.constant(value)?)),
        "~" => portable(value, "$")?,
        "~*" => format!("(?i){}", portable(value, "$")?),
        _ => return None,
    };
    // If the pattern matches the empty string, also match requests that lack the field, because nginx then treats the
    // variable as empty.
    let if_missing = compile(&pattern).ok()?.is_match(b"").then(is_empty);
    Some(Test::Any(if_missing.into_iter().chain([matches(&pattern)]).collect()))
}
