//! Defines the bits of the state word. A restart imports the previous process's records, so their positions are fixed.
#![forbid(unsafe_code)]

/// The mask of the session's flags.
pub const FLAGS: u64 = 0xffff;
/// The session counts towards the limits on half-open sessions, both in total and for its range of local ports.
pub const HALF_OPEN: u64 = 1 << 16;
/// A flush has to wait for the session. The bit is derived in `transition.rs`.
pub const UNREPLICATED: u64 = 1 << 17;
/// The session's listener disables replication.
pub const NEVER_REPLICATE: u64 = 1 << 18;
/// The store has the session.
pub const ACKED: u64 = 1 << 19;
/// The session's creation was proposed to the store at least once.
pub const PROPOSED: u64 = 1 << 20;
/// A newer session took the client key. This session only reserves its local port during the backend's TIME_WAIT.
pub const DETACHED: u64 = 1 << 21;
/// The session's owner is this director.
pub const OWNED: u64 = 1 << 22;
/// This director has taken over the session's ownership and has not yet sent that change to the store.
pub const ADOPTED: u64 = 1 << 23;
/// The session was freed.
pub const DEAD: u64 = 1 << 24;
/// The session was freed by a worker that could not lock the index. An index entry therefore remains, and the next
/// thread that finds the entry removes it.
pub const LINKED: u64 = 1 << 25;
/// Neither a witness nor the store has acknowledged the session. Only a live session has this bit, so it is shared.
pub const UNCOMMITTED: u64 = LINKED;
/// The session has timed out and the store no longer has it. The session is kept until its client and backend have
/// been probed, or until the connection proves to be alive.
pub const EXPIRING: u64 = 1 << 26;
/// The client was sent a reset with a sequence number that the client accepts.
pub const CLIENT_RESET: u64 = 1 << 27;
/// The backend was sent a reset with a sequence number that the backend accepts.
pub const BACKEND_RESET: u64 = 1 << 28;
/// The offset of the two bits that count how often the ends of an overdue session were probed.
pub const PROBES_SHIFT: u32 = 29;
/// The backend of an expiring session has replied to this director. Such a session is not overdue, so the bit is
/// shared with that count, like the next one.
pub const BACKEND_ALIVE: u64 = 1 << PROBES_SHIFT;
/// An end of an expiring session has been silent for so long that the other end is reset.
pub const GIVEN_UP: u64 = 2 << PROBES_SHIFT;
/// The session's owner stopped serving while the session was expiring.
pub const ORPHANED: u64 = 1 << 31;
/// The session has timed out, but cannot expire without a quorum (`lifecycle/outage.rs`). Such a session is not
/// expiring, so the bit is shared with `ORPHANED`.
pub const OVERDUE: u64 = ORPHANED;
/// The session is eligible for the fast lane, so its packets may be forwarded without a worker. The bit is derived
/// in `transition.rs`.
pub const FAST_LANE_ELIGIBLE: u64 = 1 << 32;
/// The session was added to the fast lane.
pub const IN_FAST_LANE: u64 = 1 << 33;
/// The session yields its slot and its local port when they are needed (`lifecycle/finished.rs`).
pub const FINISHED: u64 = 1 << 34;
/// The session replaced an earlier session with the same keys, because the client reused its port.
pub const REOPENED: u64 = 1 << 35;
/// This director has adopted the session, and the store has not applied that change.
pub const OWNER_UNCONFIRMED: u64 = 1 << 36;
/// The record is a witness's copy of another director's session (`copies`).
pub const COPY: u64 = 1 << 37;
/// The session was a copy until its owner failed. It is replicated regardless of its age.
pub const INHERITED: u64 = 1 << 38;
/// The session may belong to a flood, and counts as half-open even if it is established (`lifecycle/tentative.rs`).
pub const TENTATIVE: u64 = 1 << 39;
/// All bits that describe an expiry in progress.
pub const EXPIRY_BITS: u64 = EXPIRING | CLIENT_RESET | BACKEND_RESET | 3 << PROBES_SHIFT | ORPHANED;
/// If any of these bits is set, other directors need no further updates of the session.
pub const NO_UPDATES: u64 = NEVER_REPLICATE | DETACHED | DEAD | EXPIRING;
/// Another director has a second session for the same connection. The client's next segment decides which session
/// is kept.
pub const HAS_DUPLICATE: u64 = 1 << 40;
/// The session came from another director, or the other directors were queried for a duplicate session.
pub const QUERIED: u64 = 1 << 41;
/// The session's backend was sent a SYN whose initial sequence number differs from the session's.
pub const FOREIGN_SYN: u64 = 1 << 42;
/// The sequence numbers that this director has seen are far from those in the store.
pub const SEQ_DRIFTED: u64 = 1 << 43;
/// The session's backend was probed for its sequence numbers.
pub const PROBED: u64 = 1 << 44;
/// The session's backend was probed a second time.
pub const PROBED_TWICE: u64 = 1 << 45;
/// This director opened the session, but does not store its shard. The flow may therefore already have a replicated
/// session that this director does not know.
pub const PROVISIONAL: u64 = 1 << 46;
/// This director includes the session in its share of the cluster-wide session count (`load/share.rs`). The bit is
/// derived in `transition.rs`.
pub const IN_SHARE: u64 = 1 << 47;
/// The offset of the 16 bits that hold the time of the first or second probe, in units of `PROBED_UNIT_MS`.
pub const PROBED_AT_SHIFT: u32 = 48;
/// The mask of the probe time.
pub const PROBED_AT: u64 = 0xffff << PROBED_AT_SHIFT;
/// A UDP flow has forwarded a datagram before its first answer. UDP flows have no probe time.
pub const FIRST_DATAGRAM: u64 = 1 << PROBED_AT_SHIFT;
/// A UDP flow has forwarded several datagrams before its first answer.
pub const SECOND_DATAGRAM: u64 = 2 << PROBED_AT_SHIFT;

/// The unit of the stored probe time, in milliseconds. That time wraps after more than an hour, which is harmless
/// because a half-open session lives for only seconds.
pub const PROBED_UNIT_MS: u64 = 64;
