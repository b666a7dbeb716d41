//! Defines the errors in configuration files. Each error has a location, a cause and a remedy.

use std::fmt;
use std::ops::Range;

use serde::Serialize;

/// One error or warning in a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ConfigError {
    /// The file's name, as the operator gave it.
    pub file: String,
    /// The line number, starting at 1.
    pub line: usize,
    /// The column number, counted in characters and starting at 1.
    pub column: usize,
    /// A description of the problem.
    pub message: String,
    /// The suggested remedy; may be empty.
    pub hint: String,
    /// The source line; empty if quoting it would not help.
    pub source: String,
    /// Number of characters that the error covers, starting at `column`.
    pub width: usize,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}: {}", self.file, self.line, self.column, self.message)?;
        if !self.source.is_empty() {
            let margin = self.line.to_string().len().max(4);
            let (pad, marks) = (" ".repeat(self.column - 1), "^".repeat(self.width.max(1)));
            write!(f, "\n{:>margin$} | {}", self.line, self.source)?;
            write!(f, "\n{:>margin$} | {pad}{marks}", "")?;
        }
        if !self.hint.is_empty() {
            write!(f, "\n  hint: {}", self.hint)?;
        }
        Ok(())
    }
}

/// All errors in a file, in line order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, thiserror::Error)]
#[serde(transparent)]
pub struct ConfigErrors(pub Vec<ConfigError>);

/// The maximum number of errors that are shown. Further errors are only counted.
const MAX_ERRORS_SHOWN: usize = 100;

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, error) in self.0.iter().take(MAX_ERRORS_SHOWN).enumerate() {
            if i > 0 {
                writeln!(f)?;
            }
            error.fmt(f)?;
        }
        match self.0.len().saturating_sub(MAX_ERRORS_SHOWN) {
            0 => Ok(()),
            more => write!(f, "\n... and {more} more"),
        }
    }
}

/// The maximum length of a source line that an error quotes.
const MAX_QUOTED_LINE_BYTES: usize = 160;

/// The size of the blocks into which the text is divided, in bytes. The characters of each block are counted in
/// advance, so that finding a column in a long line is cheap.
const BLOCK_BYTES: usize = 256;

/// Counts the characters that start in these bytes of UTF-8.
fn characters(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte & 0xc0 != 0x80).count()
}

/// Turns byte offsets of a text into lines and columns.
pub(super) struct Source<'t> {
    file: &'t str,
    text: &'t str,
    line_starts: Vec<usize>,
    /// The number of characters before each block. The last entry is the number of characters in the whole text.
    before_block: Vec<usize>,
}

impl<'t> Source<'t> {
    pub(super) fn new(file: &'t str, text: &'t str) -> Source<'t> {
        let newlines = text.bytes().enumerate().filter(|(_, b)| *b == b'\n').map(|(at, _)| at + 1);
        let totals = text.as_bytes().chunks(BLOCK_BYTES).scan(0, |total, block| {
            *total += characters(block);
            Some(*total)
        });
        Source {
            file,
            text,
            line_starts: std::iter::once(0).chain(newlines).collect(),
            before_block: std::iter::once(0).chain(totals).collect(),
        }
    }

    /// The number of characters before a byte offset within the text.
    fn characters_before(&self, offset: usize) -> usize {
        let block = offset / BLOCK_BYTES;
        self.before_block[block] + characters(&self.text.as_bytes()[block * BLOCK_BYTES..offset])
    }

    /// Returns the zero-based number of the line that contains a byte offset.
    pub(super) fn line_of(&self, offset: usize) -> usize {
        self.line_starts.partition_point(|start| *start <= offset).saturating_sub(1)
    }

    /// Returns the starting offset and the text of the line that contains a byte offset.
    pub(super) fn line_at(&self, offset: usize) -> (usize, &'t str) {
        let line = self.line_of(offset);
        let start = self.line_starts[line];
        let Some(next) = self.line_starts.get(line + 1) else {
            return (start, &self.text[start..]);
        };
        let text = &self.text[start..next - 1];
        (start, text.strip_suffix('\r').unwrap_or(text))
    }

    /// Builds an error that points to the bytes in `span`.
    pub(super) fn error(&self, span: &Range<usize>, message: String, hint: String) -> ConfigError {
        let line = self.line_of(span.start);
        let (start, line_text) = self.line_at(span.start);
        let end = start + line_text.len();
        let chars = |from: usize, to: usize| {
            self.characters_before(to).saturating_sub(self.characters_before(from))
        };
        let column = 1 + chars(start, span.start.min(end));
        let width = chars(span.start.min(end), span.end.min(end)).max(1);
        // Replace control characters with spaces. A tab would misalign the `^` markers, and an escape sequence would be
        // interpreted by the terminal.
        let quoted = if line_text.len() > MAX_QUOTED_LINE_BYTES { "" } else { line_text };
        let shown: String = quoted.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        let source = if shown.trim().is_empty() { String::new() } else { shown };
        ConfigError {
            file: self.file.to_owned(),
            line: line + 1,
            column,
            message,
            hint,
            source,
            width,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_become_lines_and_columns() {
        let text = "a = 1\n\té = \"x\"\nlast";
        let source = Source::new("f.toml", text);
        let at = text.find('x').unwrap();
        let error = source.error(&(at..at + 1), "bad".into(), "good".into());
        assert_eq!((error.line, error.column), (2, 7));
        assert_eq!(
            error.to_string(),
            "f.toml:2:7: bad\n   2 |  é = \"x\"\n     |       ^\n  hint: good"
        );
        let end = source.error(&(text.len()..text.len()), "end".into(), String::new());
        assert_eq!((end.line, end.column, end.width), (3, 5, 1));
        let none = Source::new("f", "").error(&(0..0), "empty".into(), String::new());
        assert_eq!(none.to_string(), "f:1:1: empty");
    }

    #[test]
    fn column_is_correct_in_long_multibyte_line() {
        let text = format!("a = 1\r\n{}x\r\n", "\u{20ac}".repeat(BLOCK_BYTES));
        let at = text.find('x').unwrap();
        let error = Source::new("f", &text).error(&(at..text.len()), "bad".into(), String::new());
        assert_eq!((error.line, error.column, error.width), (2, BLOCK_BYTES + 1, 1));
    }
}
