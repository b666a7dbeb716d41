//! The cluster state stored by the control group: members, listeners, groups, LIPs, planned changes.
//!
//! The control group replicates [`ClusterState`], and a [`ControlCommand`] changes it. The state store applies the
//! commands deterministically.

mod layout;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::bucket::{BucketKey, ShardTable};
use crate::config::{BackendSpec, ClusterSpec, GroupSpec, ListenerSpec};
use crate::format::Format;
use crate::prefix::Prefix;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default, Encode, Decode,
            Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// A director's ID. It is assigned at `node add` and never reused. Operators use names instead.
    DirectorId, u32
);
id!(
    /// The ID of a director's replica in all session groups. A director that has lost its session data gets a new ID.
    /// The control group identifies replicas by [`ControlFormation::replica`] instead.
    ReplicaId, u64
);
id!(
    /// A listener's ID.
    ListenerId, u32
);
id!(
    /// A server group's ID.
    GroupId, u32
);
id!(
    /// A backend's ID. A backend that is removed and added again gets a new ID.
    BackendId, u32
);

/// The replicated state of the control group. Its encoding is in `cluster/layout.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    /// The cluster ID: 32 hex digits, generated at `init`.
    pub cluster_id: String,
    /// Key of the bucket hash.
    pub bucket_key: BucketKey,
    /// Bucket to shard.
    pub shards: ShardTable,
    /// How many session groups there are.
    pub shard_count: u16,
    /// Configuration revision: the only counter that operators compare and set.
    pub revision: u64,
    /// Counts changes of `members` and their states.
    pub membership_epoch: u64,
    /// The current members by ID. Removed members are not listed.
    pub members: BTreeMap<DirectorId, Member>,
    /// LIPs and their owners.
    pub lips: BTreeMap<IpAddr, LipAssignment>,
    /// The configuration as operators wrote it.
    pub spec: ClusterSpec,
    /// Listeners of `spec` with their IDs, by name.
    pub listeners: BTreeMap<String, Listener>,
    /// Groups of `spec` with their IDs, by name.
    pub groups: BTreeMap<String, Group>,
    /// Outstanding join tokens, by name of the slot.
    pub tokens: BTreeMap<String, JoinSlot>,
    /// The planned changes in progress.
    pub planned: Vec<PlannedChange>,
    /// The next IDs to allocate.
    pub next: NextIds,
    /// PEM of the cluster's CA certificate.
    pub ca_certificate: String,
    /// PEM of the CA's key. Never leaves the replicas of the control group.
    #[serde(skip)]
    pub ca_key: String,
    /// The most recent request IDs and their outcomes, oldest first.
    #[serde(skip)]
    pub requests: Vec<(RequestId, ControlOutcome)>,
    /// The format that the members write. It never decreases.
    #[serde(default)]
    pub format: Format,
    /// The control group's own replicas.
    #[serde(default)]
    pub control: ControlFormation,
}

/// How the control group was last formed, and which of its replicas have been replaced.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ControlFormation {
    /// The group's generation. A group that permanently loses its majority is re-created as the next generation.
    pub generation: u32,
    /// The replica that began this generation.
    pub first: u64,
    /// The seats of directors whose control replica lost its data and was replaced. A *seat* distinguishes a director's
    /// successive replicas: it is the director's boot count at the time of the replacement.
    pub seats: BTreeMap<DirectorId, u32>,
}

impl Default for ControlFormation {
    fn default() -> Self {
        ControlFormation { generation: 1, first: 1, seats: BTreeMap::new() }
    }
}

impl ControlFormation {
    /// The ID of a director's replica in the control group. The lower 32 bits are the director ID, and the upper 32
    /// bits are its seat. A replacement thus has a new ID, so the votes and acknowledgements of the lost replica are
    /// not attributed to it.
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
    /// The name operators use; `id` in its node file.
    pub name: String,
    /// Where peers reach it (QUIC over UDP).
    pub address: SocketAddr,
    /// Its replica ID in the session groups. For the control group, see [`ControlFormation::replica`].
    pub replica: ReplicaId,
    /// Its boot count.
    pub incarnation: u64,
    /// Its administrative state.
    pub state: MemberState,
    /// Whether the control group has declared it down.
    pub down: bool,
    /// Whether the run before its current incarnation ended without a clean shutdown.
    pub unclean: bool,
    /// SHA-256 of its certificate's public key (SubjectPublicKeyInfo), pinned at join.
    pub key_fingerprint: [u8; 32],
    /// Prefixes directly connected to it, as it reported them.
    pub connected: Vec<Prefix>,
}

/// The administrative state of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// It replicates, and does not attract traffic yet.
    Joining,
    /// It serves traffic.
    Active,
    /// It is moving its traffic to other directors.
    Draining,
    /// It is withdrawn but still a member.
    Drained,
}

/// A local address of FullNAT.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct LipAssignment {
    /// The director that opens sessions from this LIP; `None` if the LIP is free or orphaned.
    pub owner: Option<DirectorId>,
    /// A removed director's LIP that may still have sessions.
    pub quarantined: bool,
}

/// A listener with its ID.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Listener {
    /// Listener ID.
    pub id: ListenerId,
    /// Its configuration.
    pub spec: ListenerSpec,
}

/// A group with its ID and its backends.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Group {
    /// Group ID.
    pub id: GroupId,
    /// Its configuration. The `backends` field below repeats the configured backends with their IDs.
    pub spec: GroupSpec,
    /// The backends by name.
    pub backends: BTreeMap<String, Backend>,
}

/// A backend with its ID.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Backend {
    /// Backend ID.
    pub id: BackendId,
    /// Its configuration.
    pub spec: BackendSpec,
}

/// An open slot through which a new machine can join with a token.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct JoinSlot {
    /// SHA-256 of the token's secret.
    pub secret_hash: [u8; 32],
    /// Expiry in Unix time (s), by the clock of the issuing leader. The leader checks it; the state machine does not.
    pub expires_at_s: u64,
}

/// A join, drain or undrain. While it is in progress, all directors replicate every session immediately.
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
pub enum PlannedKind {
    /// A director joins or rejoins.
    Join,
    /// A director moves its traffic to other directors.
    Drain,
    /// A drained director serves again.
    Undrain,
}

/// Identifies a command, so that retries can be recognised.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// A command for the control group.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum ControlCommand {
    /// Replace the configuration if its revision is still `expected`.
    Configure {
        /// The revision the change was made against.
        expected: u64,
        /// The whole new configuration.
        spec: Box<ClusterSpec>,
        /// Drop the live sessions of removed listeners and backends. The reason is logged.
        force: Option<String>,
    },
    /// Open a slot for a new director.
    IssueToken {
        /// The name of the new director.
        name: String,
        /// The slot.
        slot: JoinSlot,
        /// Unix time (s) by the clock of the proposing leader, which overwrites the sender's value. Slots that expired
        /// before this time are dropped.
        now_s: u64,
    },
    /// A new director consumes its slot. The leader has already checked the secret and the expiry.
    Join {
        /// The name of the slot.
        name: String,
        /// SHA-256 of the secret that the director presented.
        secret_hash: [u8; 32],
        /// Where peers reach it.
        address: SocketAddr,
        /// SHA-256 of its public key.
        key_fingerprint: [u8; 32],
        /// Prefixes directly connected to it.
        connected: Vec<Prefix>,
    },
    /// A member has started or restarted.
    Started {
        /// The member.
        director: DirectorId,
        /// Where peers reach it now.
        address: SocketAddr,
        /// Its last run ended without a clean shutdown.
        unclean: bool,
        /// It has lost the data of its session groups and needs a new replica ID.
        amnesiac: bool,
        /// Prefixes directly connected to it.
        connected: Vec<Prefix>,
    },
    /// Declare a member down or up, based on whether a majority of observers receives its heartbeats.
    SetDown {
        /// The member.
        director: DirectorId,
        /// The incarnation that was observed. The command does not affect any other incarnation.
        incarnation: u64,
        /// Down or up.
        down: bool,
    },
    /// Move a member to another state.
    SetState {
        /// The member.
        director: DirectorId,
        /// The new state.
        state: MemberState,
        /// Proceed even if a precondition fails. The reason is logged.
        force: Option<String>,
    },
    /// Begin a planned change.
    BeginPlanned {
        /// The affected director.
        director: DirectorId,
        /// The kind of change.
        kind: PlannedKind,
    },
    /// End a planned change.
    EndPlanned {
        /// ID of the change.
        id: u64,
    },
    /// Remove a member and revoke its key.
    Remove {
        /// The member.
        director: DirectorId,
        /// Proceed even if a precondition fails. The reason is logged.
        force: Option<String>,
    },
    /// Return a quarantined LIP to the pool.
    ReleaseLip {
        /// The LIP.
        lip: IpAddr,
    },
    /// A member has finished the work of one state and advances to the next. The command may arrive late: it has no
    /// effect if the member is no longer in `from`, for example because an operator has started a drain.
    Proceed {
        /// The member.
        director: DirectorId,
        /// The state it was in.
        from: MemberState,
        /// The new state.
        to: MemberState,
    },
    /// Make members write this format from now on, because all of them can read it. (Since format 2.)
    RaiseFormat {
        /// The new format.
        to: Format,
        /// The next director ID at the time when all members were found to support the format. If a director has joined
        /// since then, it is not yet known which formats that director supports.
        next_director: u32,
    },
    /// A member's control replica has lost its data and is re-created with a new ID. (Since format 2.)
    TakeSeat {
        /// The member.
        director: DirectorId,
        /// The member's boot count when the replica was re-created.
        seat: u32,
    },
    /// Replace the cluster's CA. Outstanding join tokens name the old CA and become invalid. (Since format 2.)
    ReplaceAuthority {
        /// PEM of its certificate.
        certificate: String,
        /// PEM of its key.
        key: String,
    },
}

impl ControlCommand {
    /// The oldest format that can encode this command.
    pub fn min_encoding_format(&self) -> Format {
        match self {
            ControlCommand::RaiseFormat { .. }
            | ControlCommand::TakeSeat { .. }
            | ControlCommand::ReplaceAuthority { .. } => Format::SECOND,
            ControlCommand::Configure { spec, .. } => spec.layout(),
            _ => Format::FIRST,
        }
    }

    /// The oldest format whose members can carry out this command.
    pub fn required_format(&self) -> Format {
        match self {
            ControlCommand::Configure { spec, .. } => spec.required_format(),
            _ => self.min_encoding_format(),
        }
    }
}

/// The outcome of a command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum ControlOutcome {
    /// The command succeeded. The fields hold the values after it was applied.
    Done {
        /// Configuration revision.
        revision: u64,
        /// Membership epoch.
        membership_epoch: u64,
        /// The ID that the command allocated (for a director or a planned change), if any.
        number: Option<u64>,
    },
    /// Refused, nothing changed.
    Refused(Refusal),
}

/// Why a command was refused.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Refusal {
    /// The kind of refusal.
    pub code: RefusalCode,
    /// One sentence with the location and the cause, including any calculation behind the refusal.
    pub message: String,
    /// The remedy.
    pub hint: String,
}

/// Kinds of refusal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RefusalCode {
    /// The named object does not exist.
    NotFound,
    /// The name or ID is already in use.
    Exists,
    /// The configuration was changed concurrently.
    RevisionConflict,
    /// The command would lose the quorum, the last director serving a VIP or live sessions, or break a design rule.
    Precondition,
    /// The configuration is inconsistent, or conflicts with the directors' networks.
    Invalid,
    /// The token is wrong, used or expired; the key is not pinned.
    NotAllowed,
    /// Not supported yet.
    Unsupported,
}

impl ClusterState {
    /// The member with this name.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members.values().find(|m| m.name == name)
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

    /// Whether a planned change is in progress, so that every director replicates every session immediately.
    pub fn change_planned(&self) -> bool {
        !self.planned.is_empty()
    }
}
