//! Makes text from files, servers and other programs safe to print.

/// Escapes the characters that could control a terminal, reorder text or end a line. A tab becomes a space.
pub fn printable(text: &str) -> String {
    let mut shown = String::new();
    for c in text.chars() {
        match c {
            '\t' => shown.push(' '),
            '"' | '\'' | '\\' => shown.push(c),
            _ => shown.extend(c.escape_debug()),
        }
    }
    shown
}

/// Like [`printable`], but the result has at most `max_chars` characters. Three dots mark a cut.
pub fn abridged(text: &str, max_chars: usize) -> String {
    let shown = printable(text);
    if shown.chars().count() <= max_chars {
        return shown;
    }
    shown.chars().take(max_chars - 3).chain("...".chars()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_once() {
        let shown = printable("a\x1b[2J\n\u{202e}é\t\"b\" \\");
        assert_eq!(shown, r#"a\u{1b}[2J\n\u{202e}é "b" \"#);
        assert_eq!(printable(&shown), shown);
    }

    #[test]
    fn limit_includes_escapes_and_dots() {
        assert_eq!(abridged("ééééé", 5), "ééééé");
        assert_eq!(abridged("éééééé", 5), "éé...");
        assert_eq!(abridged("\0\0\0", 5), r"\0...");
    }
}
