//! Defines the verdict on whether a listener or a site serves its clients.

use serde::{Deserialize, Serialize};

holdfast_schema::labels! {
    /// What the clients of a listener or site get.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum Served {
        Down "down" "Nearly all clients fail, or would fail if they tried.";
        Degraded "degraded" "Over 5 % of the clients fail.";
        Served "served" "Clients are served.";
    }
}

/// The verdict on a listener or a site, for the whole cluster. See docs/how-to/monitoring.md#verdicts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Verdict {
    /// The listener's or the site's name.
    pub name: String,
    /// Whether the verdict is about a site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_site: bool,
    /// What clients get.
    pub state: Served,
    /// The number of recent connection attempts or requests on which the verdict is based.
    pub attempts: u64,
    /// The attempts that failed, with the most frequent failure first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<Failures>,
    /// Why the state is not `served`, such as `199 of 600 connections failed: web/web2 refused 199`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<String>,
}

/// The attempts that failed in the same way.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Failures {
    /// The reason, as in the labels of the metrics.
    pub reason: String,
    /// The backend, as `GROUP/NAME`, if one was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The number of attempts.
    pub count: u64,
}
