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

/// How long a client with a SYN cookie may wait for the listener to admit it. The director then sends a reset, because
/// the client believes that it is connected.
const CONNECT_TIMEOUT_MS: u64 = 60_000;
