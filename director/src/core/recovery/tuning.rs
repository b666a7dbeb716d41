//! The tunable values of the path from a miss to its result, for the workers and for the resolver in `holdfast-node`.
//! Times are in nanoseconds. [`CoreConfig`](crate::core::CoreConfig) has the sizes and the operator's rates.

const MS: u64 = 1_000_000;

/// The minimum margin that a timeout adds to a peer's round-trip time (`G` in RFC 6298), and the minimum pause between
/// two queries for one packet. It allows for scheduling delays, which are often this long.
pub const MARGIN_NS: u64 = 5 * MS;

/// The minimum time to wait for a peer's reply if the packet has no record to fall back on. Giving up sooner gains
/// little, because TCP would not retransmit the dropped segment much earlier. The wait is also long enough for a failed
/// peer's heartbeat to become overdue.
pub const PATIENCE_NS: u64 = 250 * MS;

/// The time after which replies and measurements are out of date. It equals the time after which a client retransmits
/// its SYN.
pub const LIFETIME_NS: u64 = 1_000 * MS;

/// The time after which a worker assumes that a result was lost, or that a lock will not be released.
pub const HOLD_NS: u64 = 2 * LIFETIME_NS;

/// The time for which the claim of a cookie waits for votes. It covers an election and the confirmation of a failure.
pub const CLAIM_NS: u64 = 5_000 * MS;

/// The longest time for which a director collects new sessions before it sends them to their witnesses.
pub const REGISTRATION_NS: u64 = 10 * MS;

/// The minimum interval between two batches of lookups, and between two checks of a waiting flow. Lookups are batched
/// because a message costs much more CPU time than each lookup in it.
pub const BATCH_NS: u64 = MS;

/// Like `BATCH_NS`, for lookups that will probably find nothing, and for claims whose arbiter has yet to reply. A
/// worker also counts as overloaded if it has not emptied its receive rings for this long.
pub const BULK_NS: u64 = 25 * MS;

/// A packet counts as a retransmission if it repeats a flow key after at least this time. Denials are cached for the
/// same time. The value is below TCP's minimum retransmission timeout of 200 ms.
pub const RETRANSMISSION_NS: u64 = 100 * MS;

/// After a key has been silent for this long, its retransmissions may cause queries again. A real sender eventually
/// pauses this long, because it backs off exponentially.
pub const BACKOFF_NS: u64 = 3_000 * MS;

/// Only a client's first segment carries its SYN cookie. The client has this long to retransmit that segment before its
/// later segments are answered with a reset.
pub const FIRST_SEGMENT_NS: u64 = 4_000 * MS;

/// The most queries for one packet: a lookup, the claim of a backend, the check of its reply key, and one repetition.
pub const QUERIES_PER_PACKET: u8 = 4;

/// An allowance refills at `asks-per-second` divided by this number, so that a flood costs the peers little.
pub const ALLOWANCE_DIVISOR: u32 = 40;

/// The number of tokens that a query earns by finding its session, so that a failover can sustain its queries during a
/// flood. An unanswered or expensive query costs this many extra tokens. The allowance for retransmissions also refills
/// this many times as fast as the allowance for first packets.
pub const FOUND_CREDIT: u32 = 4;

/// The maximum number of queries in the resolver. The waiting rooms of 64 workers fill less than half of it.
pub const MAX_QUERIES: usize = 65_536;
