//! Defines the messages between a shard's leader and its subscribers. A *subscriber* is a director that has no replica
//! of the shard, and receives changes only for the sessions in its own session table.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionRecord, SessionUpdate};

use super::{Framed, Kind};

/// A set of directors, as a 64-bit mask. Two directors whose IDs are equal modulo 64 share a bit, so each also receives
/// the sessions to which the other has subscribed.
///
/// The empty set is encoded as no bytes, so this type can only be the last field of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Watchers(pub u64);

impl Watchers {
    /// The bit of a director.
    pub fn bit(director: DirectorId) -> u64 {
        1 << (director.0 % u64::BITS)
    }
}

impl Encode for Watchers {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        if self.0 == 0 { Ok(()) } else { self.0.encode(to) }
    }
}

impl<Context> Decode<Context> for Watchers {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        match u64::decode(from) {
            Err(DecodeError::UnexpectedEnd { .. }) => Ok(Watchers(0)),
            bits => bits.map(Watchers),
        }
    }
}

bincode::impl_borrow_decode!(Watchers);

/// Polls and replies for any number of shards, batched for one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Subscriptions {
    /// The sender's polls.
    pub polls: Vec<Poll>,
    /// The replies to the recipient's polls.
    pub replies: Vec<Reply>,
}

impl Framed for Subscriptions {
    const KIND: Kind = Kind::Subscriptions;
    const NEWEST: u16 = 9;

    fn layout(&self) -> u16 {
        9
    }
}

/// A request for the changes of a subscriber's sessions. Only the shard's leader replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Poll {
    /// The shard.
    pub shard: u16,
    /// The shard's generation.
    pub generation: u32,
    /// The highest term that the sender knows.
    pub term: u64,
    /// The sender's replica ID, if the sender still has a log. If this is set, the leader removes that replica from the
    /// group before it replies.
    pub replica: Option<u64>,
    /// A number that changes with every reply that the sender accepts, and with every entry that it acknowledges.
    pub nonce: u32,
    /// What the sender has received.
    pub position: Position,
}

/// How much a subscriber has received.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Position {
    /// The subscriber has received all changes up to this log index.
    After(u64),
    /// The subscriber has received all sessions that precede this slot in the leader's table. The slot is valid only
    /// for the leader of [`Poll::term`].
    Slot(u64),
}

/// The leader's reply to a [`Poll`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Reply {
    /// The shard.
    pub shard: u16,
    /// The shard's generation.
    pub generation: u32,
    /// The poll's nonce.
    pub nonce: u32,
    /// The leader's replica ID.
    pub leader: u64,
    /// The leader's term.
    pub term: u64,
    /// The last index that the leader has applied.
    pub applied: u64,
    /// The number of all sessions in the shard.
    pub sessions: u64,
    /// The group's replicas, as the protobuf message `ConfState` of raft-rs.
    pub conf_state: Vec<u8>,
    /// The subscriber's sessions or their changes.
    pub content: Content,
}

/// The sessions in a [`Reply`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Content {
    /// The changes from the poll's position up to [`Reply::applied`].
    Events(Vec<Event>),
    /// One page of the full list of sessions to which the subscriber has subscribed.
    Page {
        /// Whether this is the first page of a new list.
        is_first: bool,
        /// The sessions.
        records: Vec<SessionRecord>,
        /// The slot at which the next page begins, or 0 after the last page.
        next: u64,
    },
}

/// A call of a subscriber's [`SessionSink`](holdfast_schema::session::SessionSink).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
#[allow(missing_docs, reason = "the sink's methods of the same names describe the variants")]
pub enum Event {
    Created(SessionRecord),
    Updated(SessionUpdate),
    Expired(FlowKey, Incarnation),
    Refused(FlowKey, Incarnation),
    Released(FlowKey, Incarnation),
}
