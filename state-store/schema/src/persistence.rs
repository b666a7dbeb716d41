//! Defines the records of session persistence. A *binding* assigns a client to a backend, so that the client's later
//! connections reach the same backend. Every director holds every binding.

use std::cmp::Reverse;
use std::hash::Hasher;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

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
