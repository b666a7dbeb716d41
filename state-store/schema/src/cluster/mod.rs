//! Defines the cluster state: members, listeners, server groups, LIPs and planned changes.
//!
//! The control group replicates [`ClusterState`]. A [`ControlCommand`] changes the state, and every replica applies the
//! commands deterministically.

mod access;
mod certificates;
mod command;
mod coverage;
mod discovery;
mod edits;
mod extensions;
mod layout;
mod placement;
mod proxies;
mod revisions;
mod services;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

pub use access::*;
use bincode::{Decode, Encode};
pub use certificates::*;
pub use command::*;
pub use coverage::*;
pub use discovery::*;
pub use edits::*;
pub use extensions::*;
pub use placement::*;
pub use proxies::*;
pub use revisions::*;
use serde::{Deserialize, Serialize};
pub use services::*;

use crate::bucket::{BucketKey, ShardTable};
use crate::config::{BackendSpec, ClusterSpec, GroupSpec, ListenerSpec};
use crate::format::Format;
use crate::prefix::Prefix;
use crate::shared::Shared;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default, Encode, Decode,
            Serialize, Deserialize,
        )]
        #[serde(transparent)]
        #[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema), schemars(inline))]
        pub struct $name(pub $inner);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// A director's ID. The ID is assigned at `node add` and never reused. Operators refer to directors by name.
    DirectorId,
    u32
);
id!(
    /// The ID of a director's replica in all session groups. A director that has lost its session data gets a new ID.
    /// The control group identifies replicas by [`ControlFormation::replica`] instead.
    ReplicaId,
    u64
);
id!(
    /// A listener's ID.
    ListenerId,
    u32
);
id!(
    /// A server group's ID.
    GroupId,
    u32
);
id!(
    /// A backend's ID. A backend that is removed and added again gets a new ID.
    BackendId,
    u32
);

/// The replicated state of the control group. Its encoding is in `cluster/layout.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    /// The cluster ID: 32 hex digits, generated at `init`.
    pub cluster_id: String,
    /// The key of the hash that assigns each session to one of 64 buckets.
    pub bucket_key: BucketKey,
    /// The shard that stores the sessions of each bucket.
    pub shards: ShardTable,
    /// The number of session groups.
    pub shard_count: u16,
    /// The configuration's revision. Operators' compare-and-set updates compare this counter and no other.
    pub revision: u64,
    /// A counter that increases when `members` or the state of a member changes.
    pub membership_epoch: u64,
    /// The current members by ID. Removed members are not listed.
    pub members: BTreeMap<DirectorId, Member>,
    /// LIPs and their owners.
    pub lips: BTreeMap<IpAddr, LipAssignment>,
    /// The configuration as operators wrote it.
    pub spec: ClusterSpec,
    /// Listeners of `spec` with their IDs, by name, as the packet path runs them ([`ListenerSpec::lowered`]).
    pub listeners: Shared<BTreeMap<String, Listener>>,
    /// Groups of `spec`, and [`PROXY_GROUP`], with their IDs, by name.
    pub groups: BTreeMap<String, Group>,
    /// The outstanding join tokens, by the name of the director that may join.
    pub tokens: BTreeMap<String, JoinSlot>,
    /// The planned changes that are in progress.
    pub planned: Vec<PlannedChange>,
    /// The next IDs to allocate.
    pub next: NextIds,
    /// PEM of the cluster's CA certificate.
    pub ca_certificate: String,
    /// The CA's private key in PEM form. The key never leaves the replicas of the control group.
    #[serde(skip)]
    pub ca_key: String,
    /// The most recent request IDs and their outcomes, oldest first.
    #[serde(skip)]
    pub requests: Vec<(RequestId, ControlOutcome)>,
    /// The format that the members write. The format never decreases.
    #[serde(default)]
    pub format: Format,
    /// The generation and the replica IDs of the control group itself.
    #[serde(default)]
    pub control: ControlFormation,
    /// The results of the discovery sources. The backends that follow from them are in `groups`, but not in `spec`.
    #[serde(default)]
    pub discovery: Discovery,
    /// The proxies and their tokens.
    #[serde(default)]
    pub proxies: Proxies,
    /// The certificates of listeners, and the CAs that listeners and groups trust. They are never written as JSON.
    #[serde(skip)]
    pub certificates: Certificates,
    /// The change that is rolled back unless an operator confirms it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingChange>,
    /// The admin API's tokens, by name. They are never written as JSON.
    #[serde(skip)]
    pub access: BTreeMap<String, Grant>,
    /// The owners' services. Their listeners and groups are in `listeners` and `groups`, but not in `spec`.
    #[serde(skip)]
    pub services: Services,
    /// The directors that store each shard.
    #[serde(skip)]
    pub placement: Placement,
    /// The state that is encoded by name. All new state belongs here.
    #[serde(default, skip_serializing_if = "Extensions::is_empty")]
    pub extensions: Extensions,
}

/// Records how the control group was last created, and which of its replicas have been replaced.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ControlFormation {
    /// The group's generation. A group that permanently loses its majority is re-created as the next generation.
    pub generation: u32,
    /// The ID of the replica that began this generation.
    pub first: u64,
    /// The seat of each director whose replica in the control group lost its data and was replaced. A *seat* is a
    /// number that distinguishes a director's successive replicas. Its value is the director's boot count at the time
    /// of the replacement.
    pub seats: BTreeMap<DirectorId, u32>,
}

impl Default for ControlFormation {
    fn default() -> Self {
        ControlFormation { generation: 1, first: 1, seats: BTreeMap::new() }
    }
}

impl ControlFormation {
    /// The ID of a director's replica in the control group. The lower 32 bits are the director ID, and the upper 32
    /// bits are the director's seat. A replacement replica therefore has a new ID, and the votes and acknowledgements
    /// of the lost replica are not attributed to the replacement.
    pub fn replica(&self, director: DirectorId) -> u64 {
        let seat = self.seats.get(&director).copied().unwrap_or_default();
        ControlFormation::replica_with_seat(director, seat)
    }

    /// The ID of a director's replica with this seat.
    pub fn replica_with_seat(director: DirectorId, seat: u32) -> u64 {
        u64::from(seat) << 32 | u64::from(director.0)
    }

    /// The seat of a control replica; 0 for a director's first replica.
    pub fn seat(replica: u64) -> u32 {
        (replica >> 32) as u32
    }

    /// The director that a replica of the control group belongs to.
    pub fn director(replica: u64) -> DirectorId {
        DirectorId(replica as u32)
    }
}

/// The next IDs to allocate. IDs are never reused.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct NextIds {
    /// Next director.
    pub director: u32,
    /// Next Raft replica.
    pub replica: u64,
    /// Next listener.
    pub listener: u32,
    /// Next group.
    pub group: u32,
    /// Next backend.
    pub backend: u32,
    /// Next planned change.
    pub planned: u64,
}

/// A director of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Member {
    /// Director ID.
    pub id: DirectorId,
    /// The name that operators use, which is the `id` in the director's node file.
    pub name: String,
    /// The address at which other directors reach this director (QUIC over UDP).
    pub address: SocketAddr,
    /// The director's replica ID in the session groups. For the control group, see [`ControlFormation::replica`].
    pub replica: ReplicaId,
    /// The director's boot count.
    pub incarnation: u64,
    /// The director's administrative state.
    pub state: MemberState,
    /// Whether the control group has declared the director down.
    pub down: bool,
    /// Whether the director's previous run ended without a clean shutdown.
    pub unclean: bool,
    /// The SHA-256 hash of the director's public key (SubjectPublicKeyInfo), recorded when the director joined.
    pub key_fingerprint: [u8; 32],
    /// The prefixes of the director's directly connected subnets, as the director reported them. A director in LAN
    /// mode adds [`lan_marker`].
    pub connected: Vec<Prefix>,
}

/// The maximum number of directors in LAN mode. A heartbeat lists all of them in one frame.
pub const MAX_LAN_DIRECTORS: usize = 32;

/// The limited broadcast address, which a director in LAN mode lists among its connected prefixes. No interface can have
/// this address, and every format can encode it, so the mode can change with a restart of the daemon.
pub fn lan_marker() -> Prefix {
    Prefix::host(std::net::Ipv4Addr::BROADCAST.into())
}

/// Whether a connected prefix is [`lan_marker`].
pub fn is_lan_marker(prefix: &Prefix) -> bool {
    *prefix == lan_marker()
}

/// A joining member marks itself as a tie-breaker by reporting this prefix as its only connected prefix. No real
/// interface can have this address.
pub fn tie_breaker_marker() -> Prefix {
    Prefix::host(std::net::Ipv4Addr::UNSPECIFIED.into())
}

/// The reserved address that a director with `translates-vips` lists among its connected prefixes.
pub fn translation_marker() -> Prefix {
    Prefix::host([255, 255, 255, 254].into())
}

impl Member {
    /// The addresses of the director's machine.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let markers = [lan_marker(), translation_marker()];
        let hosts = self.connected.iter().filter(move |p| p.size() == 1 && !markers.contains(p));
        hosts.map(Prefix::address)
    }

    /// Whether the director was in LAN mode when it last started.
    pub fn is_lan(&self) -> bool {
        self.connected.iter().any(is_lan_marker)
    }
}

/// The administrative state of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum MemberState {
    /// The member replicates state, but does not attract traffic yet.
    Joining,
    /// The member serves traffic.
    Active,
    /// The member is moving its traffic to other directors.
    Draining,
    /// The member has withdrawn its routes, but still belongs to the cluster.
    Drained,
}

/// The assignment of one LIP to a director.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct LipAssignment {
    /// The director that opens sessions from this LIP. `None` if the LIP is unassigned or `quarantined`.
    pub owner: Option<DirectorId>,
    /// Whether the LIP is withheld from reuse because it has lost its owner and may still have sessions.
    pub quarantined: bool,
}

/// A listener with its ID.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Listener {
    /// Listener ID.
    pub id: ListenerId,
    /// The listener's configuration.
    pub spec: ListenerSpec,
}

/// A group with its ID and its backends.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Group {
    /// Group ID.
    pub id: GroupId,
    /// The group's configuration. The `backends` field below repeats the configured backends with their IDs.
    pub spec: GroupSpec,
    /// The declared and the discovered backends, by name.
    pub backends: Shared<BTreeMap<String, Backend>>,
}

/// A backend with its ID.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Backend {
    /// Backend ID.
    pub id: BackendId,
    /// The backend's configuration.
    pub spec: Shared<BackendSpec>,
}

/// A reservation that lets one new machine join the cluster with a token.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct JoinSlot {
    /// SHA-256 of the token's secret.
    pub secret_hash: [u8; 32],
    /// The token's expiry time in seconds since the Unix epoch, according to the clock of the leader that issued the
    /// token. The leader checks the expiry; the replicated state machine does not.
    pub expires_at_s: u64,
}

/// A director's join, drain or undrain. While such a change is in progress, all directors immediately replicate the
/// sessions that no witness has acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct PlannedChange {
    /// ID of the change.
    pub id: u64,
    /// The director that joins, drains, or comes back.
    pub director: DirectorId,
    /// The kind of change.
    pub kind: PlannedKind,
}

/// The kinds of planned change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum PlannedKind {
    /// A director joins or rejoins.
    Join,
    /// A director moves its traffic to other directors.
    Drain,
    /// A drained director serves again.
    Undrain,
}

impl ClusterState {
    /// A cluster at revision 1, without members, configuration or certificate authority.
    pub fn empty(cluster_id: String, bucket_key: BucketKey, shard_count: u16) -> ClusterState {
        ClusterState {
            cluster_id,
            bucket_key,
            shards: ShardTable::spread(shard_count),
            shard_count,
            revision: 1,
            membership_epoch: 1,
            members: BTreeMap::new(),
            lips: BTreeMap::new(),
            spec: ClusterSpec::default(),
            listeners: Shared::default(),
            groups: BTreeMap::new(),
            tokens: BTreeMap::new(),
            planned: Vec::new(),
            next: NextIds::default(),
            ca_certificate: String::new(),
            ca_key: String::new(),
            requests: Vec::new(),
            format: Format::default(),
            control: ControlFormation::default(),
            discovery: Discovery::default(),
            proxies: Proxies::default(),
            certificates: Certificates::default(),
            pending: None,
            access: BTreeMap::new(),
            services: Services::default(),
            placement: Placement::default(),
            extensions: Extensions::default(),
        }
    }

    /// The directors and the tie-breaker.
    pub fn control_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.values().chain(&self.extensions.tie_breaker)
    }

    /// The director or tie-breaker with this ID.
    pub fn control_member(&self, id: DirectorId) -> Option<&Member> {
        self.members.get(&id).or(self.extensions.tie_breaker.as_ref().filter(|m| m.id == id))
    }

    /// Whether the cluster has two directors and no tie-breaker, so that only one director votes.
    pub fn is_bare_pair(&self) -> bool {
        self.members.len() == 2 && self.extensions.tie_breaker.is_none()
    }

    /// Whether `member` is known to have stopped forwarding, and has left the other director of a pair as the only
    /// voter.
    pub fn has_stopped(&self, member: &Member) -> bool {
        self.members.len() == 2
            && self.extensions.tie_breaker.as_ref().is_none_or(|third| third.down)
            && member.down
            && self.extensions.stopped.contains(&member.id)
    }

    /// The lowest ID that a director may have received without this state's knowledge. A director with a lower ID was
    /// removed, unless it is a member.
    pub fn first_unknown_director(&self) -> DirectorId {
        self.extensions.skipped_from.unwrap_or(DirectorId(self.next.director))
    }

    /// The secret from which the keys of LAN heartbeats and PROXY headers are derived.
    pub fn authentication_secret(&self) -> &BucketKey {
        self.extensions.secret.as_ref().map_or(&self.bucket_key, |secret| &secret.authentication)
    }

    /// The director or tie-breaker with this name.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.control_members().find(|m| m.name == name)
    }

    /// The LIPs this director owns, in order.
    pub fn lips_of(&self, director: DirectorId) -> impl Iterator<Item = IpAddr> + '_ {
        self.lips.iter().filter(move |(_, a)| a.owner == Some(director)).map(|(ip, _)| *ip)
    }

    /// The distinct VIPs of all listeners, in order.
    pub fn vips(&self) -> Vec<IpAddr> {
        let mut vips: Vec<IpAddr> = self.listeners.values().map(|l| l.spec.vip).collect();
        vips.sort();
        vips.dedup();
        vips
    }

    /// Whether a planned change is in progress.
    pub fn change_planned(&self) -> bool {
        !self.planned.is_empty()
    }
}
