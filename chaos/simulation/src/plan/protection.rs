//! Chooses how the directors protect new sessions.

use holdfast_schema::format::Format;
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

    /// Starts with format 10 or older. There are then no commits, and an isolated director keeps its traffic for seconds.
    #[must_use]
    pub fn before_commits(self) -> Plan {
        Plan { format: self.format.min(Format::TENTH), ..self }
    }
}
