//! Defines SYN cookies (RFC 4987 section 3.6), with which a director answers a SYN without keeping state.
//! `bpf/syn_cookie.h` issues the same cookies in the XDP program, and `core/cookies/mod.rs` describes the protocol.
#![forbid(unsafe_code)]

mod flood;
mod keys;
mod offer;
mod options;
mod state;

pub use flood::{FloodWatch, SynCounts, Unread};
pub use keys::{CookieKeys, KeyRing};
pub(crate) use options::{SynOptions, write_segment};
pub use state::Cookie;

/// The window scale that a cookie's SYN-ACK announces. The backend's window sizes are converted to this scale, which
/// gives a precision of 128 bytes and a maximum of 8 MiB.
pub(crate) const WINDOW_SCALE: u8 = 7;
