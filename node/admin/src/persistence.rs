//! Defines the admin API's types for listing and clearing persistence entries.

use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

use super::query::percent_encoded;

/// Selects bindings for an operator. It is the query string of `/v1/persistence`; absent fields match everything.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BindingFilter {
    /// The name of a persistence table, or of a listener that uses the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// A client's address, or a prefix of clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<Prefix>,
    /// A backend, as `GROUP/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The maximum number of entries to list. The default is 1,000, and a value above 10,000 is reduced to that limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
}

impl BindingFilter {
    /// The filter as a query string, without the leading `?`.
    pub fn to_query_string(&self) -> String {
        let (client, limit) =
            (self.client.map(|c| c.to_string()), self.limit.map(|limit| limit.to_string()));
        let all = [
            ("table", &self.table),
            ("client", &client),
            ("backend", &self.backend),
            ("limit", &limit),
        ];
        let pair = |(key, value): (&str, &Option<String>)| {
            Some(format!("{key}={}", percent_encoded(value.as_ref()?)))
        };
        all.into_iter().filter_map(pair).collect::<Vec<_>>().join("&")
    }
}

/// The response to `GET /v1/persistence`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BindingList {
    /// The matching entries, up to the limit.
    pub entries: Vec<BindingEntry>,
    /// The number of all matching entries.
    pub total: u64,
}

/// A persistence entry, which keeps clients on their backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BindingEntry {
    /// The name of the persistence table.
    pub table: String,
    /// The clients that share the backend.
    pub client: Prefix,
    /// The backend, as `GROUP/NAME`.
    pub backend: String,
    /// The backend's IP address.
    pub address: IpAddr,
    /// The time until the entry expires unless it is used, in milliseconds.
    pub expires_in_ms: u32,
}

/// The response to `DELETE /v1/persistence`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BindingsCleared {
    /// The number of entries that were removed.
    pub cleared: u64,
    /// The directors that did not answer. They may still have the entries.
    pub missing: Vec<String>,
}
