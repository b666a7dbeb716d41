//! Defines the admin API's description of the sources from which groups discover backends.

use holdfast_schema::config::DiscoveryType;
use serde::{Deserialize, Serialize};

/// All discovery sources.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SourceList {
    /// The sources, ordered by group.
    pub sources: Vec<SourceStatus>,
}

/// One discovery source and the result of its last query.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SourceStatus {
    /// The source's group.
    pub group: String,
    /// The source's name.
    pub name: String,
    /// The kind of source.
    #[serde(rename = "type")]
    pub kind: DiscoveryType,
    /// The DNS name, key prefix or file name.
    pub target: String,
    /// `pending` until the first query has ended, and then `ok`, `empty` or `failing`.
    pub state: String,
    /// The number of the source's backends, without those that have vanished.
    pub backends: u32,
    /// The number of backends that the source no longer lists and that are draining.
    pub vanished: u32,
    /// The number of results that did not become backends.
    pub left_out: u32,
    /// The first few of these results, each with the reason.
    pub left_out_reasons: Vec<String>,
    /// The reason why the last query failed completely or in part.
    pub error: Option<String>,
}
