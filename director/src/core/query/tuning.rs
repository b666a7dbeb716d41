//! Tuning constants for handling misses (packets of unknown sessions). The workers and the resolver in `holdfast-node`
//! share them. Times are in nanoseconds. Sizes and configurable rate limits are in
//! [`CoreConfig`](crate::core::CoreConfig).

const MS: u64 = 1_000_000;

/// The minimum margin that a timeout adds to a peer's round-trip time (`G` in RFC 6298), and the minimum pause between
/// two queries for one packet. It allows for scheduling delays, which are often this long.
pub const MARGIN_NS: u64 = 5 * MS;

/// The minimum time to wait for a peer's reply if this director has no record of the packet's session. Giving up sooner
/// gains little, because TCP would not retransmit the dropped segment much earlier. The wait is also long enough for a
/// failed peer's heartbeat to become overdue.
pub const PATIENCE_NS: u64 = 250 * MS;

/// Replaces `PATIENCE_NS` while the choice of a new session's backend lacks only one reply.
pub const PLACEMENT_NS: u64 = 30 * MS;

/// The time after which replies and measurements are out of date. It equals the time after which a client retransmits
/// its SYN.
pub const LIFETIME_NS: u64 = 1_000 * MS;

/// How long a worker holds a packet while it waits for a query's result or for a lock. The worker then assumes that the
/// result was lost or the lock is stuck. The claim of a SYN cookie may take `CLAIM_NS` longer.
pub const HOLD_NS: u64 = 2 * LIFETIME_NS;

/// How long a director waits for votes after claiming a SYN cookie. This is long enough to elect a leader and confirm a
/// director's failure.
pub const CLAIM_NS: u64 = 5_000 * MS;

/// The longest time for which a director collects new sessions before it sends them to their witnesses.
pub const REGISTRATION_NS: u64 = 10 * MS;

/// The minimum interval between two batches of lookups, and between two checks of a waiting flow. Lookups are batched
/// because a message costs much more CPU time than each lookup in it.
pub const BATCH_NS: u64 = MS;

/// The batching interval for lookups that will probably find nothing. It also applies to SYN cookie claims while the
/// previous batch is unanswered. A worker also counts as overloaded if it has not emptied its receive rings for this
/// long.
pub const BULK_NS: u64 = 25 * MS;

/// A packet counts as a retransmission if it repeats a flow key after at least this time. Denials are cached for the
/// same time. The value is below TCP's minimum retransmission timeout of 200 ms.
pub const RETRANSMISSION_NS: u64 = 100 * MS;

/// After a flow has been silent for this long, its retransmissions may trigger queries again. A real sender eventually
/// pauses this long, because it backs off exponentially.
pub const BACKOFF_NS: u64 = 3_000 * MS;

/// Only a client's first segment carries its SYN cookie. The client has this long to retransmit that segment before its
/// later segments are answered with a reset.
pub const FIRST_SEGMENT_NS: u64 = 4_000 * MS;

/// A client is reset once its session has been unreachable for this long. A director that has just regained its network
/// must reach its peers within this time, because it would otherwise reset their clients.
pub const UNREACHABLE_NS: u64 = 20_000 * MS;

/// The maximum number of queries for one packet: one each to look up the session, claim a backend and check the reply's
/// flow key, plus one retry.
pub const QUERIES_PER_PACKET: u8 = 4;

/// The token buckets for queries that a flood could trigger refill at `asks-per-second` divided by this number. A flood
/// therefore puts little load on the peers.
pub const ALLOWANCE_DIVISOR: u32 = 40;

/// A query that finds its session adds this many tokens to the allowances (token buckets). This lets the queries of a
/// failover continue during a flood. An unanswered or expensive query costs this many extra tokens. The allowance for
/// retransmissions also refills this many times as fast as the allowance for first packets.
pub const FOUND_CREDIT: u32 = 4;

/// The maximum number of queries in the resolver. Even 64 workers with full waiting rooms use less than half of this
/// limit.
pub const MAX_QUERIES: usize = 65_536;
