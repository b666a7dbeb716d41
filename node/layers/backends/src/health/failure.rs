//! Describes why a health check did not succeed, in text that is safe for logs and terminals.

use std::io;

/// The maximum length of a reason, in characters.
pub const MAX_REASON_CHARS: usize = 300;

/// The maximum number of bytes of a backend's reply that a reason quotes.
const MAX_QUOTED_BYTES: usize = 120;

/// Errors that indicate a local shortage of descriptors, memory, processes, ports or neighbour entries.
const LOCAL_ERRORS: [i32; 6] =
    [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::ENOBUFS, libc::EADDRNOTAVAIL, libc::EAGAIN];

/// The reason why a check did not succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The backend failed the check.
    Backend(String),
    /// The server works, but is a standby, and the check needs a writer.
    Standby,
    /// The server answers, but the check cannot log in, so the server's state is unknown.
    Refused(String),
    /// A temporary local error prevented the check, so the backend's state is unknown.
    Local(String),
    /// This director cannot run the check until an operator intervenes, for example by installing a program.
    Setup(String),
    /// This director lacks a valid password, and the backend also failed the part of the check that needs no
    /// password.
    SetupAndBackend(String),
    /// The backend failed an earlier reachability check, and that check cannot be repeated now. A reachability check
    /// tests the backend along the path that clients' packets take.
    Unverifiable,
}

impl Failure {
    /// A failure of the backend.
    pub fn backend(reason: impl Into<String>) -> Failure {
        Failure::Backend(reason.into())
    }

    /// The description for an operator.
    pub fn text(&self) -> &str {
        match self {
            Failure::Backend(text)
            | Failure::Refused(text)
            | Failure::Local(text)
            | Failure::Setup(text)
            | Failure::SetupAndBackend(text) => text,
            Failure::Standby => "the server is read-only",
            Failure::Unverifiable => "its VIP cannot be checked from this director",
        }
    }

    /// Adds the check's position in a list of checks to the description.
    pub fn of_check(mut self, number: usize) -> Failure {
        if let Failure::Backend(text)
        | Failure::Refused(text)
        | Failure::Local(text)
        | Failure::Setup(text)
        | Failure::SetupAndBackend(text) = &mut self
        {
            *text = format!("check {number}: {text}");
        }
        self
    }

    /// Classifies an error of a network operation.
    pub fn of_io(operation: &str, error: &io::Error) -> Failure {
        let reason = match holdfast_common::tls::backend_failure(error) {
            Some(cause) => format!("{operation}: {cause}"),
            None => format!("{operation}: {error}"),
        };
        if is_shortage(error) { Failure::Local(reason) } else { Failure::Backend(reason) }
    }

    /// Classifies an error of an operation that does not involve the backend.
    pub fn of_local_io(operation: &str, error: &io::Error) -> Failure {
        let reason = format!("{operation}: {error}");
        if is_shortage(error) { Failure::Local(reason) } else { Failure::Setup(reason) }
    }
}

fn is_shortage(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| LOCAL_ERRORS.contains(&code))
}

/// Quotes the beginning of a reply. Bytes other than printable ASCII are escaped.
pub fn quote(reply: &[u8]) -> String {
    let reply = reply.strip_suffix(b"\r\n").unwrap_or(reply);
    let (shown, rest) = reply.split_at(reply.len().min(MAX_QUOTED_BYTES));
    let text = shown.escape_ascii().to_string().replace("\\'", "'");
    format!("\"{text}\"{}", if rest.is_empty() { "" } else { "..." })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_resource_errors_are_not_backend_failures() {
        let full = io::Error::from_raw_os_error(libc::EMFILE);
        assert!(matches!(Failure::of_io("connect", &full), Failure::Local(_)));
        assert!(matches!(Failure::of_local_io("start", &full), Failure::Local(_)));
        let refused = io::Error::from_raw_os_error(libc::ECONNREFUSED);
        assert!(matches!(Failure::of_io("connect", &refused), Failure::Backend(_)));
        let denied = io::Error::from_raw_os_error(libc::EPERM);
        assert!(matches!(Failure::of_local_io("start", &denied), Failure::Setup(_)));
    }

    #[test]
    fn quotes_are_printable_and_bounded() {
        assert_eq!(quote(b"it's\xff\x1b\r\n"), r#""it's\xff\x1b""#);
        assert_eq!(quote(&[b'x'; 10_000]).len(), MAX_QUOTED_BYTES + 5);
    }
}
