//! Analyses the regular expressions of the source programs, and converts them to Holdfast's syntax.

/// The equivalent of PCRE's `$`, which matches at the end of the text or before a final line feed.
pub const END: &str = r"\n?$";

const MAX_ALTERNATIVES: usize = 64;
const MAX_LENGTH: usize = 1024;

/// Expands `pattern` into a list of alternatives that contain neither groups nor `|`. Together, they match the same
/// strings as `pattern`. Returns `None` for a repeated group, and for syntax that could change the meaning of `(`, `)`
/// or `|`.
pub fn alternatives(pattern: &str) -> Option<Vec<String>> {
    let plain = pattern.replace("(?:", "(");
    let is_simple = |c: char| c.is_ascii_alphanumeric() || "/_-~.*+?^$|()\\".contains(c);
    if plain.len() > MAX_LENGTH
        || !plain.chars().all(is_simple)
        || !pattern.split('\\').skip(1).all(|escaped| escaped.starts_with(['/', '.', '-']))
    {
        return None;
    }
    let mut rest = plain.as_str();
    group(&mut rest, 0).filter(|_| rest.is_empty())
}

/// Consumes the text up to an unmatched `)` or the end, and returns its alternatives.
fn group(rest: &mut &str, depth: usize) -> Option<Vec<String>> {
    let (mut complete, mut current) = (Vec::new(), vec![String::new()]);
    loop {
        let (text, tail) = rest.split_at(rest.find(['(', ')', '|']).unwrap_or(rest.len()));
        if text.starts_with(['*', '+', '?']) || depth > 8 {
            return None;
        }
        for start in current.iter_mut() {
            start.push_str(text);
        }
        *rest = tail;
        if let Some(tail) = tail.strip_prefix('|') {
            *rest = tail;
            complete.append(&mut current);
            current.push(String::new());
        } else if let Some(tail) = tail.strip_prefix('(') {
            *rest = tail;
            let mut ends = group(rest, depth + 1)?;
            *rest = rest.strip_prefix(')')?;
            if let Some(tail) = rest.strip_prefix('?') {
                *rest = tail;
                ends.push(String::new());
            }
            let joined = |start| ends.iter().map(move |end| format!("{start}{end}"));
            current = current.iter().flat_map(joined).collect();
        } else {
            complete.append(&mut current);
            return Some(complete);
        }
        if complete.len() + current.len() > MAX_ALTERNATIVES {
            return None;
        }
    }
}

/// Escapes `text`, so that a regular expression matches it literally.
pub fn escape(text: &str) -> String {
    let backslash = |c| r"\^$.|?*+()[]{}".contains(c).then_some('\\');
    text.chars().flat_map(|c| backslash(c).into_iter().chain([c])).collect()
}

/// Splits a regular expression into its literal prefix and the remainder.
pub fn literal_start(mut rest: &str) -> (String, &str) {
    let mut literal = String::new();
    loop {
        let escaped = rest.strip_prefix('\\').filter(|tail| tail.starts_with(['/', '.', '-']));
        let plain = rest.starts_with(|c: char| c.is_ascii_alphanumeric() || "/_-~".contains(c));
        let next = escaped.or(plain.then_some(rest)).map(|tail| tail.split_at(1));
        match next.filter(|(_, tail)| !tail.starts_with(['?', '*', '{'])) {
            Some((character, tail)) => (literal, rest) = (literal + character, tail),
            None => return (literal, rest),
        }
    }
}

/// Converts a PCRE expression to Holdfast's syntax, and replaces `$` with `end`. Returns `None` if Holdfast would
/// interpret the expression differently, as it does possessive quantifiers and operators in character classes.
pub fn portable(pattern: &str, end: &str) -> Option<String> {
    let (mut out, mut in_class, mut chars) = (String::new(), false, pattern.chars());
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        let continues = |starts: &[&str]| starts.iter().any(|start| rest.starts_with(start));
        match (c, in_class) {
            ('\\', _) => {
                let is_common = |c: &char| match c {
                    '<' | '>' | '\\' => false,
                    _ => !c.is_alphanumeric() || "dDsSwWbBAznrtx".contains(*c),
                };
                out.extend([c, chars.next().filter(is_common)?]);
                continue;
            }
            ('$', false) => {
                out += end;
                continue;
            }
            ('[', false) if !continues(&["]", "^]"]) => in_class = true,
            ('[', _) => return None,
            (']', true) => in_class = false,
            ('&' | '-' | '~', true) if rest.starts_with(c) => return None,
            ('*' | '+' | '?' | '}', false) if rest.starts_with('+') => return None,
            ('{', false)
                if !rest.split('}').next()?.chars().all(|c| c.is_ascii_digit() || c == ',') =>
            {
                return None;
            }
            ('(', false) if continues(&["?"]) && !continues(&["?:", "?i)", "?i:", "?<", "?P<"]) => {
                return None;
            }
            _ => {}
        }
        out.push(c);
    }
    Some(out).filter(|out| out.is_ascii())
}
