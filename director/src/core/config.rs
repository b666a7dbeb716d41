//! Defines the limits of one worker's packet core.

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
    /// The maximum number of remembered SYN cookies that have no session yet.
    pub pending_cookies: u32,
    /// The maximum time that a packet may wait, in nanoseconds.
    pub wait_ns: u64,
    /// The maximum time that a client's first packet may wait for its persistence claim, in nanoseconds. It is longer
    /// than `wait_ns`, because a director that gives up may choose another backend than the other directors.
    pub claim_wait_ns: u64,
    /// The interval at which an unanswered query is repeated, in nanoseconds.
    pub repeat_ns: u64,
    /// The time for which a denial is cached, in nanoseconds.
    pub denial_ttl_ns: u64,
    /// A client is reset only if its session is denied twice, at least this many nanoseconds apart. This time must
    /// exceed the time to register a session with its witnesses, and stay below TCP's retransmission timeout (200 ms in
    /// Linux).
    pub confirm_denial_ns: u64,
    /// The maximum average number of queries per second.
    pub queries_per_second: u32,
    /// The maximum burst of queries.
    pub query_burst: u32,
    /// The maximum number of queries per second about the clients of one /24.
    pub prefix_queries_per_second: u32,
    /// The maximum burst of queries about the clients of one /24.
    pub prefix_query_burst: u32,
    /// The maximum number of queries per second that find no session and had no hint that it exists.
    pub futile_queries_per_second: u32,
    /// The maximum burst of queries that find no session.
    pub futile_query_burst: u32,
    /// The maximum number of fruitless queries per second about one listener's UDP flows. A query is fruitless if it
    /// finds no session. Directors query for unknown UDP flows after a change in the cluster, and the queries for new
    /// flows are fruitless.
    pub futile_udp_queries_per_second: u32,
    /// The maximum burst of queries about one listener's UDP flows.
    pub futile_udp_query_burst: u32,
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
    /// The waiting room is sized for the query rate. If 20,000 queries are sent per second and each takes 20 ms, then
    /// 400 flows wait at a time, and more during bursts.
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
            // A merged packet of 64 KiB has about 45 segments.
            waiting_packets_per_flow: 96,
            waiting_bytes: 2048,
            pending_cookies: share(max_sessions.min(49_152), 1024),
            wait_ns: 20_000_000,
            claim_wait_ns: 100_000_000,
            repeat_ns: 5_000_000,
            denial_ttl_ns: 100_000_000,
            confirm_denial_ns: 150_000_000,
            queries_per_second: share(20_000, 1_000),
            query_burst: share(2_000, 200),
            prefix_queries_per_second: share(5_000, 500),
            prefix_query_burst: share(1_000, 100),
            futile_queries_per_second: share(500, 25),
            futile_query_burst: share(2_000, 200),
            futile_udp_queries_per_second: share(50, 10),
            futile_udp_query_burst: share(500, 100),
            too_big_per_second: share(10_000, 1_000),
            too_big_burst: share(2_000, 200),
            icmp_errors_per_second: share(1_000, 100),
            icmp_error_burst: share(200, 20),
            unix_ms_at_zero: 0,
        }
    }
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
            futile_queries_per_second: share(limits.per_second / 40),
            futile_query_burst: share(limits.per_second / 10),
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
