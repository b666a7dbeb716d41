//! Defines what a packet has learned by waiting.

use holdfast_schema::cluster::BackendId;

use crate::syn_cookie::Cookie;

/// The result of the query that a released packet has waited for. The first five variants correspond to the variants of
/// [`MissAnswer`](super::miss::MissAnswer).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Found,
    Denied,
    Unknown,
    Unanswered,
    Unreachable,
    /// The packet has waited for the choice of its backend.
    Placed(Placed),
}

/// The result of waiting for the choice of a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Placed {
    /// The other directors have answered, and any session or binding that they have is now known locally.
    Answered,
    /// The backend has already been chosen. Either another director chose it for a session that could not be installed
    /// here, or this director chose it before querying for the reply key.
    On(BackendId),
    /// The query was inconclusive.
    Unanswered,
}

/// The result of claiming a SYN cookie. It applies to the segments that waited for the claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CookieOutcome {
    /// This director may open one session with the cookie.
    Granted(Cookie),
    /// This director or another one has used the cookie.
    Spent(Cookie),
    /// An unreachable director may have used the cookie.
    Undecided(Cookie),
    /// A director has reserved the cookie, and may have failed before it registered a session.
    Reserved(Cookie),
    /// The session may complete its handshake with the backend. The value is the session's incarnation stamp.
    Committed(u64),
}

impl CookieOutcome {
    /// Turns `Granted` into `Spent`, after an attempt to open the cookie's session.
    pub(crate) fn used(self) -> CookieOutcome {
        if let CookieOutcome::Granted(cookie) = self { CookieOutcome::Spent(cookie) } else { self }
    }
}
