//! Defines the syntax tree that all readers share. Each word records whether a reader has used it.

use std::cell::Cell;

use super::text::excerpt;

/// A line of one of the imported files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Place {
    /// The index of the file, in the order of reading.
    pub file: usize,
    pub line: usize,
}

/// The place and text of a statement, for notes that are written after the reader has finished.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    pub place: Place,
    pub text: String,
}

/// Notes hide the words that follow one of these keywords, because notes end up in logs and bug reports.
const SECRETS: [&str; 7] = [
    "auth",
    "auth_pass",
    "password",
    "insecure-password",
    "authorization",
    "setenv",
    "ca-sign-pass",
];

const SEPARATORS: [char; 3] = [' ', ':', '\n'];

/// Whether a word is one of [`SECRETS`] or contains one, as the command `AUTH PASSWORD` does.
fn is_secret(word: &str) -> bool {
    word.split(SEPARATORS)
        .any(|part| SECRETS.iter().any(|secret| part.eq_ignore_ascii_case(secret)))
}

/// A keyword with its arguments and the statements of its block.
#[derive(Debug)]
pub struct Statement {
    pub place: Place,
    words: Vec<(String, Cell<bool>)>,
    pub children: Vec<Statement>,
    /// Whether a note covers the statement and its block.
    covered: Cell<bool>,
}

impl Statement {
    pub fn new(place: Place, words: Vec<String>) -> Statement {
        let words = words.into_iter().map(|word| (word, Cell::new(false))).collect();
        Statement { place, words, children: Vec::new(), covered: Cell::new(false) }
    }

    /// The number of words, including the keyword.
    pub fn len(&self) -> usize {
        self.words.len()
    }

    /// Returns a word without marking it as used. The result is empty past the last word.
    pub fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", |(word, _)| word)
    }

    pub fn keyword(&self) -> &str {
        self.word(0)
    }

    /// Returns the words from `first` on, without marking them as used.
    pub fn words_from(&self, first: usize) -> impl Iterator<Item = &str> + Clone {
        self.words.iter().skip(first).map(|(word, _)| word.as_str())
    }

    /// Marks a word and the keyword as used, and returns the word.
    pub fn take(&self, index: usize) -> &str {
        for (_, used) in [0, index].iter().filter_map(|index| self.words.get(*index)) {
            used.set(true);
        }
        self.word(index)
    }

    /// Marks the first `count` words as used.
    pub fn take_first(&self, count: usize) {
        self.words.iter().take(count).for_each(|(_, used)| used.set(true));
    }

    pub fn take_all(&self) {
        self.take_first(self.len());
    }

    /// Parses a word, and marks it as used if it is valid.
    pub fn value<'s, T>(
        &'s self,
        index: usize,
        parse: impl FnOnce(&'s str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.words.get(index)?.0)?;
        self.take(index);
        Some(value)
    }

    /// Like [`Statement::value`] for the word after the option at `index`. Both words are marked as used.
    pub fn option<'s, T>(
        &'s self,
        index: usize,
        parse: impl FnOnce(&'s str) -> Option<T>,
    ) -> Option<T> {
        self.value(index + 1, parse).inspect(|_| _ = self.take(index))
    }

    /// The statements of the block that have one of the keywords, which are separated by spaces.
    pub fn all<'s>(&'s self, keywords: &'s str) -> impl DoubleEndedIterator<Item = &'s Statement> {
        self.children.iter().filter(move |child| is_one_of(child.keyword(), keywords))
    }

    /// The last statement with one of the keywords, which is the statement that takes effect.
    pub fn last<'s>(&'s self, keywords: &'s str) -> Option<&'s Statement> {
        self.all(keywords).next_back()
    }

    /// Parses the first argument of [`Statement::last`].
    pub fn setting<'s, T>(
        &'s self,
        keywords: &'s str,
        parse: impl FnOnce(&'s str) -> Option<T>,
    ) -> Option<T> {
        self.last(keywords)?.value(1, parse)
    }

    pub fn cover(&self) {
        self.covered.set(true);
    }

    pub fn is_covered(&self) -> bool {
        self.covered.get()
    }

    /// Whether a reader has used the statement or written a note that covers it.
    pub fn is_handled(&self) -> bool {
        self.is_covered() || self.words.first().is_some_and(|(_, used)| used.get())
    }

    pub fn is_used(&self, index: usize) -> bool {
        self.words.get(index).is_some_and(|(_, used)| used.get())
    }

    /// Whether a reader has used every word, or written a note that covers the statement.
    pub fn is_complete(&self) -> bool {
        self.is_covered() || self.words.iter().all(|(_, used)| used.get())
    }

    pub fn has_secret(&self) -> bool {
        self.words_from(0).any(is_secret)
    }

    /// Quotes the selected words for a note. `select` receives each word's index and whether it is used.
    pub fn quote(&self, select: impl Fn(usize, bool) -> bool) -> Origin {
        let last_shown = self.words_from(0).position(is_secret).unwrap_or(usize::MAX);
        let selected =
            self.words.iter().enumerate().filter(|(at, (_, used))| select(*at, used.get()));
        let is_hidden =
            |at, word: &str| at > last_shown || at == last_shown && word.contains(SEPARATORS);
        let words = selected.map(|(at, (word, _))| if is_hidden(at, word) { "***" } else { word });
        Origin { place: self.place, text: excerpt(words) }
    }

    pub fn origin(&self) -> Origin {
        self.quote(|_, _| true)
    }
}

/// Whether a word is in a space-separated list. An item that ends with `*` matches a prefix.
pub fn is_one_of(word: &str, list: &str) -> bool {
    let matches =
        |item: &str| item.strip_suffix('*').map_or(item == word, |start| word.starts_with(start));
    list.split_ascii_whitespace().any(matches)
}

/// Assembles statements into nested blocks.
#[derive(Default)]
pub struct Tree {
    top: Vec<Statement>,
    open: Vec<Statement>,
}

impl Tree {
    /// The number of open blocks.
    pub fn depth(&self) -> usize {
        self.open.len()
    }

    fn current(&mut self) -> &mut Vec<Statement> {
        self.open.last_mut().map_or(&mut self.top, |block| &mut block.children)
    }

    pub fn push(&mut self, statement: Statement) {
        self.current().push(statement);
    }

    pub fn open(&mut self, statement: Statement) {
        self.open.push(statement);
    }

    /// Closes the innermost block, and returns its statement.
    pub fn close(&mut self) -> Option<&Statement> {
        let block = self.open.pop()?;
        self.push(block);
        self.current().last()
    }

    pub fn finish(mut self) -> Vec<Statement> {
        while self.close().is_some() {}
        self.top
    }
}
