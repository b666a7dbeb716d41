//! Defines the messages that directors exchange, and the contents of Raft log entries.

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
    ($since:literal: $($name:ident)*) => { $(impl Framed for $name {
        const KIND: Kind = Kind::$name;
        const NEWEST: u16 = $since;

        fn layout(&self) -> u16 {
            $since
        }
    })* };
}

framed! { RaftBatch Forward NodeMessage Register Registration SnapshotHeader ShardEntry }
framed! { 9: Lookups Replies }

impl Framed for ChangeBatch {
    const KIND: Kind = Kind::ChangeBatch;
    const NEWEST: u16 = 9;

    fn layout(&self) -> u16 {
        if self.changes.iter().any(|c| matches!(c, SessionChange::Hold { .. })) { 9 } else { 1 }
    }
}

impl Framed for ControlEntry {
    const KIND: Kind = Kind::ControlEntry;
    const NEWEST: u16 = 12;

    fn layout(&self) -> u16 {
        match self {
            ControlEntry::Command(proposal) => proposal.command.min_encoding_format().0,
            ControlEntry::Reform { .. } => 1,
        }
    }
}

impl Framed for Request {
    const KIND: Kind = Kind::Request;
    const NEWEST: u16 = 12;

    fn layout(&self) -> u16 {
        match self {
            Request::Control(proposal) => proposal.command.min_encoding_format().0,
            Request::Log => 10,
            _ => 1,
        }
    }
}

impl Framed for Response {
    const KIND: Kind = Kind::Response;
    const NEWEST: u16 = 12;

    fn layout(&self) -> u16 {
        match self {
            Response::Join(answer) => answer.layout(),
            Response::Log { .. } => 10,
            _ => 1,
        }
    }
}

impl Framed for JoinAnswer {
    const KIND: Kind = Kind::JoinAnswer;
    const NEWEST: u16 = 12;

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

/// Raft messages from any number of groups, batched for one peer.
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
    /// The message's address. The receiver drops the message if the generation or the replica ID in the address differs
    /// from its own.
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

/// A best-effort message between the node layers of two directors.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeMessage {
    /// Opaque payload of the node layer.
    pub body: Vec<u8>,
}

/// Registers young sessions of the sender with one of their witnesses ([`crate::witness`]).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Register {
    /// The version number of the cluster's membership, as known to the sender.
    pub epoch: u64,
    /// The sender's boot count.
    pub incarnation: u64,
    /// The number of this message among the sender's messages to this witness, counted from 0.
    pub sequence: u64,
    /// If the witness has received every message from this sequence number onwards, it is fully in sync with the
    /// sender.
    pub synced_from: Option<u64>,
    /// The sessions.
    pub records: Vec<SessionRecord>,
}

/// A witness's reply to a [`Register`], sent only if there is something to report.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Registration {
    /// The sessions that another director registered earlier and that were opened by the same SYN as one of the
    /// sessions in the request.
    pub duplicates: Vec<SessionRecord>,
    /// If set, the witness missed messages before this sequence number, and needs all young sessions to be sent again.
    pub resync: Option<u64>,
}

/// A batch of queries for sessions.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Lookups {
    /// The queries.
    pub lookups: Vec<Lookup>,
}

/// One query in a batch of session queries. It is equivalent to a [`Request::Miss`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Lookup {
    /// Matches the reply to the query.
    pub id: u64,
    /// The key of either direction of the session.
    pub key: FlowKey,
    /// The session's shard, or an [`AckTag`](crate::witness::AckTag).
    pub shard: u16,
    /// Whether the shard's leader must confirm its leadership before it answers "no such session".
    pub confirm: bool,
}

/// The replies to some of the recipient's [`Lookups`].
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub struct Replies {
    /// Each reply with the ID of its query.
    pub replies: Vec<(u64, Response)>,
}

/// Announces a snapshot. The snapshot's data follows this header in chunks.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SnapshotHeader {
    /// The snapshot's group, sender and recipient.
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
        /// field holds an [`AckTag`](crate::witness::AckTag) instead of a shard number.
        shard: u16,
    },
    /// Propose this command. The request is sent to the control group's leader.
    Control(Box<Proposal>),
    /// Commit a no-op entry in each of these shards. The request is sent to the leader of the shards.
    Barrier {
        /// The shards.
        shards: Vec<u16>,
    },
    /// Report the applied index of each shard.
    Applied,
    /// Report the Raft configuration (the voters) of each of the receiver's shard replicas.
    Forms,
    /// Admit a joining director. The request is sent to the control group's leader.
    Join(Box<JoinAsk>),
    /// A request to the node layer.
    Node {
        /// Opaque payload of the node layer.
        body: Vec<u8>,
    },
    /// Requests the state of the control group's log.
    Log,
}

/// An answer to a [`Request`].
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub enum Response {
    /// The responder has the session.
    Found(Box<SessionRecord>),
    /// The responder does not have the session, and this answer is authoritative.
    No {
        /// Whether the responder leads the session's shard. A quorum must have confirmed the leadership after the
        /// request arrived.
        as_leader: bool,
        /// Whether the responder is a witness that has received all relevant young sessions from every live director.
        as_witness: bool,
    },
    /// The responder cannot give an authoritative answer.
    DontKnow,
    /// The outcome of a control command.
    Outcome(ControlOutcome),
    /// The responder is not the leader. The value is the current leader, if known.
    NotLeader(Option<DirectorId>),
    /// For each requested shard, the log index of the no-op entry, or 0 if the responder does not lead the shard.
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
    /// The response to [`Request::Log`].
    Log {
        /// The control log.
        log: LogState,
        /// The responder's boot count.
        incarnation: u64,
        /// The responder's records of the control group's members.
        members: Vec<holdfast_schema::cluster::Member>,
    },
}

/// The state of a replica's log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LogState {
    /// The replica's ID.
    pub replica: u64,
    /// The generation of the replica's group.
    pub generation: u32,
    /// Term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The voters, including those of a joint configuration.
    pub voters: Vec<u64>,
    /// The last requests that were applied, oldest first.
    pub requests: Vec<RequestId>,
}

/// A group's configuration as last applied by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ReplicaConfig {
    /// The generation of the replica's group. The generation increases whenever the group is re-created.
    pub generation: u32,
    /// Index applied by this replica.
    pub applied: u64,
    /// The voters at index `applied`. In a joint configuration, these are the incoming voters.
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

/// A director's request to join. The joining director sends it to a member over TLS, after verifying that member's CA.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct JoinAsk {
    /// Identifies retries of the same attempt.
    pub request: RequestId,
    /// The name for which the join token was issued. It becomes the director's name.
    pub name: String,
    /// The token's secret.
    pub secret: [u8; 32],
    /// The address at which peers reach the joining director.
    pub address: SocketAddr,
    /// The joining director's certificate signing request (DER). It contains the public key, and proves possession of
    /// the private key.
    pub signing_request: Vec<u8>,
    /// The network prefixes that are directly connected to the joining director.
    pub connected: Vec<Prefix>,
    /// The number of times that members have already forwarded this request.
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
    /// The director should retry shortly, because there is no leader or the request timed out.
    Again(String),
}

/// An entry of a session group's log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ShardEntry {
    /// The number of milliseconds by which the shard's clock advances before the changes are applied.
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
    /// Re-creates a shard whose voters are lost. The re-created shard has the next generation number.
    Reform {
        /// The shard.
        shard: u16,
        /// The generation that ends. The entry has no effect if the shard is in another generation.
        old_generation: u32,
        /// The director whose replica is the first voter of the new generation.
        voter: DirectorId,
    },
}
