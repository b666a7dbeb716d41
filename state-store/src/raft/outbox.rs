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
    /// Whether the batch holds anything other than periodic heartbeats and their responses.
    is_urgent: bool,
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
        pending.is_urgent |= !is_periodic(message);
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
            if pending.batch.messages.is_empty() {
                continue;
            }
            let message = Bytes::from(codec::encode(&pending.batch));
            match pending.is_urgent {
                true => self.peers.send(to, class, message),
                false => self.peers.send_periodic(to, message),
            }
        }
    }
}

/// Whether a message is a heartbeat or its response, and no request waits for it. A heartbeat with a context confirms
/// the leadership for a query.
pub(super) fn is_periodic(message: &Message) -> bool {
    use MessageType::{MsgHeartbeat, MsgHeartbeatResponse};
    matches!(message.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse)
        && message.context.is_empty()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// Records for each batch whether it may be delayed.
    #[derive(Default)]
    struct Sent(Mutex<Vec<bool>>);

    impl Peers for Sent {
        fn send(&self, _: DirectorId, _: TrafficClass, _: Bytes) {
            self.0.lock().push(false);
        }
        fn send_periodic(&self, _: DirectorId, _: Bytes) {
            self.0.lock().push(true);
        }
        fn send_snapshot(&self, _: DirectorId, _: Address, _: Bytes, _: Bytes) {}
    }

    #[test]
    fn only_batches_of_plain_heartbeats_may_be_delayed() {
        use MessageType::{MsgHeartbeat, MsgHeartbeatResponse, MsgRequestVote};
        let sent = Arc::new(Sent::default());
        let mut outbox = Outbox::new(sent.clone());
        for (kind, context) in
            [(MsgHeartbeatResponse, ""), (MsgHeartbeat, "read"), (MsgRequestVote, "")]
        {
            for (kind, context) in [(kind, context), (MsgHeartbeat, "")] {
                let mut message = Message { context: context.into(), ..Message::default() };
                message.set_msg_type(kind);
                let address = Address { group: 0, generation: 1, from: 1, to: 2 };
                outbox.add(DirectorId(2), address, &message);
            }
            outbox.flush();
        }
        assert_eq!(*sent.0.lock(), [true, false, false]);
    }
}
