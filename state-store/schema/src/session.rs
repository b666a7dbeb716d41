//! Session records and the changes that apply to them.
//!
//! A [`SessionRecord`] is the form in which directors exchange sessions: in Raft entries, in replies to queries about
//! unknown sessions, and in snapshots. The packet path uses a different representation, in the director's session
//! table.
//!
//! Records contain ages instead of wall-clock times. For each side, `age_ms` is the age of the last packet at the
//! moment when the record was built. The director that receives the record subtracts that age from its own clock.
//!
//! A director *adopts* a session when it starts to forward a session that another director created.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::bucket::{Bucket, BucketKey, ShardId};
use crate::cluster::{BackendId, DirectorId, ListenerId};
use crate::copies::CopyTable;
use crate::flow::{FlowKey, Protocol};
use crate::protection::CommitTable;

/// The time for which a closing session is kept if the client closed first or a reset was seen.
pub const CLOSE_LINGER_MS: u32 = 5_000;

/// The time for which the store remembers that a session has closed, after that session has expired.
pub const TOMBSTONE_MS: u32 = 6 * CLOSE_LINGER_MS;

/// The time for which a closing session is kept, with its local port reserved, if the backend closed first or it is
/// unknown which side did. The time matches the backend's TIME_WAIT (RFC 9293 section 3.6.1; Linux: 60 s).
pub const TIME_WAIT_LINGER_MS: u32 = 60_000;

/// How long a session may stay half-open, that is, without a completed TCP handshake or a UDP reply.
pub const HALF_OPEN_LINGER_MS: u32 = 30_000;

/// Distinguishes successive uses of one flow key (a 5-tuple). Clients reuse their addresses and ports, so a key alone
/// does not identify a session.
///
/// The newer incarnation has the greater `stamp` or, for equal stamps, the greater `(creator, counter)`.
// The fields are declared in this order so that the derived `Ord` implements the rule.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct Incarnation {
    /// The Unix time in milliseconds at which the session was created, on its creator's clock. If the session replaces
    /// a record with an equal or greater stamp, this field is that record's stamp plus one. The stamp only orders the
    /// uses of one key and plays no part in expiry.
    pub stamp: u64,
    /// The director that created the session.
    pub creator: DirectorId,
    /// The number of sessions that the creator has created. The high 32 bits hold the creator's boot count.
    pub counter: u64,
    /// The client's initial sequence number (TCP), 0 for UDP.
    pub isn: u32,
}

impl Incarnation {
    /// Whether two different directors created these incarnations from the same TCP SYN. UDP has no sequence number, so
    /// UDP duplicates cannot be detected.
    #[inline]
    pub fn is_duplicate_of(&self, other: &Incarnation) -> bool {
        self.isn == other.isn && self.isn != 0 && self.creator != other.creator
    }
}

/// The events seen in a session. Flags from two directors are merged by OR.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct SessionFlags(pub u16);

impl SessionFlags {
    /// The client has sent a SYN (TCP) or a datagram (UDP).
    pub const CLIENT_OPENED: SessionFlags = SessionFlags(1);
    /// The backend has sent a SYN-ACK (TCP) or a datagram (UDP).
    pub const BACKEND_ANSWERED: SessionFlags = SessionFlags(1 << 1);
    /// The handshake is complete (TCP), or there was traffic in both directions (UDP).
    pub const ESTABLISHED: SessionFlags = SessionFlags(1 << 2);
    /// The client has sent a FIN.
    pub const CLIENT_FIN: SessionFlags = SessionFlags(1 << 3);
    /// The backend has sent a FIN.
    pub const BACKEND_FIN: SessionFlags = SessionFlags(1 << 4);
    /// Either side has sent a RST.
    pub const RESET: SessionFlags = SessionFlags(1 << 5);
    /// The backend's FIN came before the client's. The backend is then in TIME_WAIT, so the local port stays reserved.
    pub const BACKEND_CLOSED_FIRST: SessionFlags = SessionFlags(1 << 6);
    /// The backend has rejected the client's handshake for this connection. Ignored once the session is established.
    pub const DENIED: SessionFlags = SessionFlags(1 << 7);
    /// A PROXY header precedes the client's data, so sequence numbers differ between the two ends.
    pub const PROXY_HEADER: SessionFlags = SessionFlags(1 << 8);
    /// The backend has acknowledged the PROXY header.
    pub const PROXY_HEADER_ACKED: SessionFlags = SessionFlags(1 << 9);
    /// The PROXY header has version 1 instead of version 2. Set only together with `PROXY_HEADER`.
    pub const PROXY_V1: SessionFlags = SessionFlags(1 << 10);
    /// A side has retransmitted data or its FIN after both FINs, so its peer may still lack them.
    pub const LATE_DATA: SessionFlags = SessionFlags(1 << 11);
    /// A director has answered the client's SYN with a cookie, so the backend's sequence numbers must be translated for
    /// the client.
    pub const SYN_COOKIE: SessionFlags = SessionFlags(1 << 12);
    /// The PROXY header ends with a MAC, because the backend is a proxy. Set only with version 2.
    pub const PROXY_MAC: SessionFlags = SessionFlags(1 << 13);
    /// A director has written the line of this closed session to the access log. Ignored until the session is closing.
    pub const LOGGED: SessionFlags = SessionFlags(1 << 14);
    // Release 0.6.0 has stored UDP flows with bits 14 and 15, and with the bit of `PROXY_V1`.

    /// Whether every flag of `other` is set.
    #[inline]
    pub fn has(self, other: SessionFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union of both sets of flags.
    #[inline]
    #[must_use]
    pub fn with(self, other: SessionFlags) -> SessionFlags {
        SessionFlags(self.0 | other.0)
    }

    /// Whether the handshake (UDP: the first exchange) is complete.
    #[inline]
    pub fn established(self) -> bool {
        self.has(Self::ESTABLISHED)
    }

    /// Whether the client has completed its handshake, either with the backend or by acknowledging a SYN cookie.
    #[inline]
    pub fn is_verified(self) -> bool {
        self.established() || self.has(Self::SYN_COOKIE)
    }

    /// Whether the client has acknowledged a SYN cookie, and the backend has yet to accept the connection.
    #[inline]
    pub fn awaits_backend(self) -> bool {
        self.has(Self::SYN_COOKIE) && !self.has(Self::BACKEND_ANSWERED)
    }

    /// Whether the session has ended for both sides, by a reset or by a FIN from each side.
    #[inline]
    pub fn closing(self) -> bool {
        self.has(Self::RESET) || self.has(Self::CLIENT_FIN.with(Self::BACKEND_FIN))
    }

    /// Whether the session is established, and more packets are expected.
    #[inline]
    pub fn is_ongoing(self) -> bool {
        self.established() && !self.closing()
    }

    /// Whether at least one side has ended the session.
    #[inline]
    pub fn ending(self) -> bool {
        let ends = Self::RESET.with(Self::CLIENT_FIN).with(Self::BACKEND_FIN);
        self.0 & ends.0 != 0
    }

    /// How long a session with these flags may go without a packet before it expires.
    #[inline]
    pub fn idle_limit_ms(self, idle_timeout_ms: u32) -> u32 {
        if self.closing() {
            let short = self.has(Self::CLIENT_FIN)
                && !self.has(Self::BACKEND_CLOSED_FIRST)
                && !self.has(Self::LATE_DATA);
            if short || self.has(Self::RESET) { CLOSE_LINGER_MS } else { TIME_WAIT_LINGER_MS }
        } else if self.established() {
            idle_timeout_ms
        } else {
            HALF_OPEN_LINGER_MS.min(idle_timeout_ms)
        }
    }
}

impl std::fmt::Debug for SessionFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.state_name())
    }
}

impl SessionFlags {
    /// The name of the session's state, as shown to operators.
    pub fn state_name(self) -> &'static str {
        if self.has(Self::RESET) {
            "reset"
        } else if self.closing() {
            "closed"
        } else if self.has(Self::CLIENT_FIN) || self.has(Self::BACKEND_FIN) {
            "half-closed"
        } else if self.established() {
            "established"
        } else if self.has(Self::BACKEND_ANSWERED) {
            "answered"
        } else {
            "half-open"
        }
    }
}

/// The last packet seen in one direction.
// When two records are merged, all three fields come from the more recent observation according to `age_ms`. Taking the
// maximum of each field would be wrong, because sequence numbers wrap.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct DirectionState {
    /// Milliseconds since the last packet of this direction.
    pub age_ms: u32,
    /// Sequence number that follows that packet (TCP).
    pub seq: u32,
    /// Acknowledgement number in that packet (TCP).
    pub ack: u32,
}

impl DirectionState {
    /// Whether the sequence numbers come from a packet. They are zero if the reporting director had seen none.
    pub fn has_numbers(&self) -> bool {
        (self.seq, self.ack) != (0, 0)
    }

    /// Takes the sequence numbers from `earlier` if this state has none. An age excludes the time that the report spent
    /// in transit, so a delayed report from before the first packet can seem more recent than that packet.
    #[must_use]
    pub fn or_numbers_of(self, earlier: DirectionState) -> DirectionState {
        if self.has_numbers() { self } else { DirectionState { age_ms: self.age_ms, ..earlier } }
    }
}

/// How packets reach the backend.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum ForwardingMode {
    /// The source becomes a LIP and a local port, and the destination becomes the backend's address and port.
    FullNat,
    /// Only the destination is rewritten.
    Dnat,
    /// Only the destination MAC is rewritten.
    DsrL2,
    /// The packet is put into a tunnel to the backend.
    DsrTunnel,
}

impl ForwardingMode {
    /// Whether backends answer clients directly, so that no director sees their packets.
    #[inline]
    pub fn is_direct(self) -> bool {
        matches!(self, ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel)
    }
}

/// Everything that another director needs to take over a session.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct SessionRecord {
    /// The flow key of the client's packets to the VIP.
    #[serde(with = "flow_text")]
    #[cfg_attr(feature = "json-schema", schemars(with = "FlowKey"))]
    pub key: FlowKey,
    /// The flow key of the backend's replies, which are addressed to a LIP with full NAT.
    #[serde(with = "flow_text")]
    #[cfg_attr(feature = "json-schema", schemars(with = "FlowKey"))]
    pub reply: FlowKey,
    /// Distinguishes this session from other sessions that have used the same `key`.
    pub incarnation: Incarnation,
    /// A counter that orders the changes within one incarnation.
    pub generation: u32,
    /// The listener through which the client connected.
    pub listener: ListenerId,
    /// The backend selected when the session was created. It never changes.
    pub backend: BackendId,
    /// How the session's packets are rewritten.
    pub mode: ForwardingMode,
    /// The director that forwards the client's side.
    pub owner: DirectorId,
    /// The events seen so far, as bits.
    pub flags: SessionFlags,
    /// Milliseconds since the session was created.
    pub created_age_ms: u32,
    /// The listener's idle timeout when the session began.
    pub idle_timeout_ms: u32,
    /// With a SYN cookie, the number that is added to the backend's sequence numbers. Otherwise 0.
    pub isn_delta: u32,
    /// With a SYN cookie, the TCP options of both ends in a packed form. Otherwise 0.
    // The serde name stays `timestamp_delta`, because earlier releases reserved the field under that name.
    #[serde(rename = "timestamp_delta")]
    pub cookie_options: u32,
    /// The last packet seen from the client.
    pub client: DirectionState,
    /// The last packet seen from the backend.
    pub backend_seen: DirectionState,
}

impl SessionRecord {
    /// The session's bucket.
    pub fn bucket(&self, key: &BucketKey) -> Bucket {
        key.bucket(self.key.protocol, &self.key.src, self.key.src_port)
    }

    /// Whether this record replaces `existing`, which has the same key. Normally the newer incarnation wins.
    ///
    /// A retransmitted SYN can open duplicate sessions on two directors. The established duplicate wins, because the
    /// client and a backend have completed its handshake. If neither duplicate is established, the older one wins, so
    /// that only one director gives up its session when both directors learn of the conflict at the same time.
    pub fn supersedes(&self, existing: &SessionRecord) -> bool {
        supersedes((&self.incarnation, self.flags), (&existing.incarnation, existing.flags))
    }

    /// Merges the more recent observations from `other`, which is another director's record of the same incarnation.
    /// The ages in both records must be relative to the same moment. The owner is taken from the record with the more
    /// recent client packet. If no packet of a side has been seen, that side's sequence and acknowledgement numbers
    /// are zero.
    pub fn merge(&mut self, other: &SessionRecord) {
        let seen = DirectionState::has_numbers;
        let later =
            |new: &DirectionState, existing: &DirectionState| match (seen(new), seen(existing)) {
                (true, false) => true,
                (false, true) => false,
                _ => new.age_ms < existing.age_ms,
            };
        self.flags = self.flags.with(other.flags);
        // Take `isn_delta` and `cookie_options` from the newer record. The backend's SYN-ACK changes both fields and
        // sets the highest bit of `cookie_options`, so the newer record has the greater `cookie_options`.
        if other.cookie_options > self.cookie_options {
            (self.isn_delta, self.cookie_options) = (other.isn_delta, other.cookie_options);
        }
        if later(&other.client, &self.client) {
            (self.client, self.owner) = (other.client, other.owner);
        }
        if later(&other.backend_seen, &self.backend_seen) {
            self.backend_seen = other.backend_seen;
        }
    }

    /// Milliseconds since any packet was seen.
    pub fn idle_ms(&self) -> u32 {
        self.client.age_ms.min(self.backend_seen.age_ms)
    }

    /// How long the session may be idle before it expires.
    pub fn idle_limit_ms(&self) -> u32 {
        self.flags.idle_limit_ms(self.idle_timeout_ms)
    }
}

/// Applies the rule of [`SessionRecord::supersedes`], for callers that store sessions in another form.
pub fn supersedes(
    new: (&Incarnation, SessionFlags),
    existing: (&Incarnation, SessionFlags),
) -> bool {
    if new.0.is_duplicate_of(existing.0) {
        let (new_rank, existing_rank) = (duplicate_rank(new.1), duplicate_rank(existing.1));
        return new_rank > existing_rank || new_rank == existing_rank && new.0 < existing.0;
    }
    let open = |flags: SessionFlags| flags.established() && !flags.closing();
    match (open(new.1), open(existing.1)) {
        (true, false) if new.0.isn == existing.0.isn => true,
        (false, true) if new.0.isn == existing.0.isn => false,
        _ => new.0 > existing.0,
    }
}

/// Ranks a duplicate session by its progress. A session that was established and has since closed still outranks a
/// half-open duplicate, because the client will never complete the handshake of the half-open duplicate.
fn duplicate_rank(flags: SessionFlags) -> u8 {
    match (flags.established(), flags.closing()) {
        (true, false) => 4,
        (true, true) => 3,
        (false, _) if flags.is_verified() => 2,
        (false, false) => 1,
        (false, true) => 0,
    }
}

/// An update to a session that the store already has: a refresh, a close or an adoption.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct SessionUpdate {
    /// The flow key of the client's packets to the VIP.
    #[serde(with = "flow_text")]
    pub key: FlowKey,
    /// Distinguishes the session from other sessions that have used the same `key`.
    pub incarnation: Incarnation,
    /// The director that sent the update.
    pub from: DirectorId,
    /// The director that forwards the client's side, according to `from`.
    pub owner: DirectorId,
    /// Flags to be merged by OR.
    pub flags: SessionFlags,
    /// The last packet from the client, if `from` saw any.
    pub client: Option<DirectionState>,
    /// The last packet from the backend, if `from` saw any.
    pub backend_seen: Option<DirectionState>,
}

impl SessionUpdate {
    /// The owner that this update assigns, if any. Only an update from the director that forwards the client's side
    /// changes the owner. Other directors report the last owner that they knew of, and that report may be stale because
    /// a new owner is adopting the session.
    pub fn new_owner(&self) -> Option<DirectorId> {
        (self.owner == self.from).then_some(self.owner)
    }
}

/// One change to a shard's sessions, in the form in which a director proposes it to Raft.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum SessionChange {
    /// Stores a session. Idempotent. If the key exists, [`SessionRecord::supersedes`] selects the record to keep.
    Create(SessionRecord),
    /// Updates a stored session. Ignored if that incarnation is not stored.
    Update(SessionUpdate),
    /// Removes a session, unless a newer change was applied in the meantime. Only the shard's leader proposes this.
    Expire {
        /// The flow key of the client's packets to the VIP.
        key: FlowKey,
        /// Distinguishes the session from other sessions that have used the same `key`.
        incarnation: Incarnation,
        /// The time of the session's last packet, as the leader knew it when it proposed the expiry. The time is in
        /// milliseconds on the shard's clock.
        last_seen_ms: u64,
    },
    /// Subscribes a director to the changes of one stored session, or unsubscribes it. Used for directors that have no
    /// replica of the shard.
    Hold {
        /// The flow key of the client's packets to the VIP.
        key: FlowKey,
        /// The director.
        director: DirectorId,
        /// Whether the director keeps a copy of the session.
        holds: bool,
    },
}

impl SessionChange {
    /// The flow key of the client's packets to the VIP.
    pub fn key(&self) -> FlowKey {
        match self {
            SessionChange::Create(record) => record.key,
            SessionChange::Update(update) => update.key,
            SessionChange::Expire { key, .. } | SessionChange::Hold { key, .. } => *key,
        }
    }
}

/// The result of looking up a key in a director's session table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionLookup {
    /// The session was found.
    Session(Box<SessionRecord>),
    /// There is no session with that key.
    NotFound,
    /// The session may exist: either the director has the session but does not report it, or the director may have had
    /// no room to store it. The director must therefore not answer that the session does not exist.
    Inconclusive,
}

impl SessionLookup {
    /// The session, if one was found.
    pub fn session(self) -> Option<SessionRecord> {
        match self {
            SessionLookup::Session(record) => Some(*record),
            SessionLookup::NotFound | SessionLookup::Inconclusive => None,
        }
    }
}

/// The interface through which the store reaches a director's session table. The implementation (the *sink*) receives
/// the changes that the store has applied, and answers the queries of other directors.
///
/// The store calls these methods from its apply threads and from its network tasks, so implementations must not wait
/// for the network or for the store.
pub trait SessionSink: Send + Sync {
    /// Reports that the store now holds `record`. Either a `Create` change for `record` was applied, or a `Create` for
    /// another session with the same key lost to `record`. The record's ages are relative to the time of the call.
    fn created(&self, record: &SessionRecord);
    /// A `Create` change was rejected because the session has already ended.
    fn refused(&self, _key: &FlowKey, _incarnation: &Incarnation) {}
    /// An update was applied.
    fn updated(&self, update: &SessionUpdate);
    /// An expiry was applied. A sink that has seen recent traffic cancels the expiry by proposing the session again.
    fn expired(&self, key: &FlowKey, incarnation: &Incarnation);
    /// This director's subscription to the session has ended. It has no replica of the shard, so it receives no further
    /// changes to the session. A sink that still needs the session proposes it again.
    fn released(&self, _key: &FlowKey, _incarnation: &Incarnation) {}
    /// A snapshot of a whole shard was installed. The sink removes the shard's sessions that are missing from
    /// `records`, unless they are still active on this director or the store never acknowledged them.
    fn installed(&self, shard: ShardId, records: &[SessionRecord]);
    /// Reports that another director opened the session `first` from the same SYN as a session of this director, and
    /// registered `first` with a witness. `first` takes precedence, either because it was registered earlier or because
    /// its handshake is complete. One of the two sessions has to be given up.
    fn duplicate_found(&self, first: &SessionRecord);
    /// Reports that `records` were registered with this director as their witness. If the sink remembers earlier
    /// answers that these sessions do not exist, it may discard those answers.
    fn registered(&self, _records: &[SessionRecord]) {}
    /// The copies that this director keeps as a witness. A sink without them cannot be a witness.
    fn copies(&self) -> Option<&dyn CopyTable> {
        None
    }
    /// The sink's part in commits. A sink without it refuses them.
    fn commits(&self) -> Option<&dyn CommitTable> {
        None
    }
    /// Finds the session for a packet with this key, in either direction. `NotFound` is a guarantee: any session with
    /// this key that the store delivered to the sink has since been reported as ended. Sessions whose listener or
    /// backend was removed from the configuration always count as ended.
    fn find(&self, key: &FlowKey) -> SessionLookup;
}

/// The default idle timeout of an established session of this protocol.
pub fn default_idle_timeout_ms(protocol: Protocol) -> u32 {
    match protocol {
        Protocol::Tcp => 900_000,
        Protocol::Udp => 120_000,
    }
}

/// Serialises flow keys as JSON objects: `{"protocol":"tcp","src":"192.0.2.1:40000","dst":"203.0.113.10:80"}`.
mod flow_text {
    use std::net::SocketAddr;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::flow::{FlowKey, Protocol};

    #[derive(Serialize, Deserialize)]
    struct Text {
        protocol: Protocol,
        src: SocketAddr,
        dst: SocketAddr,
    }

    pub(super) fn serialize<S: Serializer>(key: &FlowKey, to: S) -> Result<S::Ok, S::Error> {
        Text { protocol: key.protocol, src: key.source(), dst: key.destination() }.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<FlowKey, D::Error> {
        Text::deserialize(from).map(|t| FlowKey::new(t.protocol, t.src, t.dst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A retransmitted SYN has opened a second session on another director. The same session must win, whichever of the
    /// two is compared against the other.
    #[test]
    fn duplicate_resolution_is_independent_of_comparison_order() {
        type F = SessionFlags;
        let incarnation = |stamp, creator, isn| Incarnation {
            stamp,
            creator: DirectorId(creator),
            counter: stamp,
            isn,
        };
        let half = F::CLIENT_OPENED;
        let answered = half.with(F::BACKEND_ANSWERED);
        let open = answered.with(F::ESTABLISHED);
        let (closed, refused) = (open.with(F::RESET), half.with(F::RESET));
        let (older, newer) = (incarnation(5, 2, 7), incarnation(6, 1, 7));
        for (old, new, old_stays) in [
            (half, half, true),
            (half, answered, true),
            (half, open, false),
            (open, half, true),
            (open, open, true),
            (half, closed, false),
            (closed, half, true),
            (closed, open, false),
            (refused, half, false),
        ] {
            assert_eq!(supersedes((&older, old), (&newer, new)), old_stays, "{old:?} {new:?}");
            assert_eq!(supersedes((&newer, new), (&older, old)), !old_stays, "{new:?} {old:?}");
        }
        // The newer session wins if the two sessions come from different SYNs, if the same director created both, or if
        // they are UDP sessions.
        for newer in [incarnation(6, 1, 8), incarnation(6, 2, 7)] {
            assert!(supersedes((&newer, half), (&older, half)));
            assert!(!supersedes((&older, half), (&newer, half)));
        }
        assert!(supersedes((&incarnation(6, 1, 0), half), (&incarnation(5, 2, 0), half)));
        assert!(
            !supersedes((&incarnation(6, 1, 0), half), (&incarnation(5, 2, 0), open)),
            "an established session wins"
        );
    }

    #[test]
    fn linger_time_depends_on_which_side_closed_first() {
        type F = SessionFlags;
        let open = F::CLIENT_OPENED.with(F::BACKEND_ANSWERED).with(F::ESTABLISHED);
        assert_eq!(F::CLIENT_OPENED.idle_limit_ms(900_000), HALF_OPEN_LINGER_MS);
        assert_eq!(open.idle_limit_ms(900_000), 900_000);
        assert_eq!(open.with(F::CLIENT_FIN).idle_limit_ms(900_000), 900_000);
        let both = open.with(F::CLIENT_FIN).with(F::BACKEND_FIN);
        assert_eq!(both.idle_limit_ms(900_000), CLOSE_LINGER_MS);
        assert_eq!(both.with(F::BACKEND_CLOSED_FIRST).idle_limit_ms(900_000), TIME_WAIT_LINGER_MS);
        assert_eq!(open.with(F::RESET).idle_limit_ms(900_000), CLOSE_LINGER_MS);
    }
}
