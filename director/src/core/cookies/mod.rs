//! Opens full-NAT sessions with SYN cookies: first the client's handshake with a director (`client`), and then that
//! director's handshake with a backend (`backend`). `docs/internals/syn-cookies.md` describes the protocol.

mod backend;
mod client;
mod commit;
mod evidence;
mod pending;
mod segments;

pub(super) use backend::write_syn;
pub(super) use client::CookieOutcome;
pub(super) use pending::PendingCookies;

/// How long a listener may keep refusing a client that has a cookie. The client is then reset, because it considers
/// itself connected.
const CONNECT_TIMEOUT_MS: u64 = 60_000;
