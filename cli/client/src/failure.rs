//! Defines how a command reports failure: with an exit code, a message, and a hint that suggests a remedy.

use std::io::{IsTerminal, Write};

use holdfast_admin::ErrorBody;
use holdfast_config::ConfigErrors;
use holdfast_schema::config::SpecError;
use serde_json::{Value, json};

/// The exit codes and their meanings, for `--help` and docs/cli.md.
pub const EXIT_CODES: [(u8, &str); 10] = [
    (0, "success"),
    (1, "error"),
    (2, "invalid usage"),
    (3, "the director cannot be reached"),
    (4, "not allowed"),
    (
        5,
        "unhealthy: no cluster yet, no majority, or `doctor`, `status --check` or `--check-services` found a problem",
    ),
    (6, "a precondition failed, or the configuration was changed concurrently"),
    (7, "timed out before the operation finished"),
    (8, "`config diff --exit-code` found a difference"),
    (130, "interrupted"),
];

/// The error code of a command that the user declined at the confirmation prompt.
const CANCELLED: &str = "cancelled";

/// The exit codes as `holdfast --help` shows them.
pub fn exit_codes() -> String {
    let lines = EXIT_CODES.iter().map(|(code, meaning)| format!("  {code:>3}  {meaning}"));
    format!("Exit codes:\n{}", lines.collect::<Vec<_>>().join("\n"))
}

/// The reason why a command failed.
#[derive(Clone, Debug)]
pub struct Failure {
    exit: u8,
    /// The machine-readable error code.
    code: &'static str,
    /// The message that describes where and why the command failed.
    message: String,
    /// The suggested remedy. It may be empty.
    hint: String,
    /// The key and value of an extra field in JSON output, for example the individual errors of a configuration.
    details: (&'static str, Value),
}

impl Failure {
    fn new(
        exit: u8,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        let (message, hint) = (message.into(), hint.into());
        Failure { exit, code, message, hint, details: ("errors", Value::Null) }
    }

    /// A general error (exit code 1).
    pub fn error(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(1, "error", message, hint)
    }

    /// The named item does not exist (exit code 1).
    pub fn not_found(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(1, "not-found", message, hint)
    }

    /// The command line is invalid (exit code 2).
    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(2, "usage", message, hint)
    }

    /// The director cannot be reached (exit code 3).
    pub fn unreachable(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(3, "unreachable", message, hint)
    }

    /// The operation is not permitted (exit code 4).
    pub fn not_allowed(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(4, "not-allowed", message, hint)
    }

    /// The cluster is unhealthy or does not exist yet (exit code 5).
    pub fn unhealthy(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(5, "unhealthy", message, hint)
    }

    /// A precondition failed (exit code 6).
    pub fn precondition(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(6, "precondition", message, hint)
    }

    /// A configuration file is based on a revision that is not the cluster's current one (exit code 6).
    pub fn outdated(message: String, hint: String, changes: Value) -> Failure {
        let mut failure = Failure::new(6, "revision-conflict", message, hint);
        failure.details = ("changes", changes);
        failure
    }

    /// The user declined the confirmation prompt (exit code 1). This is not an error, but the command did not succeed
    /// either.
    pub fn cancelled(message: &str) -> Failure {
        Failure::new(1, CANCELLED, message, "")
    }

    /// The time limit passed before the operation finished (exit code 7).
    pub fn deadline(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(7, "deadline", message, hint)
    }

    /// A comparison has found a difference, which is already printed (exit code 8).
    pub fn difference() -> Failure {
        Failure::new(8, "difference", "", "")
    }

    /// A signal interrupted the command (exit code 130).
    pub fn interrupted(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(130, "interrupted", message, hint)
    }

    /// A configuration file is invalid.
    pub fn config(errors: &ConfigErrors) -> Failure {
        let mut failure = Failure::new(1, "invalid", errors.to_string(), "");
        failure.details.1 = serde_json::to_value(errors).unwrap_or_default();
        failure
    }

    /// Another program's configuration cannot be imported. `notes` are the notes up to the error.
    pub fn import(message: String, hint: &str, notes: Value) -> Failure {
        Failure { details: ("notes", notes), ..Failure::new(1, "invalid", message, hint) }
    }

    /// Several files are invalid or unreadable.
    pub fn files(unreadable: Vec<Failure>, errors: &ConfigErrors) -> Failure {
        let mut failure = Failure::config(errors);
        if errors.0.is_empty() {
            failure.code = "error";
        }
        let describe = |f: &Failure| match f.hint.as_str() {
            "" => f.message.clone(),
            hint => format!("{}\n  hint: {hint}", f.message),
        };
        let mut messages: Vec<String> = unreadable.iter().map(describe).collect();
        messages.extend(Some(failure.message).filter(|text| !text.is_empty()));
        failure.message = messages.join("\n");
        if let Value::Array(details) = &mut failure.details.1 {
            let each = |f: &Failure| json!({ "message": f.message, "hint": f.hint });
            details.extend(unreadable.iter().map(each));
        }
        failure
    }

    /// A change would make the configuration inconsistent.
    pub fn spec(errors: &[SpecError]) -> Failure {
        let code = if errors.iter().all(|e| e.unsupported) { "unsupported" } else { "invalid" };
        let describe = |e: &SpecError| match e.hint.as_str() {
            "" => e.text(),
            hint => format!("{} ({hint})", e.text()),
        };
        let message = errors.iter().map(describe).collect::<Vec<_>>().join("\n       ");
        let mut failure = Failure::new(1, code, message, "");
        failure.details.1 = errors
            .iter()
            .map(|e| json!({ "message": e.text(), "hint": e.hint }))
            .collect::<Vec<_>>()
            .into();
        failure
    }

    /// The director rejected the request.
    pub fn refused(body: ErrorBody) -> Failure {
        Failure::new(body.code.exit_code(), body.code.name(), body.message, body.hint)
    }

    /// Standard output cannot be written. If the cause is a closed pipe (`holdfast ... | head`), the command succeeds
    /// without a message, because the reading program needs no more output.
    pub fn stdout(error: &std::io::Error) -> Failure {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Failure::new(0, "", "", ""),
            _ => Failure::error(format!("cannot write to standard output: {error}"), ""),
        }
    }

    /// The machine-readable error code.
    pub fn code(&self) -> &'static str {
        self.code
    }

    /// The message, without the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The suggested remedy.
    pub fn hint(&self) -> &str {
        &self.hint
    }

    /// Prefixes the message with `context`.
    pub fn with_context(mut self, context: &str) -> Failure {
        self.message = format!("{context}: {}", self.message);
        self
    }

    /// Replaces the hint.
    pub fn with_hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = hint.into();
        self
    }

    /// Prints the failure to standard error and returns the exit code.
    pub fn report(&self, as_json: bool) -> u8 {
        if self.message.is_empty() {
            return self.exit;
        }
        let mut err = std::io::stderr().lock();
        // Ignore write errors, because there is nowhere to report them if standard error is closed.
        let _ = match as_json {
            true => {
                let mut body =
                    json!({ "code": self.code, "message": self.message, "hint": self.hint });
                let (key, details) = &self.details;
                if !details.is_null() {
                    body[*key] = details.clone();
                }
                writeln!(err, "{body}")
            }
            false if self.code == CANCELLED => writeln!(err, "{}", self.message),
            false => {
                let bold = err.is_terminal();
                let (on, off) = if bold { ("\x1b[1;31m", "\x1b[0m") } else { ("", "") };
                let hint = match self.hint.as_str() {
                    "" => String::new(),
                    hint => format!("\n hint: {hint}"),
                };
                writeln!(err, "{on}error{off}: {}{hint}", self.message)
            }
        };
        self.exit
    }
}
