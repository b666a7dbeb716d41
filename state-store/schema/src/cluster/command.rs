//! Defines the commands that change the cluster state, and their outcomes.

use std::net::{IpAddr, SocketAddr};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{
    AccessCommand, CertificateChange, DirectorId, ExtensionCommand, JoinSlot, MemberState,
    PlacementCommand, PlannedKind, ProxyCommand, RevisionCommand, ServiceCommand, SourceUpdate,
};
use crate::config::ClusterSpec;
use crate::format::Format;
use crate::prefix::Prefix;

/// Identifies a command, so that retries can be recognised.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// A command for the control group.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum ControlCommand {
    /// Replace the configuration if its revision is still `expected`.
    Configure {
        /// The revision on which the change is based.
        expected: u64,
        /// The whole new configuration.
        spec: Box<ClusterSpec>,
        /// The operator's reason for dropping the live sessions of removed listeners and backends, if the change is
        /// forced. The reason is logged.
        force: Option<String>,
    },
    /// Create a join slot, which lets one new director join with a token.
    IssueToken {
        /// The name of the new director.
        name: String,
        /// The hash of the token's secret, and the token's expiry time.
        slot: JoinSlot,
        /// The current time in seconds since the Unix epoch. The leader that proposes the command overwrites the
        /// sender's value with the time of its own clock. Join slots that expired before this time are dropped.
        now_s: u64,
    },
    /// A new director joins and uses up its join slot. The leader has already checked the token's secret and expiry.
    Join {
        /// The name of the new director, which also identifies its join slot.
        name: String,
        /// SHA-256 of the secret that the director presented.
        secret_hash: [u8; 32],
        /// The address at which other directors reach the new director.
        address: SocketAddr,
        /// The SHA-256 hash of the director's public key.
        key_fingerprint: [u8; 32],
        /// The prefixes of the director's directly connected subnets.
        connected: Vec<Prefix>,
    },
    /// A member has started or restarted.
    Started {
        /// The member.
        director: DirectorId,
        /// The address at which other directors now reach the member.
        address: SocketAddr,
        /// Whether the member's last run ended without a clean shutdown.
        unclean: bool,
        /// Whether the member has lost the data of its session groups and needs a new replica ID.
        amnesiac: bool,
        /// The prefixes of the member's directly connected subnets.
        connected: Vec<Prefix>,
    },
    /// Declare a member down or up, depending on whether a majority of the directors that observe the member receive
    /// its heartbeats.
    SetDown {
        /// The member.
        director: DirectorId,
        /// The member's boot count at the time of the observation. The command has no effect if the member's boot count
        /// has changed since then.
        incarnation: u64,
        /// `true` declares the member down, and `false` declares it up.
        down: bool,
    },
    /// Move a member to another state.
    SetState {
        /// The member.
        director: DirectorId,
        /// The new state.
        state: MemberState,
        /// If set, the command proceeds even if a precondition fails. The value is the operator's reason and is logged.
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
        /// If set, the command proceeds even if a precondition fails. The value is the operator's reason and is logged.
        force: Option<String>,
    },
    /// Make a quarantined LIP available for assignment again.
    ReleaseLip {
        /// The LIP.
        lip: IpAddr,
    },
    /// A member has finished the work of its current state and advances to the next state. The command may arrive late,
    /// so it has no effect if the member has left the state `from`, for example because an operator started a drain.
    Proceed {
        /// The member.
        director: DirectorId,
        /// The state that the member is expected to be in.
        from: MemberState,
        /// The new state.
        to: MemberState,
    },
    /// Make the members write a newer format from now on, because all of them can read it.
    RaiseFormat {
        /// The new format.
        to: Format,
        /// The next unallocated director ID at the time when all members were found to support the format. If that ID
        /// has changed, a director has joined since then, and the new director may not support the format.
        next_director: u32,
    },
    /// A member's replica in the control group has lost its data and is re-created with a new ID.
    TakeSeat {
        /// The member.
        director: DirectorId,
        /// The member's boot count when the replica was re-created.
        seat: u32,
    },
    /// Replace the cluster's CA. Outstanding join tokens refer to the old CA and become invalid.
    ReplaceAuthority {
        /// The new CA's certificate in PEM form.
        certificate: String,
        /// The new CA's private key in PEM form.
        key: String,
    },
    /// Replace the results of some discovery sources. The configuration's revision does not change.
    Discover {
        /// The configuration revision against which the results were validated.
        revision: u64,
        /// The [`Discovery::version`](super::Discovery::version) on which the results are based.
        version: u64,
        /// The sources whose results have changed.
        updates: Vec<SourceUpdate>,
    },
    /// Change the proxies. The configuration's revision does not change.
    Proxy(ProxyCommand),
    /// Change the certificates. The configuration's revision does not change.
    Certificates(Box<CertificateChange>),
    /// Create or confirm a revision of the configuration. `Configure` occurs only in stored logs.
    Revision(RevisionCommand),
    /// Change the admin API's tokens.
    Access(AccessCommand),
    /// Change the owners' services. The configuration's revision does not change.
    Service(ServiceCommand),
    /// Changes the placement of the shards.
    Placement(PlacementCommand),
    /// A command that is encoded by name. All new commands belong here.
    Extension(ExtensionCommand),
}

impl ControlCommand {
    /// The oldest format that can encode this command.
    pub fn min_encoding_format(&self) -> Format {
        match self {
            ControlCommand::RaiseFormat { .. }
            | ControlCommand::TakeSeat { .. }
            | ControlCommand::ReplaceAuthority { .. } => Format::SECOND,
            ControlCommand::Configure { spec, .. } => spec.layout(),
            ControlCommand::Discover { updates, .. }
                if updates.iter().any(|update| update.state.has_unlisted()) =>
            {
                Format::ELEVENTH
            }
            ControlCommand::Discover { .. } => Format::FOURTH,
            ControlCommand::Proxy(_) => Format::FIFTH,
            ControlCommand::Certificates(change) => change.layout(),
            ControlCommand::Revision(RevisionCommand::Edit(_)) => Format::SEVENTH,
            ControlCommand::Revision(RevisionCommand::Create(new)) => {
                new.spec.layout().max(Format::SIXTH)
            }
            ControlCommand::Revision(_) => Format::SIXTH,
            ControlCommand::Placement(_) => Format::NINTH,
            ControlCommand::Extension(ExtensionCommand::Choose(choices))
                if !choices.fenced.is_empty() =>
            {
                Format::TWELFTH
            }
            ControlCommand::Extension(
                ExtensionCommand::Choose(_)
                | ExtensionCommand::CountDown(_)
                | ExtensionCommand::Stop(..),
            ) => Format::TENTH,
            ControlCommand::Extension(_) => Format::ELEVENTH,
            ControlCommand::Service(_) => Format::EIGHTH,
            ControlCommand::Access(AccessCommand::Add { grant, .. }) if grant.owner.is_some() => {
                Format::EIGHTH
            }
            ControlCommand::Access(_) => Format::SEVENTH,
            _ => Format::FIRST,
        }
    }

    /// The oldest format that the members must support in order to carry out this command.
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
    /// The command succeeded. The fields hold the cluster's values after the command was applied.
    Done {
        /// Configuration revision.
        revision: u64,
        /// Membership epoch.
        membership_epoch: u64,
        /// The ID that the command allocated (for a director or a planned change), if any.
        number: Option<u64>,
    },
    /// The command was refused and changed nothing.
    Refused(Refusal),
}

/// Why a command was refused.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Refusal {
    /// The kind of refusal.
    pub code: RefusalCode,
    /// One sentence that says what was refused and why, including any calculation that led to the refusal.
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
    /// The command would lose the quorum, remove the last director that serves a VIP, drop live sessions, or break a
    /// design rule.
    Precondition,
    /// The configuration is inconsistent, or conflicts with the directors' networks.
    Invalid,
    /// The join token is wrong, already used or expired, or the director's key is not the one that the cluster has
    /// recorded.
    NotAllowed,
    /// The feature is not supported yet.
    Unsupported,
}
