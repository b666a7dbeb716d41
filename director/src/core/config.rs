//! Defines the limits of one worker's packet core.
//!
//! Each second, a director sends at most 1,000 "time exceeded" and 10,000 "packet too big" errors (1,000 for each /24
//! or /56).

use ahash::RandomState;

/// The maximum number of frames that are looked up together.
pub const BATCH: usize = 64;

/// Limits of a [`Core`](super::Core). Each rate and size is one worker's share of the director's total; see
/// [`CoreConfig::for_workers`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoreConfig {
    /// The capacity of the worker's flow cache, in sessions.
    pub flow_cache_sessions: u32,
    /// The maximum number of packets in the waiting room.
    pub waiting_packets: u32,
    /// The maximum number of flows in the waiting room.
    pub waiting_flows: u32,
    /// The maximum number of waiting packets per flow.
    pub waiting_packets_per_flow: u32,
    /// The maximum size of a waiting packet, in bytes. The director may overwrite the packet with a reset or an ICMP
    /// error, so this size must also suffice for those.
    pub waiting_bytes: u32,
    /// The maximum number of packets that wait for commits.
    pub held_packets: u32,
    /// The maximum number of remembered SYN cookies that have no session yet.
    pub pending_cookies: u32,
    /// The maximum average number of queries per second.
    pub queries_per_second: u32,
    /// The maximum burst of queries.
    pub query_burst: u32,
    /// The maximum number of queries per second about the clients of one /24.
    pub prefix_queries_per_second: u32,
    /// The maximum burst of queries about the clients of one /24.
    pub prefix_query_burst: u32,
    /// The maximum number of ICMP packet-too-big errors per second, to all prefixes together.
    pub too_big_per_second: u32,
    /// The maximum burst of packet-too-big errors, to all prefixes together.
    pub too_big_burst: u32,
    /// The maximum number of ICMP time-exceeded errors per second (RFC 1812 section 4.3.2.8). The same limit applies to
    /// the packet-too-big errors that are sent to one prefix.
    pub icmp_errors_per_second: u32,
    /// The maximum burst of time-exceeded errors, and of packet-too-big errors to one prefix.
    pub icmp_error_burst: u32,
    /// The Unix time, in milliseconds, at which the monotonic clock was 0. It is used to timestamp new sessions.
    pub unix_ms_at_zero: u64,
}

impl CoreConfig {
    /// The default limits of a director with `max_sessions` sessions, divided equally among its workers.
    ///
    /// The waiting room is sized for the query rate. If 20,000 queries are sent per second and each takes 100 ms, then
    /// 2,000 flows wait at a time.
    pub fn for_workers(max_sessions: u32, workers: u16) -> CoreConfig {
        let workers = u32::from(workers.max(1));
        let share = |total: u32, min: u32| total.div_ceil(workers).max(min);
        CoreConfig {
            // The cache holds twice a worker's share, because receive side scaling never spreads flows quite evenly.
            flow_cache_sessions: share(max_sessions, 1024)
                .saturating_mul(2)
                .min(max_sessions.max(1024)),
            waiting_packets: share(4096, 512),
            waiting_flows: share(2048, 256),
            // Enough for two merged packets of 64 KiB, each of which has about 45 segments.
            waiting_packets_per_flow: 96,
            waiting_bytes: 2048,
            held_packets: share((max_sessions / 4).min(32_768), 256),
            pending_cookies: share(max_sessions.min(49_152), 1024),
            queries_per_second: share(20_000, 1_000),
            query_burst: share(2_000, 200),
            prefix_queries_per_second: share(5_000, 500),
            prefix_query_burst: share(1_000, 100),
            too_big_per_second: share(10_000, 1_000),
            too_big_burst: share(2_000, 200),
            icmp_errors_per_second: share(1_000, 100),
            icmp_error_burst: share(200, 20),
            unix_ms_at_zero: 0,
        }
    }
}

/// The hasher of a core's table. Each `purpose` gives different hashes.
pub(super) fn hasher(seed: u64, purpose: u64) -> RandomState {
    RandomState::with_seeds(seed, seed.rotate_left(17), !seed, purpose)
}

/// The rate limits for a director's queries about unknown sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueryLimits {
    /// Queries per second.
    pub per_second: u32,
    /// Queries per second about the clients of one /24.
    pub prefix_per_second: u32,
}

impl Default for QueryLimits {
    fn default() -> QueryLimits {
        QueryLimits { per_second: 20_000, prefix_per_second: 5_000 }
    }
}

impl CoreConfig {
    /// Divides a director's query limits among its workers. The overall burst size is a tenth of the overall limit per
    /// second, and the burst size per prefix is a fifth of the limit per prefix.
    #[must_use]
    pub fn with_query_limits(self, limits: &QueryLimits, workers: u16) -> CoreConfig {
        let share = |total: u32| total.div_ceil(u32::from(workers.max(1))).max(1);
        CoreConfig {
            queries_per_second: share(limits.per_second),
            query_burst: share(limits.per_second / 10),
            prefix_queries_per_second: share(limits.prefix_per_second),
            prefix_query_burst: share(limits.prefix_per_second / 5),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_rate_is_divided_among_workers() {
        let one = CoreConfig::for_workers(1_000_000, 1);
        assert_eq!(
            one.clone().with_query_limits(&QueryLimits::default(), 1),
            one,
            "the default `QueryLimits` match the defaults of `for_workers`"
        );
        let limits = QueryLimits { per_second: 400, prefix_per_second: 50 };
        let four = CoreConfig::for_workers(1_000_000, 4).with_query_limits(&limits, 4);
        assert_eq!((four.queries_per_second, four.query_burst), (100, 10));
        assert_eq!((four.prefix_queries_per_second, four.prefix_query_burst), (13, 3));
    }

    #[test]
    fn limits_are_divided_among_workers_but_keep_minimums() {
        let one = CoreConfig::for_workers(1_000_000, 1);
        let four = CoreConfig::for_workers(1_000_000, 4);
        assert_eq!(four.queries_per_second * 4, one.queries_per_second);
        assert_eq!(one.flow_cache_sessions, 1_000_000);
        let many = CoreConfig::for_workers(10, 64);
        assert!(many.flow_cache_sessions >= 1024 && many.waiting_packets >= 512);
        assert!(one.waiting_flows >= one.query_burst, "the waiting room holds a burst of queries");
    }
}
