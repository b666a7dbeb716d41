//! Defines the queries that a worker passes to the resolver, and their results.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionRecord};

use super::kinds::{MissKind, Proof, Silence};
use crate::syn_cookie::Cookie;

impl MissKind {
    /// Whether the packet will open a session whatever the result is, and waits only for the choice of its backend.
    pub fn is_placement(self) -> bool {
        self.row().on_silence == Silence::Place
    }

    /// Whether the packet opens a session if the query finds none. Such a packet can proceed without proof that no
    /// session exists.
    pub fn opens_session(self) -> bool {
        matches!(self.row().on_silence, Silence::Open | Silence::Place)
    }

    /// The cookie to claim.
    pub fn cookie(self) -> Option<Cookie> {
        match self {
            MissKind::Cookie(cookie)
            | MissKind::OwnCookie(cookie)
            | MissKind::AbandonedCookie(cookie)
            | MissKind::Commit(cookie) => Some(cookie),
            _ => None,
        }
    }
}

/// A worker's query. The worker sends each query to the resolver only once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissQuery {
    /// Matches a result to its query.
    pub id: u64,
    /// The flow key, which may be that of either direction.
    pub key: FlowKey,
    /// The kind of packet that is waiting for this query.
    pub kind: MissKind,
    /// The session that this director already has. The query then looks for a later incarnation.
    pub known: Option<Incarnation>,
    /// The client's acknowledgement number, if this director's half-open session does not expect it. The query then
    /// looks for the duplicate session that expects this number.
    pub ack: Option<u32>,
    /// True if this director does not store the unknown session's shard. In that case the missing session may be a
    /// replicated one, not only a young one.
    pub is_fetch: bool,
    /// Whether this query may be delayed to fill a larger batch. Set if most similar queries find nothing.
    pub is_bulk: bool,
}

impl MissQuery {
    /// A query for an unknown session.
    pub fn new(key: FlowKey, kind: MissKind) -> MissQuery {
        MissQuery { id: 0, key, kind, known: None, ack: None, is_fetch: false, is_bulk: false }
    }

    /// Whether this director has a record with the query's key.
    pub fn has_record(&self) -> bool {
        self.known.is_some() || self.ack.is_some()
    }
}

/// The result of a lookup. It is passed by value, because a worker must not free memory that another thread allocated.
#[allow(clippy::large_enum_variant, missing_docs, reason = "`id` is the query's ID")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MissAnswer {
    /// A director has the session. The record is the newest among the replies.
    Found { id: u64, record: SessionRecord },
    /// Every director that could have the session has replied that it does not exist.
    Denied { id: u64 },
    /// The replies neither contain the session nor rule it out.
    Unknown { id: u64 },
    /// A director that may have the session has not replied in time.
    Unanswered { id: u64 },
    /// No reachable director has the session, and the other directors have been silent for a long time.
    Unreachable { id: u64 },
}

/// The result of a *claim*: a request to use a SYN cookie, or to create a client's persistence entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimResult {
    /// This director may use the cookie, or the client now has a persistence entry.
    Granted,
    /// The cookie was claimed before, or no persistence entry could be created for the client.
    Refused,
    /// An earlier claim has reserved the cookie, but the cookie is not known to be committed to a session.
    Reserved,
    /// Too few arbiters (the directors that vote on the claim) have replied, or too many have lost their records of
    /// earlier claims.
    Undecided,
}

/// The result of a query.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolution {
    /// The result of a lookup.
    Lookup(MissAnswer),
    /// The ID and the result of a claim.
    Claim(u64, ClaimResult),
}

impl From<MissAnswer> for Resolution {
    fn from(answer: MissAnswer) -> Resolution {
        Resolution::Lookup(answer)
    }
}

impl Resolution {
    /// The result of a query without any reply.
    pub fn unanswered(query: &MissQuery) -> Resolution {
        match query.kind.row().proof {
            Proof::Binding | Proof::Votes => Resolution::Claim(query.id, ClaimResult::Undecided),
            _ => MissAnswer::Unanswered { id: query.id }.into(),
        }
    }

    /// The query's ID.
    pub fn id(&self) -> u64 {
        use MissAnswer::{Denied, Found, Unanswered, Unknown, Unreachable};
        match self {
            Resolution::Lookup(
                Found { id, .. }
                | Denied { id }
                | Unknown { id }
                | Unanswered { id }
                | Unreachable { id },
            )
            | Resolution::Claim(id, _) => *id,
        }
    }
}
