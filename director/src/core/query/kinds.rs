//! Gives each kind of query one row of rules. A query is a *lookup* of a session, or the *claim* of a cookie or a
//! backend. `tuning.rs` has the constants.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::labels;

use crate::syn_cookie::Cookie;

labels! {
    /// The recipients of a query.
    pub enum Audience {
        Holders "holders" "The directors that should have the session.";
        HoldersAgain "holders, repeatedly" "The holders, until a registration that the packet overtook has arrived.";
        Everyone "everyone" "Every director that is not declared down, because a registration may not have arrived.";
        Arbiters "arbiters" "The directors that decide the claim.";
        Itself "itself" "Only this director.";
    }
}

labels! {
    /// The answers that a query needs.
    pub enum Proof {
        Authority "authority" "The session, or an authoritative denial.";
        Replies "replies" "The session, or every recipient's reply that it has none.";
        Agreement "agreement" "Replies, while no serving director is down. If it is only cut off, it uses a hash.";
        Record "record" "The session. The lookup is repeated briefly.";
        SynAck "SYN-ACK" "A record with the backend's SYN-ACK.";
        NoSynAck "no SYN-ACK" "Every member's reply that it lacks the backend's SYN-ACK.";
        Binding "binding" "The arbiter's persistence entry, stored locally.";
        Votes "votes" "Enough votes for the claim of a cookie.";
    }
}

labels! {
    /// A query's share of the waiting room and of the budget, which is the rate limit for queries.
    pub enum Priority {
        Established "established" "The whole waiting room and the whole budget.";
        Verified "verified" "Three quarters of the waiting room. No budget is needed.";
        Optional "optional" "Half of the waiting room and half of the budget.";
        Unproven "unproven" "All of both, but only with a token from an allowance.";
    }
}

labels! {
    /// What becomes of the packet if the proof is missing.
    pub enum Silence {
        Drop "drop" "The packet is dropped, unless a local record can forward it.";
        Reset "reset later" "The same, but the client is reset if its session stays unreachable.";
        Open "open" "The packet opens a session, except after a failed fetch.";
        Place "place" "The packet opens a session with the backend that a hash or this director has chosen.";
        Repeat "repeat" "The packet keeps waiting, and the query is repeated.";
    }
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

        #[cfg(test)]
        const CELLS: &[[&str; 5]] = &[$([
            $packet, Audience::$to.label(), Proof::$proof.label(), Priority::$priority.label(), Silence::$silence.label(),
        ],)*];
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

#[test]
fn queries_reference_is_current() {
    const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/queries.md");
    const MARKER: &str = "query/kinds.rs. -->\n";
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut text = page.split_inclusive(MARKER).next().unwrap().to_owned();
    let columns = ["recipients", "proof", "priority", "on silence"];
    text += &format!("\n| packet | {} |\n|---|---|---|---|---|\n", columns.join(" | "));
    text.extend(CELLS.iter().map(|cells| format!("| {} |\n", cells.join(" | "))));
    let legends = [Audience::LABELS, Proof::LABELS, Priority::LABELS, Silence::LABELS];
    for (column, legend) in columns.iter().zip(legends) {
        text += &format!("\n| {column} | meaning |\n|---|---|\n");
        text.extend(legend.iter().map(|(label, help)| format!("| {label} | {help} |\n")));
    }
    match std::env::var_os("HOLDFAST_WRITE_DOCS") {
        Some(_) => std::fs::write(PAGE, text).unwrap(),
        None => assert!(page == text, "{PAGE} is out of date: run `make generate`"),
    }
}
