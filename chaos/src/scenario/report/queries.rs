//! Defines the report's counts of DNS-like queries.

use serde::{Deserialize, Serialize};

/// The queries sent from the start of a step until the start of the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueryReport {
    /// The number of queries sent.
    pub sent: u64,
    /// The number of queries without an answer.
    pub unanswered: u64,
    /// The number of unanswered queries that were sent while the router still used a failed or isolated director.
    pub in_outage: u64,
    /// The maximum permitted number of unanswered queries, not counting `in_outage`.
    pub limit: u64,
}

impl QueryReport {
    /// The number of unanswered queries that a failed director does not explain, which are those not in `in_outage`.
    pub fn unexplained(self) -> u64 {
        self.unanswered.saturating_sub(self.in_outage)
    }

    /// Whether the number of unexplained queries exceeds the limit. If it does, the run fails.
    pub fn exceeds_limit(self) -> bool {
        self.unexplained() > self.limit
    }
}
