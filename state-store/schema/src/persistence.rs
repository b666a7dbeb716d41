//! Defines the records of session persistence. A *binding* assigns a client to a backend, so that the client's later
//! connections reach the same backend. Every director holds every binding.

use std::cmp::Reverse;
use std::hash::Hasher;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::admin::query::percent_encoded;
use crate::cluster::BackendId;
use crate::prefix::Prefix;

/// The ID of a persistence table, which is a hash of the table's name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TableId(pub u64);

impl TableId {
    /// The ID of the table with this name.
    pub fn of(name: &str) -> TableId {
        let mut hasher = SipHasher13::new();
        hasher.write(name.as_bytes());
        TableId(hasher.finish())
    }
}

/// Identifies a binding.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct BindingKey {
    /// The persistence table.
    pub table: TableId,
    /// The clients that share the backend.
    pub client: Prefix,
}

/// The evidence that a client exists. When memory is short, a binding displaces only bindings with less evidence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Evidence {
    /// A first packet has arrived. The binding lasts only as long as a handshake may take, and is not broadcast.
    Tentative,
    /// The client has a session, but its address could be forged: it uses UDP, or its replies bypass the directors.
    Unverified,
    /// The client has completed a TCP handshake whose sequence numbers a director has checked.
    Verified,
}

/// A binding, in the form in which directors exchange it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Binding {
    /// The table and the client.
    pub key: BindingKey,
    /// The client's backend.
    pub backend: BackendId,
    /// The number of times that the client has been moved because its backend became unavailable.
    pub generation: u32,
    /// The Unix time of the binding's creation, in milliseconds. It only orders conflicting bindings.
    pub stamp: u64,
    /// The evidence that the client exists.
    pub evidence: Evidence,
    /// The remaining lifetime, in milliseconds.
    pub ttl_ms: u32,
}

impl Binding {
    /// Whether this binding wins a conflict with another binding of the same client. A binding that moved the client
    /// wins, then a binding that a session has confirmed, and then the older one. All directors reach the same result.
    pub fn outranks(&self, other: &Binding) -> bool {
        let rank = |b: &Binding| {
            (b.generation, b.evidence > Evidence::Tentative, Reverse(b.stamp), b.backend)
        };
        rank(self) > rank(other)
    }
}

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
