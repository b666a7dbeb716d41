//! Collects the messages that drivers send, and checks them against the rules of Raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::codec::wire::{Address, RaftEnvelope};
use crate::peer::TrafficClass;
use crate::raft::Peers;

pub enum Outgoing {
    /// The `Duration` is the time from the start of the sender's `poll` call until it sent the message.
    Message(DirectorId, TrafficClass, Bytes, Duration),
    Snapshot(DirectorId, Address, Bytes, Bytes),
}

/// Holds a director's outgoing messages until the simulation collects them.
#[derive(Default)]
pub struct TestPeers {
    pub outgoing: Mutex<Vec<Outgoing>>,
    pub congested: AtomicBool,
    /// The time that slow tasks have taken in the current poll.
    pub busy_ms: Arc<AtomicU64>,
}

impl Peers for TestPeers {
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        let busy = Duration::from_millis(self.busy_ms.load(Ordering::Relaxed));
        self.outgoing.lock().push(Outgoing::Message(to, class, message, busy));
    }
    fn is_congested(&self, _: DirectorId, class: TrafficClass) -> bool {
        class == TrafficClass::Log && self.congested.load(Ordering::Relaxed)
    }
    fn send_snapshot(&self, to: DirectorId, address: Address, header: Bytes, image: Bytes) {
        self.outgoing.lock().push(Outgoing::Snapshot(to, address, header, image));
    }
}

/// A group, its generation and a term.
type Term = (u16, u32, u64);

/// Sees every Raft message, including those that are lost.
#[derive(Default)]
pub struct Observer {
    /// The candidate that each replica voted for.
    votes: BTreeMap<(Term, u64), u64>,
    leaders: BTreeMap<Term, u64>,
    last_heartbeats: BTreeMap<(u16, u64), Duration>,
    /// The longest gap between two heartbeats to one replica.
    pub max_heartbeat_gap: Duration,
}

impl Observer {
    pub fn check(&mut self, RaftEnvelope { address, message }: &RaftEnvelope, now: Duration) {
        let m = Message::parse_from_bytes(message).unwrap();
        let term = (address.group, address.generation, m.term);
        let mut vote = |candidate| {
            let first = *self.votes.entry((term, m.from)).or_insert(candidate);
            assert_eq!(first, candidate, "replica {} voted twice in term {}", m.from, m.term);
        };
        match m.msg_type {
            MessageType::MsgRequestVote => vote(m.from),
            MessageType::MsgRequestVoteResponse if !m.reject => vote(m.to),
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                let first = *self.leaders.entry(term).or_insert(m.from);
                assert_eq!(first, m.from, "two leaders in term {}", m.term);
                let follows = m.entries.iter().zip(m.index + 1..).all(|(e, at)| e.index == at);
                assert!(follows, "the entries do not follow the message's index: {m:?}");
            }
            _ => {}
        }
        if m.msg_type == MessageType::MsgHeartbeat
            && let Some(last) = self.last_heartbeats.insert((address.group, m.to), now)
        {
            self.max_heartbeat_gap = self.max_heartbeat_gap.max(now - last);
        }
    }
}
