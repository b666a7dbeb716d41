//! Defines the report's counts of the traffic through proxies.

use serde::{Deserialize, Serialize};

use crate::workload::web::log::WebKind;

/// The results for one kind of web traffic, from the start of one scenario step to the start of the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WebReport {
    /// The kind of traffic.
    pub kind: WebKind,
    /// The number of successful exchanges.
    pub succeeded: u64,
    /// The number of requests that a GOAWAY frame moved to a new connection.
    pub repeated: u64,
    /// The number of streams that a draining proxy closed at its deadline.
    pub at_deadline: u64,
    /// The number of connections that were lost in a way that the fault permits.
    pub permitted: u64,
    /// The number of other failures. Any of them fails the run.
    pub failed: u64,
}

impl WebReport {
    /// The headings of [`WebReport::counts`].
    pub const HEADINGS: [&str; 5] = ["succeeded", "GOAWAY", "at deadline", "permitted", "failed"];

    /// The counts in the order of the report's columns.
    pub fn counts(&self) -> [u64; 5] {
        [self.succeeded, self.repeated, self.at_deadline, self.permitted, self.failed]
    }
}
