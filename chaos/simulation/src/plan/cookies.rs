//! Randomly chooses the TCP listener's `syn-cookies` setting, and whether segments with a cookie are replayed.

use holdfast_schema::config::SynCookies;
use holdfast_schema::session::ForwardingMode;

use super::{Fault, Plan, PlannedFault, S, Scheduling};
use crate::rng::Rng;

impl Plan {
    /// Draws the `syn-cookies` setting and whether cookies are replayed, from a separate random stream.
    #[must_use]
    pub(super) fn with_drawn_cookies(mut self) -> Plan {
        let rng = &mut Rng::new(self.seed, "SYN cookies");
        self.syn_cookies = match rng.below(5) {
            0 => SynCookies::Never,
            1 | 2 if self.forwarding.mode == ForwardingMode::FullNat => SynCookies::Always,
            _ => SynCookies::Auto,
        };
        self.replays = rng.chance(2, 3);
        if self.syn_cookies == SynCookies::Auto {
            // Few seeds have a listener that can forward SYNs statelessly, by hash, during a flood. Add extra
            // floods to those seeds, so that this path is tested often enough.
            if self.forwarding.mode != ForwardingMode::FullNat
                && self.scheduling == Scheduling::default()
                && self.lan.is_none()
                && rng.chance(1, 3)
            {
                let at_us = rng.between(3 * S, self.heal_us - 3 * S);
                self.faults.push(PlannedFault {
                    at_us,
                    until_us: at_us + 3 * S,
                    fault: Fault::Flood(0),
                });
            }
            // Keep each director's SYN rate only slightly above the threshold of its flood defence, so that the
            // directors start defending at different times.
            for planned in &mut self.faults {
                if let Fault::Flood(interval_us) = &mut planned.fault {
                    *interval_us = S / (rng.between(550, 900) * u64::from(self.directors));
                }
            }
        }
        self
    }

    /// Draws whether the servers speak first, from a separate random stream.
    #[must_use]
    pub(super) fn with_drawn_greetings(self) -> Plan {
        Plan { greetings: Rng::new(self.seed, "greetings").chance(1, 3), ..self }
    }

    /// Makes every TCP connection begin with a SYN cookie, and replays the clients' first segments.
    #[must_use]
    pub fn with_cookies(self) -> Plan {
        Plan { syn_cookies: SynCookies::Always, replays: true, ..self }
    }
}
