//! Limits on the sizes, counts and durations in the configuration.
//!
//! The key table, the parsers and [`mod@super::validate`] share these limits, so that a value is rejected in the same
//! way whether it comes from a file or from the admin API.

use std::ops::RangeInclusive;

/// Maximum size of a configuration file (bytes).
pub const FILE_BYTES: usize = 8 << 20;
/// Maximum number of listeners in a cluster.
pub const LISTENERS: usize = 1_000;
/// Maximum number of server groups in a cluster.
pub const GROUPS: usize = 1_000;
/// Maximum number of backends in a cluster, over all groups.
pub const BACKENDS: usize = 10_000;
/// Maximum number of prefixes in the LIP pool.
pub const POOL_PREFIXES: usize = 64;
/// Maximum number of addresses in the LIP pool.
pub const POOL_ADDRESSES: u64 = 65_536;
/// Maximum length of a name in characters (the limit of a DNS label, RFC 1035 section 2.3.4).
pub const NAME_CHARS: usize = 63;
/// Maximum length of a unix socket path in bytes (`sun_path` of unix(7) without its NUL).
pub const SOCKET_PATH_BYTES: usize = 107;
/// Maximum length of an interface name in characters (`IFNAMSIZ` without its NUL).
pub const INTERFACE_CHARS: usize = 15;

/// Revisions that a cluster file can name.
pub const REVISION: RangeInclusive<u32> = 1..=4_294_967_295;
/// LIPs per director.
pub const LIPS_PER_DIRECTOR: RangeInclusive<u32> = 1..=64;
/// Ports.
pub const PORT: RangeInclusive<u32> = 1..=65_535;
/// `replicate-after` (ms).
pub const REPLICATE_AFTER_MS: RangeInclusive<u32> = 0..=3_600_000;
/// `idle-timeout` (ms).
pub const IDLE_TIMEOUT_MS: RangeInclusive<u32> = 100..=604_800_000;
/// `reset-dead-after` (ms).
pub const RESET_DEAD_MS: RangeInclusive<u32> = 0..=604_800_000;
/// `mss`: from the size that every host must accept (RFC 9293 section 3.7.1) to the MSS of jumbo frames.
pub const MSS: RangeInclusive<u32> = 536..=8_960;
/// Weight of a backend.
pub const WEIGHT: RangeInclusive<u32> = 0..=1_000;
/// Interval of health checks (ms).
pub const HEALTH_INTERVAL_MS: RangeInclusive<u32> = 50..=3_600_000;
/// Timeout of a health check (ms).
pub const HEALTH_TIMEOUT_MS: RangeInclusive<u32> = 10..=60_000;
/// Successes or failures in a row.
pub const HEALTH_COUNT: RangeInclusive<u32> = 1..=100;
/// HTTP status codes (RFC 9110 section 15).
pub const HTTP_STATUS: RangeInclusive<u32> = 100..=599;
/// Workers of a director.
pub const WORKERS: RangeInclusive<u32> = 1..=64;
/// Sessions of a director.
pub const MAX_SESSIONS: RangeInclusive<u32> = 1_024..=64_000_000;
/// Queries per second for unknown sessions.
pub const ASKS_PER_SECOND: RangeInclusive<u32> = 1..=10_000_000;
/// Young sessions that a director stores as a witness for other directors.
pub const MAX_YOUNG_SESSIONS: RangeInclusive<u32> = 256..=64_000_000;
/// `guard-timeout` (ms).
pub const GUARD_TIMEOUT_MS: RangeInclusive<u32> = 10..=5_000;
/// `udp-ask` (ms).
pub const UDP_ASK_MS: RangeInclusive<u32> = 0..=600_000;
/// Routing tables (253 to 255 are the kernel's own).
pub const ROUTING_TABLE: RangeInclusive<u32> = 1..=4_294_967_294;
