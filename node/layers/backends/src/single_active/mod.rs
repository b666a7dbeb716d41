//! Ensures that no two directors forward to different backends of a group with `single-active`.
//!
//! The leader *selects* a backend, and stores the selection in the control group.
//!
//! Each director *claims* that backend from all directors, itself included, and holds a
//! *lease* while a majority has *granted* the claim. A director grants a claim only after all its grants for other
//! backends of the group have expired or were released. Any two majorities share a director, so all valid leases of a
//! group name the same backend, whatever the leaders select.
//!
//! A selection is stored before it is used, so it survives a crash of all directors, `take-over` and a recovery. After
//! all directors restart, the active backend is replaced unless it passes a check within `fall` times `interval`, plus
//! `timeout`. If the active backend becomes unavailable, its sessions continue until another backend is available.
//!
//! For at least 100 ms during a change, no director forwards to either backend. The former backend's connections are
//! then reset at both ends: at their next packet, or within about two seconds if they are idle. With direct server
//! return, only the clients are reset.
//!
//! Without a lease, a director drops the group's packets but keeps its sessions. A director that is cut off from the
//! majority gives up its VIPs and LIPs, so its connections continue on the other directors. A restarted director does
//! not count towards the majority for 3.5 s.
//!
//! With two directors and no tie-breaker, every new lease needs both directors. A director that stops in an orderly way
//! releases its lease, so the other director can change the active backend alone until either daemon next starts.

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
