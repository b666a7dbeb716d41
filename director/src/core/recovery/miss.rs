//! Defines the queries that a worker passes to the resolver, and their results.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionRecord};

use crate::syn_cookie::Cookie;

/// The kind of packet that waits for a query. The queries for `Claim` and all later variants are *claims*, and the
/// others are *lookups*.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MissKind {
    /// A client's TCP segment.
    Tcp,
    /// A client's TCP segment whose session was denied before. Another denial resets the client.
    Reset,
    /// A client's datagram.
    Udp,
    /// An ICMP error. The query uses the key of the flow that the error refers to, in the form in which that flow's
    /// packets arrive at the director.
    IcmpError,
    /// A backend's segment or datagram to a LIP.
    LipReply,
    /// The segment or datagram of a `dnat` backend, whose addresses do not show the session's owner.
    DnatReply,
    /// A later fragment. All fragments of a packet share the key ([`FlowKey::of_fragment`]).
    Fragment,
    /// An endpoint's reply to the probe of an expired session. Any director may have the other endpoint's reply.
    Expiry,
    /// A client's segment whose cookie session waits for the backend. Another director may have received the SYN-ACK.
    Connect,
    /// A backend's ACK for a cookie session that still waits for the SYN-ACK. The ACK may belong to an earlier
    /// connection. A denial means that no director has received the SYN-ACK.
    Challenge,
    /// A client's SYN with this initial sequence number. An earlier copy of the SYN may have a session.
    Syn(u32),
    /// The first packet of a `dnat` flow for this backend. The query uses the key of the flow's replies, to find out
    /// whether a session of another VIP or port already has that key.
    ReplyKey(BackendId),
    /// The first packet of a client without a persistence entry, for which this director proposes this backend. The
    /// arbiter's binding must be merged into the local bindings before the worker receives the result.
    Claim(BackendId),
    /// A client's segment that acknowledges this SYN cookie.
    Cookie(Cookie),
    /// Like `Cookie`, for a cookie that only this process can verify.
    OwnCookie(Cookie),
    /// Like `Cookie`, for a cookie that an earlier claim has reserved, after a lookup has found no session for it.
    AbandonedCookie(Cookie),
    /// A client's segment that would complete the handshake with the backend. The query commits this cookie to the
    /// session in `MissQuery::known`.
    Commit(Cookie),
}

impl MissKind {
    /// Whether the packet will open a session whatever the result is, and waits only for the choice of its backend.
    pub fn is_placement(self) -> bool {
        matches!(self, MissKind::Syn(_) | MissKind::Claim(_) | MissKind::ReplyKey(_))
    }

    /// Whether the packet opens a session if the query finds none. Such a packet does not need an authoritative denial.
    pub fn opens_session(self) -> bool {
        self == MissKind::Udp || self.is_placement()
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
    /// The packet that waits.
    pub kind: MissKind,
    /// The session that this director already has. The query then looks for a later incarnation.
    pub known: Option<Incarnation>,
    /// The client's acknowledgement number, if this director's half-open session does not expect it. The query then
    /// looks for the duplicate session that expects this number.
    pub ack: Option<u32>,
    /// True if this director does not store the unknown session's shard. The session may then be of any age.
    pub is_fetch: bool,
    /// Whether similar queries mostly find nothing, so that this query may wait for a larger batch.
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
}

/// The result of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimResult {
    /// This director may use the cookie, or the client has a binding now.
    Granted,
    /// The cookie was claimed before, or the arbiter cannot bind the client.
    Refused,
    /// An earlier claim has reserved the cookie, and no session is known to have committed it.
    Reserved,
    /// Too few arbiters have replied, or too many have lost their records.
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
        match query.kind {
            kind if matches!(kind, MissKind::Claim(_)) || kind.cookie().is_some() => {
                Resolution::Claim(query.id, ClaimResult::Undecided)
            }
            _ => MissAnswer::Unanswered { id: query.id }.into(),
        }
    }

    /// The query's ID.
    pub fn id(&self) -> u64 {
        use MissAnswer::{Denied, Found, Unanswered, Unknown};
        match self {
            Resolution::Lookup(
                Found { id, .. } | Denied { id } | Unknown { id } | Unanswered { id },
            )
            | Resolution::Claim(id, _) => *id,
        }
    }
}
