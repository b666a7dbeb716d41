//! States what each role may request from a member, and which token admits it. This module does no I/O.
//!
//! The matches below have no catch-all arm, so a new frame, request or command does not compile until it has a row.
//! Proxies and backends are not members: the transport accepts none of their keys, and they have endpoints of their own.

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, DirectorId, ExtensionCommand, JoinSlot, Refusal, RefusalCode,
    tie_breaker_marker,
};
use holdfast_schema::prefix::Prefix;

use crate::codec::wire::{Address, Request};
use crate::codec::{self, Kind};
use crate::pki::sha256;

/// The roles of members, from the least to the most privileged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// A member that only votes in the control group.
    TieBreaker,
    /// A member that forwards traffic.
    Director,
}

/// The things that a member can ask of another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Privilege {
    /// Exchanging Raft messages of the control group.
    Vote,
    /// Reading the positions and the voters of the groups.
    ReadProgress,
    /// Recording the sender's own start, stop and control replica.
    RecordOwnLife,
    /// Passing on a join, which has to carry its own token.
    ForwardJoin,
    /// Proposing any other command.
    Change,
    /// Storing, replicating and querying sessions.
    Sessions,
    /// Using the daemon's features: storage keys, captures, health, leases, persistence and status.
    Features,
    /// Sending what no member may send.
    Nothing,
}

impl Privilege {
    /// The lowest role that has this privilege.
    pub fn role(self) -> Option<Role> {
        match self {
            Privilege::Vote => Some(Role::TieBreaker),
            Privilege::ReadProgress => Some(Role::TieBreaker),
            Privilege::RecordOwnLife => Some(Role::TieBreaker),
            Privilege::ForwardJoin => Some(Role::TieBreaker),
            Privilege::Change => Some(Role::Director),
            Privilege::Sessions => Some(Role::Director),
            Privilege::Features => Some(Role::Director),
            Privilege::Nothing => None,
        }
    }

    /// The privilege for sending Raft messages or a snapshot to a group.
    pub fn of_group(group: u16) -> Privilege {
        if group == Address::CONTROL { Privilege::Vote } else { Privilege::Sessions }
    }

    /// The privilege for sending a frame as a message. Each part of a batch also needs that of its group.
    pub fn of_message(frame: &[u8]) -> Privilege {
        use Kind::*;
        match codec::kind(frame) {
            Some(RaftBatch) => Privilege::Vote,
            Some(
                Forward | Subscriptions | Register | CompactRegister | Registration | Lookups
                | Replies | Datagram,
            ) => Privilege::Sessions,
            Some(NodeMessage) => Privilege::Features,
            Some(Request | Response | SnapshotHeader | JoinAsk | JoinAnswer)
            | Some(
                ShardEntry | ChangeBatch | ControlEntry | StoredSession | ShardMeta | ControlRecord,
            )
            | Some(GroupMeta | Identity | MachineImage | Tombs | StoredRevision)
            | None => Privilege::Nothing,
        }
    }

    /// The privilege for a request of the member `from`.
    pub fn of_request(from: DirectorId, request: &Request) -> Privilege {
        match request {
            Request::Applied | Request::Forms | Request::Log => Privilege::ReadProgress,
            Request::Join(_) => Privilege::ForwardJoin,
            Request::Miss { .. } | Request::Barrier { .. } => Privilege::Sessions,
            Request::Node { .. } => Privilege::Features,
            Request::Control(proposal) => Privilege::of_command(from, &proposal.command),
        }
    }

    /// The privilege for a command of the member `from`.
    pub fn of_command(from: DirectorId, command: &ControlCommand) -> Privilege {
        use ControlCommand::*;
        match command {
            Started { director, .. } | TakeSeat { director, .. } if *director == from => {
                Privilege::RecordOwnLife
            }
            Extension(ExtensionCommand::Stop(member, _)) if *member == from => {
                Privilege::RecordOwnLife
            }
            Started { .. } | TakeSeat { .. } => Privilege::Nothing,
            Configure { .. }
            | Revision(_)
            | Discover { .. }
            | Service(_)
            | Placement(_)
            | Extension(_) => Privilege::Change,
            IssueToken { .. } | Join { .. } | Remove { .. } | Proxy(_) | Access(_) => {
                Privilege::Change
            }
            SetDown { .. }
            | SetState { .. }
            | Proceed { .. }
            | BeginPlanned { .. }
            | EndPlanned { .. } => Privilege::Change,
            ReleaseLip { .. } | RaiseFormat { .. } | ReplaceAuthority { .. } | Certificates(_) => {
                Privilege::Change
            }
        }
    }
}

impl Role {
    /// The role of a peer. A peer that has just been removed, or has joined after this state, gets the lowest role.
    pub fn of(cluster: &ClusterState, peer: DirectorId) -> Role {
        if cluster.members.contains_key(&peer) { Role::Director } else { Role::TieBreaker }
    }

    /// The role that a joining member asks for.
    pub fn claimed(connected: &[Prefix]) -> Role {
        if connected == [tie_breaker_marker()] { Role::TieBreaker } else { Role::Director }
    }

    /// Whether this role has a privilege.
    pub fn may(self, privilege: Privilege) -> bool {
        privilege.role().is_some_and(|lowest| self >= lowest)
    }

    /// The hash that the cluster stores for a token of this role.
    pub fn token_hash(self, secret: &[u8; 32]) -> [u8; 32] {
        match self {
            Role::Director => sha256(secret),
            Role::TieBreaker => sha256(&[b"holdfast tie-breaker".as_slice(), secret].concat()),
        }
    }

    /// The hash with which a member of this role claims its slot. A token admits its own role and the lower ones.
    pub fn admitting_hash(
        self,
        secret: &[u8; 32],
        slot: Option<&JoinSlot>,
    ) -> Result<[u8; 32], Refusal> {
        let limited = Role::TieBreaker.token_hash(secret);
        match (slot.is_some_and(|slot| slot.secret_hash == limited), self) {
            (false, _) => Ok(Role::Director.token_hash(secret)),
            (true, Role::TieBreaker) => Ok(limited),
            (true, Role::Director) => Err(Refusal {
                code: RefusalCode::NotAllowed,
                message: "the token admits only a tie-breaker".to_owned(),
                hint: "issue one for a director with `holdfast node add NAME`".to_owned(),
            }),
        }
    }
}
