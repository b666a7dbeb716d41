//! Defines the cluster's *format*: the version of the data that its members, the directors, write to disk and send to
//! each other.
//!
//! The whole cluster has a single format ([`ClusterState::format`](crate::cluster::ClusterState)). A release of
//! Holdfast reads every format up to its [`Format::NEWEST`], and each member advertises the newest format that it can
//! read. The cluster upgrades to a newer format once all members can read that format. Until then, members write only
//! data that the member with the oldest release can read.
//!
//! A release adds at most one format, because each format needs its own fixtures and its own rules for mixed clusters.
//! Until the release, that format and the newest key level can grow, so mixing development builds in a cluster is
//! unsupported. A guarantee that needs the new format begins at the switch, and the code that it replaces stays for one
//! more release. RocksDB's table format and checksum do not change.
//!
//! These additions need a format:
//!
//! - New messages between directors are new kinds of frame.
//! - A session property that every director must honour, such as an authenticated PROXY header, takes a free bit of
//!   `SessionFlags`. Any value follows the record only if the bit is set.
//! - Cluster state and commands are fields of `Extensions` and variants of `ExtensionCommand`.
//! - A changed LAN heartbeat has a new version in its header.
//! - A rule that all directors must share, such as the choice of witnesses, the effect of an existing command or
//!   inheriting LIPs, has no encoding. The cluster's format selects the rule.
//!
//! These additions need none:
//!
//! - A setting of a listener, group, check or discovery source is a key with a level.
//! - A report or request that a peer may ignore is an optional JSON field or a new variant. So is data for proxies.
//!   Proxies have no format, so a feature also waits for their key level.
//! - The state of one director is a file beside the databases.
//! - The local state of a session takes free bits of the record in memory, so a restarted daemon still imports the
//!   records of the previous release.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A format version.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(transparent)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct Format(pub u16);

impl Format {
    /// The first format. A member that advertises no format reads only this format.
    pub const FIRST: Format = Format(1);
    /// Adds the `format` field to the cluster state. Also adds the commands that replace the cluster's certificate
    /// authority or a replica of the control group.
    pub const SECOND: Format = Format(2);
    /// Adds IPv6, the forwarding modes other than full NAT, and listener options.
    pub const THIRD: Format = Format(3);
    /// Adds tagged keys to listeners, groups and backends, so that further keys need no new format. Also adds
    /// discovered backends.
    pub const FOURTH: Format = Format(4);
    /// Adds proxies, the lowering of the listeners that they serve, and certificates.
    pub const FIFTH: Format = Format(5);
    /// Adds the configuration's history and changes that await confirmation.
    pub const SIXTH: Format = Format(6);
    /// Adds the admin API's tokens, and commands that change a single listener, group or backend.
    pub const SEVENTH: Format = Format(7);
    /// Adds owners, their tokens and their services.
    pub const EIGHTH: Format = Format(8);
    /// Adds SYN-cookie sessions, shard placement, and the messages that directors use for shards that they do not
    /// store.
    pub const NINTH: Format = Format(9);
    /// Adds state and commands that are encoded by name, such as the active backends and the time left for drains.
    pub const TENTH: Format = Format(10);
    /// Adds commits, which new sessions wait for, and authenticated PROXY headers.
    pub const ELEVENTH: Format = Format(11);
    /// Adds the state that the safe defaults of release 0.7.0 need. See docs/how-to/maintenance.md#compatibility.
    pub const TWELFTH: Format = Format(12);
    /// The oldest format in which this release serves traffic. A daemon first switches an older cluster to it.
    pub const OLDEST_SERVED: Format = Format::ELEVENTH;
    /// The newest format that this release reads and writes.
    pub const NEWEST: Format = Format::TWELFTH;

    /// Whether this release serves traffic in this format.
    pub fn is_served(self) -> bool {
        self >= Format::OLDEST_SERVED
    }

    /// The oldest release that can read this format.
    pub fn oldest_release(self) -> &'static str {
        match self.0 {
            ..=1 => "0.1.0",
            2..=3 => "0.2.0",
            4..=6 => "0.3.0",
            7..=9 => "0.4.0",
            10 => "0.5.0",
            11 => "0.6.0",
            12.. => "0.7.0",
        }
    }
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
