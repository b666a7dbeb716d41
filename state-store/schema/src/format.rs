//! The cluster's format: the version of the data that members write to disk and send to each other.
//!
//! The whole cluster has a single format ([`ClusterState::format`](crate::cluster::ClusterState)). A release reads
//! every format up to [`Format::NEWEST`], and each member advertises that limit to the others. The cluster upgrades
//! to a newer format once all members can read it. Until then, no member writes anything that the oldest member cannot
//! read.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A format version.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Format(pub u16);

impl Format {
    /// The first format. A member that advertises no format reads only this format.
    pub const FIRST: Format = Format(1);
    /// Adds the format field itself, the replacement of a control replica, and the replacement of the cluster's CA.
    pub const SECOND: Format = Format(2);
    /// Adds IPv6, the forwarding modes besides full NAT, and options of listeners.
    pub const THIRD: Format = Format(3);
    /// The newest format that this release reads and writes.
    pub const NEWEST: Format = Format::THIRD;
}

impl Default for Format {
    fn default() -> Self {
        Format::FIRST
    }
}

impl std::fmt::Display for Format {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
