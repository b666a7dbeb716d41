//! The records that the store keeps on disk. Snapshots contain the same records.

use bincode::{Decode, Encode};
use holdfast_schema::cluster::{ClusterState, DirectorId, ReplicaId};
use holdfast_schema::session::{Incarnation, SessionFlags, SessionRecord};

use super::{Framed, Kind};

macro_rules! framed {
    ($($name:ident)*) => { $(impl Framed for $name { const KIND: Kind = Kind::$name; })* };
}

framed! { StoredSession ShardMeta Tombs GroupMeta MachineImage }

impl Framed for ControlRecord {
    const KIND: Kind = Kind::ControlRecord;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        self.cluster.layout().0
    }
}

impl Framed for Identity {
    const KIND: Kind = Kind::Identity;
    const NEWEST: u16 = 3;

    fn layout(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.layout().0)
    }
}

/// A session as stored by a shard. Times are on the shard's clock, and the ages in `record` are meaningless.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StoredSession {
    /// The session.
    pub record: SessionRecord,
    /// When it was created (ms on the shard's clock; negative: before the clock began).
    pub created_ms: i64,
    /// When the client's side was last seen.
    pub client_ms: i64,
    /// When the backend's side was last seen.
    pub backend_ms: i64,
}

/// A shard's state other than its sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ShardMeta {
    /// The shard's clock (ms).
    pub clock_ms: u64,
}

/// A tombstone for a closed session that has expired. It rejects late creates that predate the session's end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Tombstone {
    /// The session.
    pub incarnation: Incarnation,
    /// The session's final flags.
    pub flags: SessionFlags,
}

/// The closed sessions that expired in one second of a shard's clock.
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
    /// Forced operations, newest last. The oldest entries are discarded.
    pub forced: Vec<ForcedOperation>,
}

/// An operation that an operator forced despite a failed precondition.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ForcedOperation {
    /// Configuration revision when it was done.
    pub revision: u64,
    /// Membership epoch when it was done.
    pub membership_epoch: u64,
    /// What was done.
    pub operation: String,
    /// The operator's reason.
    pub reason: String,
}

/// How a shard's group was last formed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ShardGeneration {
    /// The generation.
    pub generation: u32,
    /// The replica that began it.
    pub first_voter: ReplicaId,
}

/// The metadata that a replica needs before it can read its log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct GroupMeta {
    /// Its generation.
    pub generation: u32,
    /// This replica.
    pub replica: u64,
    /// Index that the stored machine has applied.
    pub applied: u64,
    /// Term of the entry at `applied`.
    pub applied_term: u64,
    /// The configuration at `applied`, as raft-rs' protobuf ConfState.
    pub conf_state: Vec<u8>,
}

/// This director's persistent identity.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Identity {
    /// The cluster.
    pub cluster_id: String,
    /// The director's name.
    pub name: String,
    /// Director ID.
    pub director: DirectorId,
    /// Its replica ID in the session groups; 0 while it waits for a new ID.
    pub replica: ReplicaId,
    /// Its boot count.
    pub incarnation: u64,
    /// The kernel's boot id when it last started.
    pub boot_id: String,
    /// The last run shut down cleanly, with all writes synced to disk.
    pub clean: bool,
    /// A replica of the session groups stopped because its disk or its state could not be trusted.
    pub damaged: bool,
    /// The session groups synced their writes to disk in the last run.
    pub durable: bool,
    /// Its certificate and the CA certificate (PEM).
    pub chain_pem: String,
    /// Its private key (PEM).
    pub key_pem: String,
    /// Generation of each shard's group when it joined, for groups that have no local data yet.
    pub generations: Vec<u32>,
    /// A saved copy of the cluster state, so that the peers are known before the control log has been replayed.
    pub cluster: Option<Box<ClusterState>>,
}

/// A complete state machine: the contents of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct MachineImage {
    /// Key and frame of each record.
    pub records: Vec<(Vec<u8>, Vec<u8>)>,
}
