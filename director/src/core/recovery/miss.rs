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
    /// A client's TCP segment, after one query has confirmed that its session does not exist. If this query confirms it
    /// again, the client is reset.
    Reset,
    /// A client's datagram.
    Udp,
    /// An ICMP error. The query is for the flow that the error refers to. It uses the key that the flow's packets have
    /// when they arrive at the director.
    IcmpError,
    /// A backend's segment or datagram to a LIP.
    LipReply,
    /// A segment or datagram from a `dnat` backend. The packet's addresses do not identify the session's owner.
    DnatReply,
    /// An IP fragment other than the first. All fragments of a packet have the same key ([`FlowKey::of_fragment`]).
    Fragment,
    /// An endpoint's reply to the probe of an expired session. Any director may have the other endpoint's reply.
    Expiry,
    /// A client's segment for a SYN-cookie session that is still waiting for the backend's SYN-ACK. Another director
    /// may have received the SYN-ACK.
    Connect,
    /// A backend's ACK for a cookie session that still waits for the SYN-ACK. The ACK may belong to an earlier
    /// connection. The result `MissAnswer::Denied` means that no director has received the SYN-ACK.
    Challenge,
    /// A client's SYN with this initial sequence number. An earlier copy of the SYN may have a session.
    Syn(u32),
    /// The first packet of a `dnat` flow for this backend. The query uses the key of the flow's replies, to find out
    /// whether a session of another VIP or port already has that key.
    ReplyKey(BackendId),
    /// The first packet of a client without a persistence entry. This director proposes the given backend to the
    /// arbiter, the director that decides. The arbiter's entry must be stored locally before the worker receives the
    /// result.
    Claim(BackendId),
    /// A client's segment that acknowledges this SYN cookie.
    Cookie(Cookie),
    /// Like `Cookie`, for a cookie that only this process can verify.
    OwnCookie(Cookie),
    /// Like `Cookie`, but an earlier claim has reserved the cookie, and a lookup has since found no session for it.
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

    /// Whether the packet opens a session if the query finds none. Such a packet can proceed without proof that no
    /// session exists.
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
        match query.kind {
            kind if matches!(kind, MissKind::Claim(_)) || kind.cookie().is_some() => {
                Resolution::Claim(query.id, ClaimResult::Undecided)
            }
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
