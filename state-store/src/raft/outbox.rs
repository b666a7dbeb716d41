//! Collects outgoing Raft messages, so that the messages of all groups to one peer are sent as one batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::driver::Peers;
use crate::codec;
use crate::codec::wire::{Address, RaftBatch, RaftEnvelope};
use crate::peer::TrafficClass;

/// A batch is sent without waiting for more messages once it exceeds this many bytes.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Default)]
struct PendingBatch {
    batch: RaftBatch,
    bytes: usize,
}

/// Collects messages until they are flushed.
pub struct Outbox {
    peers: Arc<dyn Peers>,
    pending: BTreeMap<(DirectorId, TrafficClass), PendingBatch>,
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new(peers: Arc<dyn Peers>) -> Outbox {
        Outbox { peers, pending: BTreeMap::new() }
    }

    /// Adds a message to the batch for its recipient. Snapshots do not pass through the outbox.
    pub fn add(&mut self, to: DirectorId, address: Address, message: &Message) {
        let Ok(bytes) = message.write_to_bytes() else { return };
        // Heartbeats and votes use the control connection, so that they do not queue behind a megabyte of entries.
        let class = match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgAppendResponse => TrafficClass::Log,
            _ => TrafficClass::Control,
        };
        let pending = self.pending.entry((to, class)).or_default();
        pending.bytes += bytes.len();
        pending.batch.messages.push(RaftEnvelope { address, message: bytes });
        if pending.bytes > BATCH_BYTES {
            let full = std::mem::take(pending);
            self.peers.send(to, class, Bytes::from(codec::encode(&full.batch)));
        }
    }

    /// Sends all collected messages.
    pub fn flush(&mut self) {
        for ((to, class), pending) in std::mem::take(&mut self.pending) {
            if !pending.batch.messages.is_empty() {
                self.peers.send(to, class, Bytes::from(codec::encode(&pending.batch)));
            }
        }
    }
}
