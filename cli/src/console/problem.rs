//! Defines the error that a page or a form displays.

use maud::{Output, ToHtml, html};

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

    /// Whether the director would accept the refused request with a reason.
    pub fn can_be_forced(&self) -> bool {
        self.code == "precondition" && self.hint.contains("force")
    }

    /// Whether the login's token has expired or was removed.
    pub fn ends_login(&self) -> bool {
        self.code == "unauthenticated"
    }
}

/// The console's words for the phrases that name an option of the command line.
const PHRASES: [(&str, &str); 5] = [
    ("repeat with --force REASON", "force the change"),
    ("use --force with a reason", "force the change"),
    ("pass --client", "choose the type \"Client certificate\""),
    ("specify the private key's file with --key", "choose the private key's file"),
    ("belongs after --key", "belongs in the field for the key"),
];

/// Rewords a hint for users of forms. A clause that still names an option or a variable outside a command is dropped.
fn for_forms(hint: &str) -> String {
    let mut hint = hint.to_owned();
    for (phrase, replacement) in PHRASES {
        hint = hint.replace(phrase, replacement);
    }
    let names_option = |clause: &str| {
        clause.split('`').step_by(2).any(|text| text.contains(" --") || text.contains("$HOLDFAST"))
    };
    Vec::from_iter(hint.split("; ").filter(|clause| !names_option(clause))).join("; ")
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        // The origin of the console's own token means nothing to its users.
        let message = failure.message().replace(" of $HOLDFAST_TOKEN", "");
        Problem::new(failure.code(), message, for_forms(failure.hint()))
    }
}

impl ToHtml for Problem {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            .notice.bad role="alert" data-field=[&self.field] data-current=[&self.current] {
                @for line in self.message.lines() { p { strong { (prose(&sentence(line))) } } }
                @if !self.hint.is_empty() { p { (prose(&sentence(&self.hint))) } }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_name_options_only_in_commands() {
        for (hint, expected) in [
            ("correct it, or repeat with --force REASON", "correct it, or force the change"),
            ("wait; put a token in $HOLDFAST_TOKEN; add --dns-key", "wait"),
            ("run `holdfast setup --proxy`", "run `holdfast setup --proxy`"),
        ] {
            assert_eq!(for_forms(hint), expected);
        }
    }
}
