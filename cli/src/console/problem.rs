//! Defines the error that a page or a form displays.

use maud::{Markup, Render, html};

use super::html::{prose, sentence};
use crate::failure::Failure;

/// A failure, and the form field that caused it.
#[derive(Clone, Debug)]
pub struct Problem {
    /// The [code](Failure::code) of the failure.
    pub code: &'static str,
    pub message: String,
    pub hint: String,
    pub field: Option<String>,
    /// The field's current text, if another user has changed it.
    pub current: Option<String>,
}

impl Problem {
    pub fn new(code: &'static str, message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem { code, message: message.into(), hint: hint.into(), field: None, current: None }
    }

    /// The value of a form field is invalid.
    pub fn in_field(field: impl Into<String>, message: impl Into<String>) -> Problem {
        Problem { field: Some(field.into()), ..Problem::new("invalid", message, "") }
    }

    /// The named item does not exist.
    pub fn missing(kind: &str, name: &str) -> Problem {
        let hint = "it may have been removed; the history lists recent changes";
        Problem::new("not-found", format!("there is no {kind} \"{name}\""), hint)
    }

    /// Whether the login's token has expired or was removed.
    pub fn ends_login(&self) -> bool {
        self.code == "unauthenticated"
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        Problem::new(failure.code(), failure.message(), failure.hint())
    }
}

impl Render for Problem {
    fn render(&self) -> Markup {
        html! {
            .notice.bad role="alert" data-field=[&self.field] data-current=[&self.current] {
                @for line in self.message.lines() { p { strong { (prose(&sentence(line))) } } }
                @if !self.hint.is_empty() { p { (prose(&sentence(&self.hint))) } }
            }
        }
    }
}
