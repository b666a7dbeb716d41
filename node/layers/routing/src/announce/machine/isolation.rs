//! Lowers the routes of an *isolated* director, whose probes no longer reach a majority of the voters.
//!
//! Isolation begins after 300 ms without such a majority. It limits the preference in every stage, including a drain,
//! and a join waits until it ends. The routes have these metrics:
//!
//! | time | VIPs | own LIPs | other LIPs |
//! |---|---|---|---|
//! | the first fifth of `isolation-pause`, with BGP | 150 | 300 | 900 |
//! | afterwards | 300 | 300 | 900 |
//! | once it has forwarded a client's packet after the pause | 300 | 100 | 900 |
//! | for 300 ms after the isolation, with BGP | 150 | 100 | 200 |
//!
//! VIPs and LIPs thus move to the directors that are not isolated. If there are none, each LIP stays with its owner.
//! Clients that still arrive after the pause have no better route, so the director takes its LIPs back for their
//! replies.

use super::Inputs;
use crate::announce::desired::{DesiredLevels, Level};
use crate::announce::steps::QUIET_MS;

/// The limit that isolation puts on the levels of every stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Isolation {
    /// There is no limit.
    Connected,
    /// The director has offered its VIPs and LIPs to the others since this time.
    Offering(u64),
    /// Clients still arrived after the pause. Only this director has their new sessions, so it needs its LIPs back.
    Needed,
    /// The isolation ended at this time.
    Returning(u64),
}

impl Isolation {
    /// Advances the state, and returns the highest levels that may be announced. Routed VIPs pass through
    /// [`Level::Yielding`] in both directions, which prevents a loop between a leaf router and its spine.
    pub(super) fn step(
        &mut self,
        inputs: &Inputs,
        pause_ms: u64,
        is_routed: bool,
    ) -> DesiredLevels {
        use Isolation::{Connected, Needed, Offering, Returning};
        let now_ms = inputs.now_ms;
        let client_ms = now_ms.saturating_sub(inputs.quiet_clients_ms);
        *self = match (*self, inputs.is_isolated) {
            (Connected | Returning(_), true) => Offering(now_ms),
            (Offering(since_ms), true) if client_ms > since_ms + pause_ms => Needed,
            (Offering(_) | Needed, true) => *self,
            (Offering(_) | Needed, false) if is_routed => Returning(now_ms),
            (Returning(since_ms), false) if now_ms < since_ms + QUIET_MS => *self,
            (_, false) => Connected,
        };
        let (vips, lips) = match *self {
            Connected => (Level::Normal, Level::Normal),
            Offering(since_ms) if is_routed && now_ms < since_ms + pause_ms / 5 => {
                (Level::Yielding, Level::Offered)
            }
            Offering(_) => (Level::Worse, Level::Offered),
            Needed => (Level::Worse, Level::Reclaimed),
            Returning(_) => (Level::Yielding, Level::Normal),
        };
        DesiredLevels { vips, lips }
    }
}
