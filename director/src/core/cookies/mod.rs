//! Opens full-NAT sessions with SYN cookies: first the client's handshake with a director (`client`), and then that
//! director's handshake with a backend (`backend`). `docs/internals/syn-cookies.md` describes the protocol.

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
