//! Messages between the stores of different directors.

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::codec::wire::{Address, Form, Proposal};
use holdfast_state_store::peer::Lane;
use holdfast_state_store::simulation::Peers;
use parking_lot::Mutex;

/// A message of the store.
#[derive(Clone, Debug)]
pub enum Mail {
    /// Raft messages, or changes for a leader.
    Message(Lane, Bytes),
    /// A snapshot: replica address, header and image.
    Snapshot(Address, Bytes, Bytes),
    /// Acknowledges a snapshot.
    Arrived(Address),
    /// A command for the control group's leader.
    Command(Box<Proposal>),
    /// Commit no-ops through these shards.
    Barrier(u64, Vec<u16>),
    /// The index of one committed no-op: round, shard and index.
    BarrierAt(u64, u16, u64),
    /// Asks for the configuration of the recipient's replicas.
    AskForms,
    /// The reply to `AskForms`.
    Forms(Vec<Form>),
}

/// The queue of outgoing messages.
#[derive(Default)]
pub struct Out(Mutex<Vec<(DirectorId, Mail)>>);

impl Out {
    /// Queues a message.
    pub fn push(&self, to: DirectorId, mail: Mail) {
        self.0.lock().push((to, mail));
    }

    /// Removes and returns all queued messages.
    pub fn take(&self) -> Vec<(DirectorId, Mail)> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl Peers for Out {
    fn send(&self, to: DirectorId, lane: Lane, message: Bytes) {
        self.push(to, Mail::Message(lane, message));
    }

    fn send_snapshot(&self, to: DirectorId, address: Address, header: Bytes, image: Bytes) {
        self.push(to, Mail::Snapshot(address, header, image));
    }
}
