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
    urgency: Urgency,
}

/// How long a message may wait to share a packet with others.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Urgency {
    /// The message may wait for the director's next heartbeat. Used for the shards' periodic Raft heartbeats. These are
    /// most of an idle cluster's work, because a shard sends them as long as it has sessions.
    #[default]
    NextHeartbeat,
    /// A periodic heartbeat or response that `NextHeartbeat` does not cover.
    Periodic,
    Immediate,
}

impl Urgency {
    fn of(group: u16, message: &Message) -> Urgency {
        match message.get_msg_type() {
            _ if !is_periodic(message) => Urgency::Immediate,
            MessageType::MsgHeartbeat if group != Address::CONTROL => Urgency::NextHeartbeat,
            _ => Urgency::Periodic,
        }
    }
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
        pending.urgency = pending.urgency.max(Urgency::of(address.group, message));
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
            match pending.urgency {
                Urgency::Immediate => self.peers.send(to, class, message),
                Urgency::Periodic => self.peers.send_periodic(to, message),
                Urgency::NextHeartbeat => self.peers.send_with_next_heartbeat(to, message),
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

    /// Records for each batch how it was sent.
    #[derive(Default)]
    struct Sent(Mutex<Vec<Urgency>>);

    impl Peers for Sent {
        fn send(&self, _: DirectorId, _: TrafficClass, _: Bytes) {
            self.0.lock().push(Urgency::Immediate);
        }
        fn send_periodic(&self, _: DirectorId, _: Bytes) {
            self.0.lock().push(Urgency::Periodic);
        }
        fn send_with_next_heartbeat(&self, _: DirectorId, _: Bytes) {
            self.0.lock().push(Urgency::NextHeartbeat);
        }
        fn send_snapshot(&self, _: DirectorId, _: Address, _: Bytes, _: Bytes) {}
    }

    #[test]
    fn only_batches_of_plain_heartbeats_may_be_delayed() {
        use MessageType::{MsgHeartbeat, MsgHeartbeatResponse, MsgRequestVote};
        let sent = Arc::new(Sent::default());
        let mut outbox = Outbox::new(sent.clone());
        for (group, kind, context, expected) in [
            (0, MsgHeartbeat, "", Urgency::NextHeartbeat),
            (Address::CONTROL, MsgHeartbeat, "", Urgency::Periodic),
            (0, MsgHeartbeatResponse, "", Urgency::Periodic),
            (0, MsgHeartbeat, "read", Urgency::Immediate),
            (0, MsgRequestVote, "", Urgency::Immediate),
        ] {
            for (kind, context) in [(kind, context), (MsgHeartbeat, "")] {
                let mut message = Message { context: context.into(), ..Message::default() };
                message.set_msg_type(kind);
                let address = Address { group, generation: 1, from: 1, to: 2 };
                outbox.add(DirectorId(2), address, &message);
            }
            outbox.flush();
            assert_eq!(std::mem::take(&mut *sent.0.lock()), [expected], "{kind:?}");
        }
    }
}
