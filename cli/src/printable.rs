//! Makes text from users safe to write to a terminal.

/// Replaces control characters, and the characters that change the direction of text, with `?`.
pub fn printable(text: &str) -> String {
    let reorders = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().map(|c| if c.is_control() || reorders(c) { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn escape_sequences_lose_their_effect() {
        assert_eq!(super::printable("é\x1b[2J\u{9b}1m\n\u{202e}x"), "é?[2J?1m??x");
    }
}
