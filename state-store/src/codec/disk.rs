//! Defines the records that the store keeps on disk. Snapshots contain the same records.

use bincode::{Decode, Encode};
use holdfast_schema::cluster::{ClusterState, DirectorId, ReplicaId, RevisionInfo};
use holdfast_schema::session::{Incarnation, SessionFlags, SessionRecord};

use super::subscription::Watchers;
use super::{Framed, Kind};

macro_rules! framed {
    ($($name:ident)*) => { $(impl Framed for $name { const KIND: Kind = Kind::$name; })* };
}

framed! { ShardMeta Tombs GroupMeta MachineImage }

impl Framed for StoredSession {
    const KIND: Kind = Kind::StoredSession;
    const NEWEST: u16 = 9;

    fn layout(&self) -> u16 {
        if self.watchers.0 == 0 { 1 } else { 9 }
    }
}

impl Framed for ControlRecord {
    const KIND: Kind = Kind::ControlRecord;
    const NEWEST: u16 = 12;

    fn layout(&self) -> u16 {
        self.cluster.layout().0
    }
}

impl Framed for Identity {
    const KIND: Kind = Kind::Identity;
    const NEWEST: u16 = 12;

    fn layout(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.layout().0)
    }
}

impl Framed for StoredRevision {
    const KIND: Kind = Kind::StoredRevision;
    const NEWEST: u16 = 6;

    fn layout(&self) -> u16 {
        6
    }
}

/// A session as stored by a shard. Times are on the shard's clock, and the age fields in `record` are not used.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StoredSession {
    /// The session.
    pub record: SessionRecord,
    /// The creation time of the session, in milliseconds on the shard's clock. The time is negative if the session was
    /// created before the clock started.
    pub created_ms: i64,
    /// The time of the client's last packet.
    pub client_ms: i64,
    /// The time of the backend's last packet.
    pub backend_ms: i64,
    /// The directors that have no replica of the shard and are subscribed to this session.
    pub watchers: Watchers,
}

/// A shard's state other than its sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ShardMeta {
    /// The shard's clock, in milliseconds.
    pub clock_ms: u64,
}

/// A tombstone for a closed session that has expired. The tombstone makes the shard reject a delayed `Create` change
/// that was proposed before the session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Tombstone {
    /// The incarnation that identifies the session.
    pub incarnation: Incarnation,
    /// The session's final flags.
    pub flags: SessionFlags,
}

/// The tombstones of the closed sessions that expired within the same second of a shard's clock.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Tombs {
    /// The tombstones, in order of expiry.
    pub tombstones: Vec<Tombstone>,
}

/// The control group's whole state.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ControlRecord {
    /// The cluster.
    pub cluster: ClusterState,
    /// Generation and first voter of each shard's group.
    pub shards: Vec<ShardGeneration>,
    /// The operations that operators have forced, newest last. The oldest entries are discarded.
    pub forced: Vec<ForcedOperation>,
}

/// One revision in the configuration's history ([`crate::history`]).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StoredRevision {
    /// The revision's description.
    pub info: RevisionInfo,
    /// The encoded configuration, as its difference from that of the next newer revision.
    pub content: Vec<Fragment>,
}

/// A part of a byte string: literal bytes, followed by a range of another byte string.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Fragment {
    /// The literal bytes.
    pub literal: Vec<u8>,
    /// The offset of the range.
    pub from: u32,
    /// The length of the range.
    pub length: u32,
}

/// An operation that an operator forced despite a failed precondition.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ForcedOperation {
    /// The configuration revision at the time of the operation.
    pub revision: u64,
    /// The version number of the cluster's membership at the time of the operation.
    pub membership_epoch: u64,
    /// A description of the operation.
    pub operation: String,
    /// The operator's reason.
    pub reason: String,
}

/// The current generation of a shard's Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ShardGeneration {
    /// The generation.
    pub generation: u32,
    /// The replica that started this generation as its only voter.
    pub first_voter: ReplicaId,
}

/// The metadata that a replica needs before it can read its log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct GroupMeta {
    /// The generation of the replica's group.
    pub generation: u32,
    /// The replica's ID.
    pub replica: u64,
    /// The index of the last entry that the stored state machine has applied.
    pub applied: u64,
    /// Term of the entry at `applied`.
    pub applied_term: u64,
    /// The Raft membership at index `applied`, encoded as the protobuf message `ConfState` of raft-rs.
    pub conf_state: Vec<u8>,
}

/// The persistent data that identifies this director: its IDs, its certificate and the state of its last run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster_id: String,
    /// The director's name.
    pub name: String,
    /// Director ID.
    pub director: DirectorId,
    /// The director's replica ID in the shards. It is 0 while the director waits for a new replica ID.
    pub replica: ReplicaId,
    /// The number of times that the director has started.
    pub incarnation: u64,
    /// The kernel's boot ID at the director's last start.
    pub boot_id: String,
    /// Whether the last run shut down cleanly, with all writes synced to disk.
    pub clean: bool,
    /// Whether the director's replica of a shard stopped because the replica's disk or state could not be trusted.
    pub damaged: bool,
    /// Unused, and always false. The field is part of the stored format.
    pub durable: bool,
    /// The director's certificate and the CA certificate (PEM).
    pub chain_pem: String,
    /// The director's private key (PEM).
    pub key_pem: String,
    /// The generation of each shard at the time when the director joined. These generations are used for shards that
    /// have no data on this director yet.
    pub generations: Vec<u32>,
    /// A saved copy of the cluster state. It lets the director find its peers before it has replayed the control
    /// group's log.
    pub cluster: Option<Box<ClusterState>>,
}

/// A complete state machine: the contents of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct MachineImage {
    /// The key and the encoded value of each record.
    pub records: Vec<(Vec<u8>, Vec<u8>)>,
}
