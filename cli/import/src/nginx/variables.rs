//! Substitutes a variable if `set` gives it the same value for all requests of a location.

use super::directives::Levels;
use crate::statement::{Statement, is_one_of};

/// The maximum number of variables in a text, and the maximum length of a value.
const MAX_VARIABLES: usize = 8;
const MAX_LENGTH: usize = 256;

/// Expands the variables in `text` that have a constant value in the innermost block. Returns `None` if there are no
/// such variables.
pub fn resolve(levels: &Levels<'_>, text: &str) -> Option<String> {
    let mut parts = text.splitn(MAX_VARIABLES + 1, '$');
    let mut result = parts.next()?.to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len());
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = braced.unwrap_or(part.split_at(end));
        result.extend(value(levels, name).map_or(["$", part], |value| [value, rest]));
    }
    (result != text).then_some(result)
}

fn value<'s>(levels: &Levels<'s>, name: &str) -> Option<&'s str> {
    let names = |word: &str| word.strip_prefix('$').is_some_and(|w| w.eq_ignore_ascii_case(name));
    let assigns = |s: &Statement| !s.keyword().ends_with("_pass") && names(s.word(1));
    // Search only the server and the selected location, because nginx does not run the `set` statements of an enclosing
    // location.
    let statements = || levels.blocks[1].iter().chain(levels.blocks[levels.blocks.len() - 1]);
    let mut conditional = statements().filter(|s| s.keyword() == "if").flat_map(|s| &s.children);
    let stops = |s: &Statement| {
        s.keyword() == "break" || s.keyword() == "rewrite" && is_one_of(s.word(3), "break last")
    };
    if statements().any(stops) || conditional.any(|s| stops(s) || assigns(s)) {
        return None;
    }
    let last = statements().rfind(|s| assigns(s)).filter(|s| s.keyword() == "set")?;
    let is_constant = !last.word(2).contains('$') && last.word(2).len() <= MAX_LENGTH;
    is_constant.then(|| {
        last.take_all();
        last.word(2)
    })
}
