//! Chooses how the directors protect new sessions.

use holdfast_schema::protection::SecondCopy;

use super::Plan;
use crate::rng::Rng;

impl Plan {
    /// Draws `second-copy`, from a separate random stream. Most seeds wait for a witness at any distance.
    pub(super) fn with_drawn_second_copy(self) -> Plan {
        let second_copy = match Rng::new(self.seed, "second copy").below(10) {
            0 => SecondCopy::Auto,
            1 => SecondCopy::Nearest,
            2 => SecondCopy::NoWait,
            _ => SecondCopy::OtherDomain,
        };
        Plan { second_copy, ..self }
    }

    /// Forwards first packets at once, so that only registrations copy a session and detect its duplicates.
    #[must_use]
    pub fn no_wait(self) -> Plan {
        Plan { second_copy: SecondCopy::NoWait, ..self }
    }

    /// Like [`Plan::no_wait`], and an isolated director also keeps its traffic, as it does behind a router that ignores
    /// the routes' metrics. Both sides of a partition then open and forward sessions that the other side lacks.
    #[must_use]
    pub fn split_traffic(self) -> Plan {
        Plan { yields_traffic: false, ..self.no_wait() }
    }
}
