//! Ensures that no two directors forward to different backends of a group with `single-active`.
//!
//! The leader *selects* a backend, and stores the selection in the control group.
//!
//! Each director *claims* that backend from all directors, itself included, and holds a
//! *lease* while a majority has *granted* the claim. A director grants a claim only after all its grants for other
//! backends of the group have expired or were released. Any two majorities share a director, so all valid leases of a
//! group name the same backend, whatever the leaders select.

mod grantor;
mod lessee;
mod participant;
mod service;
#[cfg(test)]
mod tests;
mod tie_breaker;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::cluster::{BackendId, DirectorId, GroupId};
use serde::{Deserialize, Serialize};

pub use participant::{Knowledge, Participant};
pub use service::{Request, SingleActive};
pub use tie_breaker::TieBreakerGrants;

/// The duration of a limited lease, in milliseconds.
const LEASE_MS: u64 = 3_000;

/// The backend that a director claims as active in each `single-active` group. By sending this message, the director
/// confirms that it no longer forwards to any other backend of these groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claims {
    /// The sender's boot count and a request counter. Together they order the sender's requests.
    serial: (u64, u64),
    backends: BTreeMap<GroupId, BackendId>,
    /// Whether the grants last until they are released.
    unlimited: bool,
}

/// A director's knowledge of the cluster.
#[derive(Clone, Default)]
struct View {
    members: BTreeSet<DirectorId>,
    /// A joining director that may hold leases, but whose grants do not count yet.
    newcomer: Option<DirectorId>,
    selected: BTreeMap<GroupId, BackendId>,
}

impl View {
    /// Whether a majority consists of all directors. Leases then need not expire, because leasing another backend
    /// requires a grant from the current lease's holder.
    fn is_unanimous(&self) -> bool {
        self.members.len() <= 2
    }
}
