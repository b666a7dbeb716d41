//! Decodes files in the common text encodings, and splits and shortens their text.

use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Decodes UTF-8, UTF-16 or Latin-1. Normalizes line endings to `\n`, and Unicode spaces to ASCII spaces.
pub fn decode(bytes: &[u8]) -> String {
    let unless_marked = match bytes {
        [_, 0, ..] => UTF_16LE,
        [0, ..] => UTF_16BE,
        _ if str::from_utf8(bytes).is_ok() => UTF_8,
        _ => WINDOWS_1252,
    };
    let (text, _, _) = unless_marked.decode(bytes);
    // A lone carriage return ends a line only in a file without line feeds, so that line numbers match an editor's.
    let carriage_return = if text.contains('\n') { None } else { Some('\n') };
    let normalized = |c: char| match c {
        '\n' => Some(c),
        '\r' => carriage_return,
        '\u{feff}' | '\u{200b}'..='\u{200d}' | '\u{2060}' => None,
        c if c.is_whitespace() && !c.is_ascii() => Some(' '),
        c => Some(c),
    };
    text.chars().filter_map(normalized).collect()
}

/// Joins words with spaces, and shortens the result to the length that a note quotes.
pub fn excerpt<'w>(words: impl IntoIterator<Item = &'w str>) -> String {
    const MAX_CHARS: usize = 72;
    let mut chars =
        words.into_iter().flat_map(|word| [' '].into_iter().chain(word.chars())).skip(1);
    let start: String = chars.by_ref().take(MAX_CHARS).collect();
    if chars.next().is_some() { start + "..." } else { start }
}

/// Joins each line that ends with a backslash to the next one. Returns the lines with their first line numbers.
pub fn continued_lines(text: &str) -> impl Iterator<Item = (usize, String)> {
    let mut lines = (1..).zip(text.lines());
    std::iter::from_fn(move || {
        let (number, first) = lines.next()?;
        let mut line = first.to_owned();
        let is_comment = first.trim_start().starts_with(['#', '!']);
        while !is_comment && line.ends_with('\\') {
            line.pop();
            line.push(' ');
            line.push_str(lines.next().map_or("", |(_, next)| next));
        }
        Some((number, line))
    })
}
