//! Defines the messages that directors exchange, and the contents of Raft log entries.
//!
//! A *shard*, or session group, is a Raft group that stores sessions. The *control group* stores membership and
//! configuration. A *young* session has not been replicated yet, and its *witnesses* are the directors that hold a copy
//! until then. The *node layer* is the part of the daemon above the store.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, RequestId,
};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::{SessionChange, SessionRecord};

use super::{Framed, Kind};

macro_rules! framed {
    ($($name:ident)*) => { $(impl Framed for $name { const KIND: Kind = Kind::$name; })* };
}

framed! { RaftBatch Forward NodeMessage Register Registration SnapshotHeader ShardEntry ChangeBatch }

impl Framed for ControlEntry {
    const KIND: Kind = Kind::ControlEntry;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        match self {
            ControlEntry::Command(proposal) => proposal.command.min_encoding_format().0,
            ControlEntry::Reform { .. } => 1,
        }
    }
}

impl Framed for Request {
    const KIND: Kind = Kind::Request;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        match self {
            Request::Control(proposal) => proposal.command.min_encoding_format().0,
            _ => 1,
        }
    }
}

impl Framed for Response {
    const KIND: Kind = Kind::Response;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        match self {
            Response::Join(answer) => answer.layout(),
            _ => 1,
        }
    }
}

impl Framed for JoinAnswer {
    const KIND: Kind = Kind::JoinAnswer;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        match self {
            JoinAnswer::Welcome { cluster, .. } => cluster.layout().0,
            _ => 1,
        }
    }
}

impl Framed for JoinAsk {
    const KIND: Kind = Kind::JoinAsk;
    const UNAUTHENTICATED: bool = true;
}

/// Raft messages of many groups to one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct RaftBatch {
    /// The messages, in order of sending.
    pub messages: Vec<RaftEnvelope>,
}

/// The group, sender and recipient of a Raft message.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct Address {
    /// The group: a shard number, or [`Address::CONTROL`].
    pub group: u16,
    /// The group's generation, which increases whenever the group is re-created.
    pub generation: u32,
    /// The sending replica.
    pub from: u64,
    /// The receiving replica.
    pub to: u64,
}

impl Address {
    /// The control group's number.
    pub const CONTROL: u16 = u16::MAX;
}

/// A Raft message and its address.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct RaftEnvelope {
    /// The message's address. The message is dropped if the group's generation or the replica does not match.
    pub address: Address,
    /// The message in raft-rs' protobuf form.
    pub message: Vec<u8>,
}

/// Session changes that are forwarded to the leader of their shard.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Forward {
    /// The shard.
    pub shard: u16,
    /// A [`ChangeBatch`] frame.
    pub batch: Vec<u8>,
}

/// A best-effort message between node layers.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeMessage {
    /// Opaque payload of the node layer.
    pub body: Vec<u8>,
}

/// Registers young sessions of the sender with one of their witnesses ([`crate::witness`]).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Register {
    /// The sender's membership epoch.
    pub epoch: u64,
    /// The sender's boot count.
    pub incarnation: u64,
    /// Sequence number among the sender's messages to this witness, from 0.
    pub sequence: u64,
    /// A witness that has received every message starting with this sequence number is fully in sync with the sender.
    pub synced_from: Option<u64>,
    /// The sessions.
    pub records: Vec<SessionRecord>,
}

/// A witness's reply to a [`Register`], sent only if there is something to report.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Registration {
    /// Duplicate sessions from the same SYN that another director had registered earlier.
    pub duplicates: Vec<SessionRecord>,
    /// If set, the witness missed messages before this sequence number and needs a full resync.
    pub resync: Option<u64>,
}

/// Announces a snapshot; its chunks follow.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SnapshotHeader {
    /// The snapshot's address.
    pub address: Address,
    /// The Raft message (MsgSnapshot) with empty data, in protobuf form.
    pub message: Vec<u8>,
    /// The total size in bytes of the chunks, which together form a [`super::disk::MachineImage`] frame.
    pub length: u64,
}

/// A request to a peer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Look up the session that a packet belongs to.
    Miss {
        /// The key of either direction of the session.
        key: FlowKey,
        /// The session's shard. If the receiver leads that shard, it answers as the leader. If the top bit is set, this
        /// field is an [`AckTag`](crate::witness::AckTag) instead.
        shard: u16,
    },
    /// Propose this command. Sent to the control leader.
    Control(Box<Proposal>),
    /// Commit a no-op in each of these shards. Sent to their leader.
    Barrier {
        /// The shards.
        shards: Vec<u16>,
    },
    /// Report the applied index of each shard.
    Applied,
    /// Report the configuration of each local shard replica.
    Forms,
    /// Admit a joining director. Sent to the control leader.
    Join(Box<JoinAsk>),
    /// A request to the node layer.
    Node {
        /// Opaque payload of the node layer.
        body: Vec<u8>,
    },
}

/// An answer to a [`Request`].
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub enum Response {
    /// The responder has the session.
    Found(Box<SessionRecord>),
    /// The responder does not have the session, and this answer is authoritative.
    No {
        /// The responder leads the session's shard, as confirmed by a quorum after the query arrived.
        as_leader: bool,
        /// As a witness, the responder has received all relevant young sessions from every live director.
        as_witness: bool,
    },
    /// The responder cannot give an authoritative answer.
    DontKnow,
    /// The outcome of a control command.
    Outcome(ControlOutcome),
    /// The responder is not the leader. The value is the current leader, if known.
    NotLeader(Option<DirectorId>),
    /// The index of each no-op, or 0 for shards that the responder does not lead.
    Barrier(Vec<u64>),
    /// The applied index of each shard.
    Applied(Vec<u64>),
    /// The replica configuration of each shard.
    Forms(Vec<ReplicaConfig>),
    /// The answer for the joining director.
    Join(Box<JoinAnswer>),
    /// The node layer's answer.
    Node {
        /// Opaque payload of the node layer.
        body: Vec<u8>,
    },
    /// The request failed.
    Failed(String),
}

/// A group's configuration as last applied by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ReplicaConfig {
    /// The generation of the group that this replica is in.
    pub generation: u32,
    /// Index applied by this replica.
    pub applied: u64,
    /// The voters at that index; in a joint configuration, the incoming voters.
    pub voters: Vec<u64>,
    /// The other half of a joint configuration: the outgoing voters.
    pub outgoing: Vec<u64>,
}

impl ReplicaConfig {
    /// The voter sets: two in a joint configuration, otherwise one. Each set needs its own majority.
    pub fn voter_sets(&self) -> impl Iterator<Item = &[u64]> {
        [&self.voters[..], &self.outgoing].into_iter().filter(|half| !half.is_empty())
    }
}

/// A control command that is proposed to the control group.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Proposal {
    /// Identifies retries of the same command.
    pub request: RequestId,
    /// The command.
    pub command: ControlCommand,
    /// The boot count stored on the sender's disk. Only the command `Started` uses it.
    pub incarnation: u64,
}

/// A joining director's request. The joiner sends it over TLS to a member, after verifying that member's CA.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct JoinAsk {
    /// Identifies retries of the same attempt.
    pub request: RequestId,
    /// The name for which the join token was issued. It becomes the director's name.
    pub name: String,
    /// The token's secret.
    pub secret: [u8; 32],
    /// Where peers reach the joiner.
    pub address: SocketAddr,
    /// The joiner's signing request (DER): the public key and proof of possession of the private key.
    pub signing_request: Vec<u8>,
    /// The network prefixes that are directly connected to the joiner.
    pub connected: Vec<Prefix>,
    /// How many times members have already forwarded this request.
    pub hops: u8,
}

/// The response to a joining director.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum JoinAnswer {
    /// The director was admitted.
    Welcome {
        /// The new director's ID.
        director: DirectorId,
        /// The new director's certificate and the CA certificate (PEM).
        chain_pem: String,
        /// The leader's copy of the cluster state, without the CA's key.
        cluster: Box<ClusterState>,
        /// Generation of each shard.
        generations: Vec<u32>,
    },
    /// The director was refused.
    Refused(String),
    /// Retry shortly: there is no leader, or the request timed out.
    Again(String),
}

/// An entry of a session group's log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ShardEntry {
    /// The shard's clock advances by this much before the changes are applied.
    pub elapsed_ms: u32,
    /// [`ChangeBatch`] frames. They are decoded only by the state machine.
    pub batches: Vec<Vec<u8>>,
}

/// Session changes of one director.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ChangeBatch {
    /// The changes, in order.
    pub changes: Vec<SessionChange>,
}

/// An entry of the control group's log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum ControlEntry {
    /// A proposed command.
    Command(Box<Proposal>),
    /// Begins a new generation of a shard whose voters are lost.
    Reform {
        /// The shard.
        shard: u16,
        /// The generation that ends. The entry has no effect if the shard is in another generation.
        old_generation: u32,
        /// The director whose replica is the first voter of the new generation.
        voter: DirectorId,
    },
}
