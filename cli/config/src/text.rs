//! Decodes the bytes of a configuration file as text, and detects lookalikes: characters that are invisible or resemble
//! TOML syntax, such as curly quotes.

/// The reason why a configuration file cannot be decoded as text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TextError {
    /// The line number of the error, counted from 1. `None` if the error concerns the whole file.
    line: Option<usize>,
    message: &'static str,
}

impl TextError {
    /// The remedy that is shown with the error.
    pub const HINT: &str = "save it as UTF-8";

    /// Formats the error for the file with this name.
    pub fn in_file(&self, name: &str) -> String {
        match self.line {
            None => format!("{name}: {}", self.message),
            Some(line) => format!("{name}:{line}: {}", self.message),
        }
    }
}

/// Decodes the bytes of a file as UTF-8. An oversized file is decoded lossily, because the caller may have truncated it
/// within a character. The parser then reports that the file is too large.
pub fn decode(bytes: Vec<u8>) -> Result<String, TextError> {
    if bytes.len() > holdfast_schema::config::limits::FILE_BYTES {
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    // Detect UTF-16 by its byte order mark. A file without the mark counts as UTF-16 if exactly one of its first two
    // bytes is zero.
    let is_utf16 = match bytes.as_slice() {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => true,
        [first, second, ..] => (*first == 0) != (*second == 0),
        _ => false,
    };
    if is_utf16 {
        return Err(TextError { line: None, message: "the file is UTF-16 text, not UTF-8" });
    }
    String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        TextError { line: Some(line), message: "the file is not UTF-8 text" }
    })
}

/// A character that resembles TOML syntax or is invisible.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Lookalike {
    /// Byte offset within the line.
    pub at: usize,
    /// The character.
    pub found: char,
    /// The character's name.
    pub name: &'static str,
    /// A hint that tells the user what to type instead.
    pub hint: &'static str,
}

/// Finds the first lookalike character in a line, ignoring quoted strings and comments. Lookalikes appear when text is
/// copied from web pages and word processors.
pub(super) fn lookalike(line: &str) -> Option<Lookalike> {
    let mut quote = None;
    for (at, found) in line.char_indices() {
        match (quote, found) {
            (None, '#') => return None,
            (None, '"' | '\'') => quote = Some(found),
            (Some(open), _) if open == found => quote = None,
            (Some(_), _) => {}
            (None, _) => {
                if let Some((name, hint)) = explain(found) {
                    return Some(Lookalike { at, found, name, hint });
                }
            }
        }
    }
    None
}

/// Finds a range of numbers such as `8000-8099` at a byte offset of a line. TOML parsers mistake it for a date.
pub(super) fn unquoted_range(line: &str, at: usize) -> Option<std::ops::Range<usize>> {
    // The bound keeps the cost of many errors in one long line linear.
    let length = |bytes: &mut dyn Iterator<Item = &u8>| {
        bytes.take(12).take_while(|b| b.is_ascii_digit() || **b == b'-').count()
    };
    let (before, after) = line.as_bytes().split_at_checked(at)?;
    let range = at - length(&mut before.iter().rev())..at + length(&mut after.iter());
    let (first, last) = line.get(range.clone())?.split_once('-')?;
    let is_value = line[..range.start].trim_end().ends_with(['=', '[', ','])
        || range.start < 12 && line[..range.start].trim().is_empty();
    (is_value && first.parse::<u16>().is_ok() && last.parse::<u16>().is_ok()).then_some(range)
}

fn explain(found: char) -> Option<(&'static str, &'static str)> {
    Some(match found {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", "type an ordinary space"),
        '\u{2000}'..='\u{200a}' | '\u{3000}' => {
            ("a space of special width", "type an ordinary space")
        }
        '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}' => {
            ("an invisible character", "delete it")
        }
        '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}' | '\u{2033}' => {
            ("a curly quote", "type straight quotes: \"")
        }
        '\u{2018}'..='\u{201b}' | '\u{2032}' => ("a curly quote", "type straight quotes: \""),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a dash", "type a plain hyphen: -"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_files_are_rejected() {
        let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        for bytes in [wide("\u{feff}kind"), wide("kind"), vec![0xfe, 0xff, 0, b'k'], vec![0, b'k']]
        {
            let error = decode(bytes).unwrap_err();
            assert_eq!(error.in_file("f"), "f: the file is UTF-16 text, not UTF-8");
        }
        let latin = decode(b"kind\n# \xe9".to_vec()).unwrap_err();
        assert_eq!(latin.in_file("f"), "f:2: the file is not UTF-8 text");
        for text in ["", "k", "kind = \"caf\u{e9}\""] {
            assert_eq!(decode(text.into()).as_deref(), Ok(text));
        }
    }

    #[test]
    fn lookalikes_in_quotes_and_comments_are_ignored() {
        let found = |line| lookalike(line).map(|l| (l.at, l.name));
        assert_eq!(found("name =\u{a0}\"web\""), Some((6, "a no-break space")));
        assert_eq!(found("name = \u{201c}web\u{201d}"), Some((7, "a curly quote")));
        assert_eq!(found("lip\u{2011}pool = []"), Some((3, "a dash")));
        assert_eq!(found("path = \"/\u{a0}\" # \u{2014} \u{201c}x\u{201d}"), None);
    }
}
