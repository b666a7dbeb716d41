//! Defines the recent HTTP traffic that proxies report and that the status contains.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The HTTP requests that have ended in the last ten seconds. Items without requests are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct HttpTraffic {
    /// The responses to clients, by listener.
    pub listeners: BTreeMap<String, HttpCounts>,
    /// The responses to clients, by `LISTENER/RULE`. A rule is identified by its name, or else by its position.
    pub rules: BTreeMap<String, HttpCounts>,
    /// The responses from backends, by `GROUP/NAME`.
    pub backends: BTreeMap<String, HttpCounts>,
    /// Whether a proxy has also omitted items that had requests, because it reports at most 1,000.
    pub truncated: bool,
    /// The requests that have waited for a backend, by group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub queues: BTreeMap<String, QueueCounts>,
    /// The requests since a proxy's previous report, by `LISTENER/SITE` or `LISTENER/RULE`. Sums omit them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "json-schema", schemars(skip))]
    pub outcomes: BTreeMap<String, RequestOutcomes>,
}

/// What the clients of a site or a rule have got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestOutcomes {
    /// The number of requests and relayed connections.
    pub all: u64,
    /// The number of those that ended with a 5xx status.
    pub errors: u64,
    /// The number of those whose clients waited for a second or more, and then left without a response.
    pub abandoned: u64,
}

impl RequestOutcomes {
    /// Applies `operation` to each count and its counterpart in `other`.
    pub fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        RequestOutcomes {
            all: operation(self.all, other.all),
            errors: operation(self.errors, other.errors),
            abandoned: operation(self.abandoned, other.abandoned),
        }
    }
}

/// The requests in the queue of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct QueueCounts {
    /// The number of requests that are waiting now.
    pub waiting: u64,
    /// The number of requests that have left the queue.
    pub waited: u64,
    /// The total time that those requests have waited, in microseconds.
    pub time_us: u64,
}

/// The requests of one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct HttpCounts {
    /// The numbers of responses in the status classes 1xx to 5xx.
    pub classes: [u64; 5],
    /// The total duration of the requests, in microseconds.
    pub time_us: u64,
}

impl HttpCounts {
    /// The number of requests.
    pub fn total(&self) -> u64 {
        self.classes.into_iter().fold(0, u64::saturating_add)
    }

    /// Applies `operation` to each count and its counterpart in `other`.
    pub fn combine(self, other: HttpCounts, operation: impl Fn(u64, u64) -> u64) -> HttpCounts {
        HttpCounts {
            classes: std::array::from_fn(|class| {
                operation(self.classes[class], other.classes[class])
            }),
            time_us: operation(self.time_us, other.time_us),
        }
    }

    /// Describes the server errors if there are at least five and they exceed 5% of the requests.
    pub fn errors(&self) -> Option<String> {
        let (failed, total, seconds) = (self.classes[4], self.total(), HttpTraffic::WINDOW_S);
        (failed >= 5 && failed > total / 20).then(|| {
            format!("{failed} of {total} requests in the last {seconds} s ended with a 5xx status")
        })
    }
}

impl HttpTraffic {
    /// The time that the counts cover, in seconds.
    pub const WINDOW_S: u64 = 10;

    /// Adds the traffic of another process.
    pub fn add(&mut self, other: &HttpTraffic) {
        let sums = [&mut self.listeners, &mut self.rules, &mut self.backends];
        for (sums, items) in sums.into_iter().zip([&other.listeners, &other.rules, &other.backends])
        {
            for (name, counts) in items {
                let sum = sums.entry(name.clone()).or_default();
                *sum = sum.combine(*counts, u64::saturating_add);
            }
        }
        for (group, counts) in &other.queues {
            let sum = self.queues.entry(group.clone()).or_default();
            sum.waiting = sum.waiting.saturating_add(counts.waiting);
            sum.waited = sum.waited.saturating_add(counts.waited);
            sum.time_us = sum.time_us.saturating_add(counts.time_us);
        }
        self.truncated |= other.truncated;
    }
}
