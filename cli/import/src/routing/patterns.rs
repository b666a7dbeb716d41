//! Expands the groups and alternatives of a regular expression.

const MAX_ALTERNATIVES: usize = 64;
const MAX_LENGTH: usize = 1024;

/// Expands `pattern` into expressions without groups and `|` that together match the same texts. Returns `None` for a
/// repeated group, and for syntax that could change the meaning of `(`, `)` or `|`.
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
        current.iter_mut().for_each(|start| start.push_str(text));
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
