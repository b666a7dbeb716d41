//! Defines the report's counts of DNS-like queries, which are single UDP requests that are never retried.
//!
//! A step is one injected fault or planned change.

use serde::{Deserialize, Serialize};

/// The queries sent from the start of a step until the start of the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueryReport {
    /// The number of queries sent.
    pub sent: u64,
    /// The number of queries without an answer.
    pub unanswered: u64,
    /// The unanswered queries that were sent while the router still used a failed director.
    pub in_outage: u64,
    /// How many other queries may be unanswered; `None` if the step has no limit.
    pub limit: Option<u64>,
}

impl QueryReport {
    /// The unanswered queries that were not sent while the router used a failed director.
    pub fn unexplained(self) -> u64 {
        self.unanswered.saturating_sub(self.in_outage)
    }

    /// Whether the unexplained losses exceed the limit, which fails the run.
    pub fn exceeds_limit(self) -> bool {
        self.limit.is_some_and(|limit| self.unexplained() > limit)
    }
}
