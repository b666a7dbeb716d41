//! Decodes the bytes of a file as text, and finds the causes of TOML errors that the parser does not name.

/// A file is not UTF-8 text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TextError {
    /// The line number of the first invalid byte, counted from 1.
    line: usize,
}

impl TextError {
    /// The remedy that is shown with the error.
    pub const HINT: &str = "save it as UTF-8";

    /// Formats the error for the file with this name.
    pub fn in_file(&self, name: &str) -> String {
        format!("{name}:{}: the file is not UTF-8 text", self.line)
    }
}

/// Decodes the bytes of a file as UTF-8, and removes a byte order mark. NUL is refused, because UTF-16 can be valid
/// UTF-8 otherwise.
///
/// An oversized file is decoded lossily and keeps its length, because the caller may have truncated it. The parser then
/// reports that the file is too large.
pub fn decode(bytes: Vec<u8>) -> Result<String, TextError> {
    if bytes.len() > holdfast_schema::config::limits::FILE_BYTES {
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = valid.split('\0').next().unwrap_or_default();
    if text.len() < bytes.len() {
        return Err(TextError { line: text.split('\n').count() });
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Like [`decode`], but replaces invalid UTF-8, so that a comment in Latin-1 does not make the file unusable.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, TextError> {
    decode(String::from_utf8_lossy(bytes).into_owned().into())
}

/// Finds the first non-ASCII character of a line outside strings and comments, with its byte offset. Text from web
/// pages and word processors has such characters, which are invisible or resemble TOML syntax.
pub(super) fn unquoted_non_ascii(line: &str) -> Option<(usize, char)> {
    let mut quote = None;
    for (at, found) in line.char_indices() {
        match (quote, found) {
            (None, '#') => return None,
            (None, '"' | '\'') => quote = Some(found),
            (None, _) if !found.is_ascii() => return Some((at, found)),
            (Some(open), _) if open == found => quote = None,
            _ => {}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_files_are_rejected() {
        let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        for bytes in [wide("\u{feff}kind"), wide("kind"), vec![0xfe, 0xff, 0, b'k'], vec![0, b'k']]
        {
            let error = decode(bytes).unwrap_err();
            assert_eq!(error.in_file("f"), "f:1: the file is not UTF-8 text");
        }
        let latin = decode(b"kind\n# \xe9".to_vec()).unwrap_err();
        assert_eq!(latin.in_file("f"), "f:2: the file is not UTF-8 text");
        assert_eq!(decode_lossy(b"\xef\xbb\xbf# \xe9").unwrap(), "# \u{fffd}");
        assert!(decode_lossy(&wide("\u{feff}kind")).is_err());
        for text in ["", "k", "kind = \"caf\u{e9}\""] {
            assert_eq!(decode(text.into()).as_deref(), Ok(text));
            assert_eq!(decode(format!("\u{feff}{text}").into()).as_deref(), Ok(text));
        }
    }

    #[test]
    fn characters_in_quotes_and_comments_are_ignored() {
        let found = unquoted_non_ascii;
        assert_eq!(found("name =\u{a0}\"web\""), Some((6, '\u{a0}')));
        assert_eq!(found("name = \u{201c}web\u{201d}"), Some((7, '\u{201c}')));
        assert_eq!(found("lip\u{2011}pool = []"), Some((3, '\u{2011}')));
        assert_eq!(found("path = \"/\u{a0}\" # \u{2014} \u{201c}x\u{201d}"), None);
    }
}
