//! Holds the state of one import: the files that were read, the notes, and the budget.

use std::collections::{BTreeSet, HashMap};
use std::iter::successors;
use std::ops::RangeInclusive;

use holdfast_common::text::printable;
use holdfast_schema::config::{closest, limits};

use super::certificates::Certificates;
use super::notes::{Class, Note};
use super::statement::{Origin, Place, Statement, Tree, is_one_of};
use super::text::decode;
use super::{Error, Options, values};

/// The maximum size of a file together with its includes and the values of its variables.
pub const MAX_BYTES: usize = limits::IMPORT_BYTES;
/// The maximum depth of blocks, and of includes.
const MAX_DEPTH: usize = 16;
const MAX_FILES: usize = 2_000;
/// The limits of one statement. They bound the work for a statement that many services inherit.
const MAX_WORDS: usize = 1_000;
const MAX_STATEMENT_BYTES: usize = 64 << 10;
/// The budget of one import, in items. Each word of the input costs one item, as does each value to which a reference
/// or range expands.
const MAX_ITEMS: usize = 2_000_000;
/// Each statement counts this many items towards `MAX_ITEMS`, in addition to its words, because it may produce a note.
const STATEMENT_ITEMS: usize = 4;
/// Spelling suggestions stop after this many notes, because each suggestion compares many words.
const MAX_SUGGESTIONS: usize = 500;

pub const SPLIT_HINT: &str = "split the configuration, and import the parts separately";

/// The error that [`Files::find`] returns if a pattern's folder exists but contains no matching file.
pub const NO_MATCH: &str = "no file matches";

/// Gives access to the files that a configuration includes. An error contains the cause, but not the file's name.
pub trait Files {
    /// The files that a pattern matches, in order. A relative pattern starts in the folder of the file `beside`.
    fn find(&self, pattern: &str, beside: &str) -> Result<Vec<String>, String>;

    /// Reads at most one byte more than [`MAX_BYTES`].
    fn read(&self, name: &str) -> Result<Vec<u8>, String>;
}

/// A decoded file.
pub struct Source {
    pub file: usize,
    pub text: String,
}

/// A note for several keywords: the space-separated keywords, the class, and the reason.
pub type Explanation = (&'static str, Class, &'static str);

pub struct Context<'a> {
    pub options: &'a Options,
    pub certificates: Certificates,
    /// The number of included files and folders that could not be read.
    pub unreadable_files: usize,
    files: &'a dyn Files,
    names: Vec<String>,
    /// For each included file, the file that includes it.
    includers: HashMap<usize, usize>,
    ports: HashMap<&'a str, u16>,
    /// The import's notes. The set removes duplicates, because a shared setting (as in `defaults`) produces the same
    /// note each time it is used.
    notes: BTreeSet<(Place, Class, String, String)>,
    /// The places of the settings that close listeners or rules.
    closures: BTreeSet<Place>,
    /// The defaults of the source program that have a note.
    defaults: BTreeSet<&'static str>,
    bytes: usize,
    items: usize,
}

impl<'a> Context<'a> {
    pub fn new(options: &'a Options, files: &'a dyn Files) -> Context<'a> {
        let ports = values::port_names(&options.services);
        Context {
            options,
            certificates: Certificates::default(),
            unreadable_files: 0,
            files,
            names: Vec::new(),
            includers: HashMap::new(),
            ports,
            notes: BTreeSet::new(),
            closures: BTreeSet::new(),
            defaults: BTreeSet::new(),
            bytes: 0,
            items: 0,
        }
    }

    pub fn error(&self, place: Place, message: &str, hint: &'static str) -> Error {
        let file = printable(&self.names[place.file]);
        let line = if place.line == 0 { String::new() } else { format!(":{}", place.line) };
        Error { message: format!("{file}{line}: {message}"), hint }
    }

    /// Counts text against the size limit.
    pub fn spend_bytes(&mut self, place: Place, bytes: usize) -> Result<(), Error> {
        self.bytes += bytes;
        let message = "the configuration, with its includes and variables, is larger than 8 MiB";
        if self.bytes > MAX_BYTES { Err(self.error(place, message, SPLIT_HINT)) } else { Ok(()) }
    }

    /// Charges `items` to the budget, and fails if the budget is exhausted.
    pub fn spend(&mut self, place: Place, items: usize) -> Result<(), Error> {
        self.items += items;
        if self.items > MAX_ITEMS {
            let message = format!("the configuration expands to more than {MAX_ITEMS} items");
            return Err(self.error(place, &message, SPLIT_HINT));
        }
        Ok(())
    }

    pub fn statement(&mut self, place: Place, words: Vec<String>) -> Result<Statement, Error> {
        if words.len() > MAX_WORDS
            || words.iter().map(String::len).sum::<usize>() > MAX_STATEMENT_BYTES
        {
            let message = format!("the statement has more than {MAX_WORDS} words or 64 KiB");
            return Err(self.error(place, &message, "look for a missing quote or semicolon"));
        }
        self.spend(place, words.len() + STATEMENT_ITEMS)?;
        Ok(Statement::new(place, words))
    }

    pub fn open_block(&self, tree: &mut Tree, statement: Statement) -> Result<(), Error> {
        if tree.depth() >= MAX_DEPTH {
            let message = format!("blocks are nested more than {MAX_DEPTH} deep");
            return Err(self.error(statement.place, &message, "look for missing closing braces"));
        }
        tree.open(statement);
        Ok(())
    }

    /// Closes the blocks that are deeper than `depth` and lack their closing braces.
    pub fn close_blocks(&mut self, tree: &mut Tree, depth: usize) {
        while tree.depth() > depth {
            let Some(block) = tree.close() else { return };
            let reason = "the block has no closing brace; check that it was read as you intended";
            self.note(&block.origin(), Class::Approximated, reason);
        }
    }

    /// Handles a closing brace. `outer` is the depth at which the current file began.
    pub fn close_block(
        &mut self,
        tree: &mut Tree,
        place: Place,
        outer: usize,
    ) -> Result<(), Error> {
        if tree.depth() > outer {
            tree.close();
        } else {
            self.note(
                &Origin { place, text: "}".into() },
                Class::LeftOut,
                "the brace closes no block",
            );
        }
        self.spend(place, STATEMENT_ITEMS)
    }

    pub fn add_file(&mut self, name: &str, bytes: &[u8]) -> Result<Source, Error> {
        let file = self.names.len();
        self.names.push(name.to_owned());
        self.spend_bytes(Place { file, line: 0 }, bytes.len())?;
        Ok(Source { file, text: decode(bytes) })
    }

    /// Reads the files that word `index` of a statement names, relative to the file `beside`. `depth` is the number of
    /// enclosing includes. A file that cannot be read causes a note, which ends with `consequence`.
    pub fn include(
        &mut self,
        statement: &Statement,
        index: usize,
        beside: usize,
        depth: usize,
        consequence: &str,
    ) -> Result<Vec<Source>, Error> {
        if depth >= MAX_DEPTH {
            let message = format!("includes are nested more than {MAX_DEPTH} deep");
            return Err(self.error(
                statement.place,
                &message,
                "look for a file that includes itself",
            ));
        }
        // Charge the budget first, because a search costs system calls even if it finds nothing.
        self.spend(statement.place, MAX_ITEMS / MAX_FILES / 2)?;
        let mut sources = Vec::new();
        let found = self.files.find(statement.take(index), &self.names[beside]);
        for name in found.unwrap_or_else(|mut reason| {
            // Treat a pattern with unsupported wildcards as unreadable instead of empty, because the source program may
            // find files that match it.
            if reason == NO_MATCH && statement.word(index).contains(['?', '[', '{', '\\']) {
                reason = "the only supported wildcard is `*`".to_owned();
            }
            self.unreadable_files += usize::from(reason != NO_MATCH);
            self.note(
                &statement.origin(),
                Class::LeftOut,
                format!("cannot be read: {reason}{consequence}"),
            );
            Vec::new()
        }) {
            if self.names.len() >= MAX_FILES {
                let message = format!("the configuration includes more than {MAX_FILES} files");
                return Err(self.error(statement.place, &message, SPLIT_HINT));
            }
            let includer = |file: &usize| self.includers.get(file).copied();
            if successors(Some(statement.place.file), includer).any(|file| self.names[file] == name)
            {
                let message = format!(
                    "the includes form a loop, because {} includes itself",
                    printable(&name)
                );
                return Err(self.error(
                    statement.place,
                    &message,
                    "remove this include, or narrow its pattern",
                ));
            }
            match self.files.read(&name) {
                Ok(bytes) => {
                    let source = self.add_file(&name, &bytes)?;
                    self.includers.insert(source.file, statement.place.file);
                    sources.push(source);
                }
                Err(reason) => {
                    self.unreadable_files += 1;
                    self.note(
                        &statement.origin(),
                        Class::LeftOut,
                        format!("cannot read {name}: {reason}{consequence}"),
                    );
                }
            }
        }
        Ok(sources)
    }

    /// Parses a port number or a service name. The result may be 0.
    pub fn port(&self, text: &str) -> Option<u16> {
        text.parse().ok().or_else(|| self.ports.get(text).copied())
    }

    pub fn note(&mut self, origin: &Origin, class: Class, reason: impl AsRef<str>) {
        self.notes.insert((
            origin.place,
            class,
            printable(&origin.text),
            printable(reason.as_ref()),
        ));
    }

    /// Writes a note that listeners or rules deny all clients because a setting could not be translated. The caller
    /// must make that change itself.
    pub fn note_closure(&mut self, origin: &Origin, cause: &str) {
        let reason = format!(
            "{cause}; the listeners and rules that it affects are closed, and their REVIEW comments show how to open them"
        );
        self.note_refusal(origin, reason);
    }

    /// Writes a note for a setting whose loss makes listeners or rules refuse clients.
    pub fn note_refusal(&mut self, origin: &Origin, reason: impl AsRef<str>) {
        self.closures.insert(origin.place);
        self.note(origin, Class::LeftOut, reason);
    }

    /// Writes a note for a default of the source program that Holdfast does not share, once for each import.
    pub fn note_default(&mut self, place: Place, default: &'static str, reason: &str) {
        if self.defaults.insert(default) {
            self.note(
                &Origin { place, text: format!("default: {default}") },
                Class::Approximated,
                reason,
            );
        }
    }

    /// Writes a note that covers a statement and its block.
    pub fn explain(&mut self, statement: &Statement, class: Class, reason: impl AsRef<str>) {
        statement.cover();
        self.note(&statement.origin(), class, reason);
    }

    /// Writes a note that covers some arguments of a statement.
    pub fn explain_words(
        &mut self,
        statement: &Statement,
        words: RangeInclusive<usize>,
        class: Class,
        reason: &str,
    ) {
        let text = super::text::excerpt(words.map(|index| statement.take(index)));
        self.note(
            &Origin { place: statement.place, text: text.trim_end().to_owned() },
            class,
            reason,
        );
    }

    /// Writes the notes for the unhandled statements whose keywords are in the table.
    pub fn explain_known(&mut self, statements: &[Statement], table: &[Explanation]) {
        for statement in statements.iter().filter(|statement| !statement.is_handled()) {
            let entry = table.iter().find(|entry| is_one_of(statement.keyword(), entry.0));
            if let Some((_, class, reason)) = entry {
                self.explain(statement, *class, reason);
            }
        }
    }

    /// Writes a note for every statement and argument that no reader has used. `keywords` are the spellings to suggest.
    pub fn report_unused(&mut self, statements: &[Statement], keywords: &str) {
        for statement in statements.iter().filter(|statement| !statement.is_covered()) {
            if statement.is_handled() {
                let unused = statement.quote(|_, used| !used);
                if !unused.text.is_empty() {
                    let keyword = super::text::excerpt([statement.keyword()]);
                    let reason =
                        format!("this part of `{keyword}` is invalid or has no equivalent");
                    self.note(&unused, Class::LeftOut, reason);
                }
                self.report_unused(&statement.children, keywords);
                continue;
            }
            let keyword = statement.keyword();
            let similar = (self.notes.len() < MAX_SUGGESTIONS && keyword.len() < 40)
                .then(|| closest(keyword, keywords.split_ascii_whitespace()));
            let mut reason = match similar.flatten() {
                Some(same) if same == keyword => {
                    "the setting is invalid, misplaced or repeated".to_owned()
                }
                Some(similar) => format!("the keyword is unknown; did you mean `{similar}`?"),
                None => "the setting is unknown or has no equivalent".to_owned(),
            };
            if !statement.children.is_empty() {
                reason += " (its block is left out too)";
            }
            self.explain(statement, Class::LeftOut, reason);
        }
    }

    /// The notes, ordered by file and line.
    pub fn into_notes(self) -> Vec<Note> {
        let note = |(place, class, setting, reason): (Place, _, _, _)| Note {
            file: printable(&self.names[place.file]),
            line: place.line,
            class,
            setting,
            reason,
            closes: class == Class::LeftOut && self.closures.contains(&place),
        };
        self.notes.into_iter().map(note).collect()
    }
}
