//! Gives each kind of query one row of rules. A query is a *lookup* of a session, or the *claim* of a cookie or a
//! backend. `tuning.rs` has the constants.

use holdfast_schema::cluster::BackendId;

use crate::syn_cookie::Cookie;

/// The recipients of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    /// The directors that should have the session.
    Holders,
    /// The holders, until a registration that the packet overtook has arrived.
    HoldersAgain,
    /// Every director that is not declared down, because a registration may not have arrived.
    Everyone,
    /// The directors that decide the claim.
    Arbiters,
    /// Only this director.
    Itself,
}

/// The answers that a query needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proof {
    /// The session, or an authoritative denial.
    Authority,
    /// The session, or every recipient's reply that it has none.
    Replies,
    /// Replies, while no serving director is down. If it is only cut off, it uses a hash.
    Agreement,
    /// The session. The lookup is repeated briefly.
    Record,
    /// A record with the backend's SYN-ACK.
    SynAck,
    /// Every member's reply that it lacks the backend's SYN-ACK.
    NoSynAck,
    /// The arbiter's persistence entry, stored locally.
    Binding,
    /// Enough votes for the claim of a cookie.
    Votes,
}

/// A query's share of the waiting room and of the budget, which is the rate limit for queries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// The whole waiting room and the whole budget.
    Established,
    /// Three quarters of the waiting room. No budget is needed.
    Verified,
    /// Half of the waiting room and half of the budget.
    Optional,
    /// All of both, but only with a token from an allowance.
    Unproven,
}

/// What becomes of the packet if the proof is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Silence {
    /// The packet is dropped, unless a local record can forward it.
    Drop,
    /// The same, but the client is reset if its session stays unreachable.
    Reset,
    /// The packet opens a session, except after a failed fetch.
    Open,
    /// The packet opens a session with the backend that a hash or this director has chosen.
    Place,
    /// The packet keeps waiting, and the query is repeated.
    Repeat,
}

/// The rules for one kind of query.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the types describe the fields")]
pub struct Row {
    pub to: Audience,
    pub proof: Proof,
    pub priority: Priority,
    pub on_silence: Silence,
}

macro_rules! kinds {
    ($($kind:ident $(($value:ty))?: $to:ident $proof:ident $priority:ident $silence:ident $packet:literal;)*) => {
        /// The kind of packet that waits for a query.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum MissKind { $(#[doc = $packet] $kind $(($value))?,)* }

        impl MissKind {
            /// The rules for this kind.
            pub fn row(self) -> Row {
                match self { $(MissKind::$kind { .. } => Row {
                    to: Audience::$to, proof: Proof::$proof, priority: Priority::$priority, on_silence: Silence::$silence,
                },)* }
            }
        }
    };
}

kinds! {
    Tcp:                     Holders      Authority  Unproven    Reset  "A client's TCP segment";
    Reset:                   Everyone     Authority  Unproven    Reset  "A client's TCP segment, before a reset";
    Udp:                     Holders      Replies    Unproven    Open   "A client's datagram";
    IcmpError:               Holders      Authority  Unproven    Drop   "An ICMP error, by the key of the flow that it refers to";
    LipReply:                Holders      Authority  Unproven    Drop   "A backend's packet to a LIP";
    DnatReply:               HoldersAgain Authority  Unproven    Drop   "A `dnat` backend's packet, which does not identify the owner";
    Fragment:                Everyone     Record     Unproven    Drop   "An IP fragment other than the first";
    Connect:                 Holders      SynAck     Verified    Repeat "A client's segment while a cookie session lacks the SYN-ACK";
    Challenge:               Everyone     NoSynAck   Established Drop   "A backend's ACK while a cookie session lacks the SYN-ACK";
    Syn(u32):                Holders      Agreement  Optional    Place  "A SYN without full NAT, with its initial sequence number";
    ReplyKey(BackendId):     Holders      Replies    Optional    Place  "The first packet of a `dnat` flow, by its reply key";
    Claim(BackendId):        Arbiters     Binding    Optional    Place  "The first packet of a client without a persistence entry";
    Cookie(Cookie):          Arbiters     Votes      Verified    Drop   "The ACK of a cookie";
    OwnCookie(Cookie):       Itself       Votes      Verified    Drop   "The ACK of a cookie that only this process can verify";
    AbandonedCookie(Cookie): Everyone     Votes      Verified    Drop   "The ACK of a reserved cookie whose session was not found";
    Commit(Cookie):          Arbiters     Votes      Established Drop   "The ACK that connects a cookie's backend; it needs no budget";
}
