//! Defines the messages that the stores of simulated directors exchange.

use bytes::Bytes;
use holdfast_schema::cluster::{ControlOutcome, DirectorId, RequestId};
use holdfast_state_store::codec::wire::{Address, Proposal, ReplicaConfig};
use holdfast_state_store::history::superseded::Superseded;
use holdfast_state_store::life::PeerLog;
use holdfast_state_store::peer::TrafficClass;
use holdfast_state_store::simulation::Peers;
use parking_lot::Mutex;

/// A message from one director's store to another director's store.
#[derive(Clone, Debug)]
pub enum StoreMessage {
    /// Raft messages, or session changes that are forwarded to a leader.
    Message(TrafficClass, Bytes),
    /// A Raft snapshot. The fields are the replica's address, the snapshot's header and the snapshot's data.
    Snapshot(Address, Bytes, Bytes),
    /// Acknowledges a snapshot.
    SnapshotAck(Address),
    /// A command for the control group's leader.
    Command(Box<Proposal>),
    /// A follower's reply to a starting director. It names the leader.
    NotLeader(DirectorId),
    /// The outcome of a command of the recipient's life.
    Outcome(RequestId, Box<ControlOutcome>),
    /// Asks for the state of the control log. The number identifies the request.
    GetLog(u64),
    /// The reply to `GetLog`. It is empty while the driver is blocked.
    Log(u64, Option<Box<PeerLog>>),
    /// Asks the leader to merge the changes that a take-over has superseded. The number identifies the request.
    Merge(u64, Vec<Superseded>),
    /// The reply to `Merge`.
    Merged(u64, bool),
    /// Asks the recipient to commit a no-op entry in each of these shards. The first field is the round, a number that
    /// identifies the request.
    Barrier(u64, Vec<u16>),
    /// The reply to `Barrier` for one shard. The fields are the round, the shard and the log index of the no-op.
    BarrierAt(u64, u16, u64),
    /// Asks for the configuration of the recipient's replicas.
    GetReplicaConfigs,
    /// The reply to `GetReplicaConfigs`.
    ReplicaConfigs(Vec<ReplicaConfig>),
}

/// The queue of outgoing messages.
#[derive(Default)]
pub struct Outbox(Mutex<Vec<(DirectorId, StoreMessage)>>);

impl Outbox {
    /// Queues a message.
    pub fn push(&self, to: DirectorId, message: StoreMessage) {
        self.0.lock().push((to, message));
    }

    /// Removes and returns all queued messages.
    pub fn take(&self) -> Vec<(DirectorId, StoreMessage)> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl Peers for Outbox {
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        self.push(to, StoreMessage::Message(class, message));
    }

    fn send_snapshot(&self, to: DirectorId, address: Address, header: Bytes, image: Bytes) {
        self.push(to, StoreMessage::Snapshot(address, header, image));
    }
}
