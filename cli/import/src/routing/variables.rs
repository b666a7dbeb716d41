//! Translates the variables in header values and redirects.

use holdfast_schema::config::Template;

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Converts a text whose variables begin with `marker` to [`Template`] syntax. `known` maps variable names, without the
/// marker, to their replacements. Returns `None` if a variable is not in `known`.
pub fn template(mut text: &str, marker: char, known: &[(&str, &str)]) -> Option<String> {
    let mut out = String::new();
    while let Some((before, rest)) = text.split_once(marker) {
        let (value, after) = known.iter().find_map(|(name, value)| {
            let braced = || rest.strip_prefix('{')?.strip_prefix(name)?.strip_prefix('}');
            let ends = |after: &&str| name.ends_with(']') || !after.starts_with(is_name_char);
            Some((*value, rest.strip_prefix(name).filter(ends).or_else(braced)?))
        })?;
        // Give up if a `{` precedes the variable, because a template treats a variable in doubled braces as literal
        // text.
        if before.ends_with('{') {
            return None;
        }
        out.extend([&escape(before), value]);
        text = after;
    }
    Some(out + &escape(text)).filter(|out| Template::parse(out).is_ok())
}

/// Escapes literal text by doubling any braces that a template would read as a variable.
fn escape(text: &str) -> String {
    let escaped = |part: &str| match part.rfind('{').map(|at| part.split_at(at)) {
        Some((before, braced)) if !is_literal(braced) => format!("{before}{{{braced}}}"),
        _ => part.to_owned(),
    };
    text.split_inclusive('}').map(escaped).collect()
}

fn is_literal(text: &str) -> bool {
    Template::parse(text).is_ok_and(|template| template.tail == text)
}
