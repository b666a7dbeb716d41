//! Opens full-NAT sessions with SYN cookies: first the client's handshake with a director (`client`), and then that
//! director's handshake with a backend (`backend`). A handshake has these steps:
//!
//! - **Cookie.** The director answers the SYN without a session. The SYN-ACK returns to the MAC address that sent the
//!   SYN, so forged sources start no neighbour resolution.
//! - **Claim.** At the client's ACK, the director claims the cookie from its arbiters, so that no request is delivered
//!   twice. `node/layers/traffic/src/syn_cookies/claims.rs` describes the vote.
//! - **Backend.** The director opens and registers the session. Its SYN passes through the same code as a client's SYN,
//!   so limits, persistence, `retries` and `mss` apply. The backend's SYN-ACK determines the offset between the two
//!   sides' sequence numbers. The session is proposed only after that SYN-ACK, because an update of a stored session
//!   cannot carry the offset.
//! - **Copy.** The client's ACK waits until a witness has acknowledged the record with the offset, also in a pair and
//!   in a flood.
//! - **Commit.** A second vote follows, so a committed cookie's session survives its director. The client's ACK and
//!   data then reach the backend.
//!
//! A pair spends the cookie with its only vote. If the director fails between that vote and the session's registration,
//! the handshake is lost.
//!
//! If the backend's MSS is below the largest that a cookie can announce, the session stays out of the fast lane, and
//! workers split the client's segments (`segments`).

pub(super) mod backend;
pub(super) mod client;
pub(super) mod commit;
pub(super) mod pending;
pub(super) mod segments;
pub(super) mod translation;

use super::config::{CoreConfig, hasher};
use crate::rate_limit::{PrefixBudget, Rate};
use pending::PendingCookies;

/// How long a client with a SYN cookie may wait for the listener to admit it. The director then sends a reset, because
/// the client believes that it is connected.
const CONNECT_TIMEOUT_MS: u64 = 60_000;

/// The part of the core that answers SYNs with cookies, and keeps track of them until they have sessions.
pub(crate) struct Cookies {
    pending: PendingCookies,
    /// Limits how many SYN cookies are verified for flow keys that already have an open session.
    guess_budget: PrefixBudget,
}

impl Cookies {
    pub(crate) fn new(config: &CoreConfig, seed: u64) -> Cookies {
        let query_rate = Rate::new(config.queries_per_second, config.query_burst);
        Cookies {
            pending: PendingCookies::new(config.pending_cookies as usize, hasher(seed, 9)),
            guess_budget: PrefixBudget::new(query_rate, Rate::new(100, 1_000), hasher(seed, 6)),
        }
    }
}
