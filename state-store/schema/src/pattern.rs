//! Regular expressions in the configuration.
//!
//! Patterns match bytes, so classes and case folding cover ASCII only. Matching takes linear time.

use regex::bytes::{Regex, RegexBuilder};

use crate::config::ValueError;

/// The size limit for a compiled pattern. The same limit applies to each thread's cache of automaton states.
const MAX_BYTES: usize = 256 << 10;

/// Compiles a pattern. An error message has no subject, because the caller puts the key's name in front of it.
pub fn compile(pattern: &str) -> Result<Regex, ValueError> {
    let mut builder = RegexBuilder::new(pattern);
    builder.unicode(false).size_limit(MAX_BYTES).dfa_size_limit(MAX_BYTES);
    builder.build().map_err(|error| match error {
        regex::Error::Syntax(report) => {
            // Keep only the last line, which has the reason. The earlier lines repeat the pattern and mark the error's
            // position.
            let reason = report.lines().last().unwrap_or_default().trim_start_matches("error: ");
            ValueError {
                message: format!("has an invalid regular expression: {reason}"),
                hint: remedy(reason).to_owned(),
            }
        }
        _ => ValueError {
            message: "has a regular expression that is too large".to_owned(),
            hint: "shorten it, or replace counts such as {1,1000} with + or *".to_owned(),
        },
    })
}

fn remedy(reason: &str) -> &'static str {
    if reason.contains("look-around") {
        "match the surrounding text itself, and handle an exception in a separate rule or step"
    } else if reason.contains("backreferences") {
        "list the alternatives instead, as in (aa|bb)"
    } else if reason.contains("Unicode") {
        "classes match single bytes; write other characters as alternatives, as in (ä|ö)"
    } else {
        r"write it in single quotes, and put \ before each literal . * + ? ( ) [ ] { } | ^ $ or \"
    }
}
