//! Prints results to standard output, as text or JSON. Notes for the user go to standard error, so that a pipe receives
//! only the result.

use std::io::{self, Write};

use clap::ValueEnum;
use serde_json::Value;

use crate::client::Client;
use crate::failure::Failure;

/// Prints results in the selected format.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// Text or JSON.
    pub format: Format,
}

impl Output {
    /// Prints a result. Depending on the selected format, either `text` or `json` is printed.
    pub fn result(self, json: &Value, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.json(json),
            Format::Table => self.text(&text()),
        }
    }

    /// Prints the result of a command that can change something. In JSON, the field `changed` says whether it did.
    pub fn change(
        self,
        changed: bool,
        mut json: Value,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        json["changed"] = changed.into();
        self.result(&json, text)
    }

    /// Prints `text`, followed by exactly one newline.
    pub fn text(self, text: &str) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        out.write_all(text.trim_end_matches('\n').as_bytes())
            .and_then(|()| out.write_all(b"\n"))
            .and_then(|()| out.flush())
            .map_err(|e| Failure::stdout(&e))
    }

    /// Prints indented JSON.
    pub fn json(self, json: &Value) -> Result<(), Failure> {
        self.text(&format!("{json:#}"))
    }

    /// Prints a note for the user to standard error.
    pub fn note(self, text: &str) {
        // Ignore write errors, because there is nowhere to report them if standard error is closed.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Prints remarks about a change, unless the output is JSON.
    pub fn notes(self, notes: &[String]) {
        notes
            .iter()
            .filter(|_| !self.is_json())
            .for_each(|note| self.note(&format!("note: {note}")));
    }

    /// Whether the output format is JSON.
    pub fn is_json(self) -> bool {
        self.format == Format::Json
    }
}

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Aligned text.
    Table,
    /// JSON.
    Json,
}

/// The state shared by all commands.
#[derive(Debug)]
pub struct Context {
    /// The printer for the command's results.
    pub output: Output,
    /// The client of the director's admin API.
    pub client: Client,
}
