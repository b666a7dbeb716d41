//! Decodes files in the common text encodings, and makes their text safe to print.

/// Decodes UTF-8, UTF-16 or Latin-1. Normalizes line endings to `\n`, and Unicode spaces to ASCII spaces.
pub fn decode(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => utf16(u16::from_be_bytes),
        _ => {
            let mut text = String::new();
            for chunk in bytes.utf8_chunks() {
                text.push_str(chunk.valid());
                text.extend(chunk.invalid().iter().map(|byte| char::from(*byte)));
            }
            text
        }
    };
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

/// Escapes the characters that could control a terminal, reorder text or end a line.
pub fn printable(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        match c {
            '"' | '\'' | '\\' => out.push(c),
            c => out.extend(c.escape_debug()),
        }
    }
    out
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
