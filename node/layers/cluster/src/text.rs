//! Formats text for operators.

/// Formats the first three items as a comma-separated list, followed by the number of remaining items.
pub fn list<T: ToString>(items: &[T]) -> String {
    let first: Vec<String> = items.iter().take(3).map(T::to_string).collect();
    match items.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Makes text from a certificate, a CA or a proxy safe to print on one line, and shortens it to `limit` characters.
pub fn printable(text: &str, limit: usize) -> String {
    // These characters separate lines or change the direction of the text.
    let is_layout = |c| matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().map(|c| if c.is_control() || is_layout(c) { ' ' } else { c }).take(limit).collect()
}
