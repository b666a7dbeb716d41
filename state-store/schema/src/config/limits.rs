//! Limits on the sizes, counts and durations in the configuration.
//!
//! The table of configuration keys (`keys`), the parsers and [`mod@super::validate`] share these limits, so that a
//! value is rejected in the same way whether it comes from a file or from the admin API.

use std::ops::RangeInclusive;

/// Maximum size of a configuration in each of its forms: as a cluster file, as JSON, and encoded. Every reader of a
/// configuration or of the cluster's state derives its limit from this one.
pub const CONFIG_BYTES: usize = 24 << 20;
/// Maximum size of the owners' services together, when encoded.
pub const SERVICES_BYTES: usize = 8 << 20;
/// Maximum size of a configuration file, which may also have comments.
pub const FILE_BYTES: usize = CONFIG_BYTES + (1 << 20);
/// Maximum size of a request to the admin API, which may hold a configuration and a few other fields.
pub const REQUEST_BYTES: usize = FILE_BYTES;
/// Maximum number of values in a configuration's JSON. It bounds the memory of the parsed form.
pub const CONFIG_VALUES: usize = 1_500_000;
/// Maximum size of the encoded cluster state. The state holds the declared and the running form of each item, and a
/// service runs once for each address family. The rest is for certificates, members, tokens and discovered backends.
pub const STATE_BYTES: usize = 2 * CONFIG_BYTES + 3 * SERVICES_BYTES + (8 << 20);
/// Maximum size of a backup. Besides the state, it holds the current revision and the differences of the earlier ones.
pub const BACKUP_BYTES: usize = STATE_BYTES + 2 * CONFIG_BYTES;
/// Maximum size of a request or a response that carries a backup in base64.
pub const BACKUP_MESSAGE_BYTES: usize = BACKUP_BYTES.div_ceil(3) * 4 + (1 << 20);
/// Maximum size of an importer's input and output. Parsing other programs' files takes more time and memory.
pub const IMPORT_BYTES: usize = CONFIG_BYTES / 3;
/// Maximum number of stored certificates and CAs. One listener may present all of them.
pub const CERTIFICATES: usize = 500;
/// Maximum number of listeners in a cluster.
pub const LISTENERS: usize = 1_000;
/// Maximum number of server groups in a cluster.
pub const GROUPS: usize = 2_000;
/// Maximum number of sites in a cluster.
pub const SITES: usize = 2_000;
/// Maximum number of backends in a cluster, over all groups.
pub const BACKENDS: usize = 10_000;
/// The range of an owner's `max-listeners`.
pub const OWNER_LISTENERS: RangeInclusive<u32> = 1..=LISTENERS as u32;
/// Maximum number of prefixes in the grants of all owners together.
pub const OWNER_PREFIXES: usize = 1_000;
/// Maximum number of discovery sources in a cluster, over all groups.
pub const SOURCES: usize = 1_000;
/// The range of a discovery source's `interval` (ms).
pub const DISCOVERY_INTERVAL_MS: RangeInclusive<u32> = 200..=86_400_000;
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
/// Maximum number of a director's data interfaces.
pub const INTERFACES: usize = 64;
/// The maximum number of data interfaces that can use native XDP.
pub const NATIVE_INTERFACES: usize = 8;
/// The largest MTU whose frames fit into one buffer of a veth device. A larger one needs Linux 6.6.
pub const SINGLE_BUFFER_MTU: u32 = 3_506;

/// The range of a cluster file's `revision`.
pub const REVISION: RangeInclusive<u32> = 1..=4_294_967_295;
/// The range of the number of LIPs per director.
pub const LIPS_PER_DIRECTOR: RangeInclusive<u32> = 1..=64;
/// The range of a port number.
pub const PORT: RangeInclusive<u32> = 1..=65_535;
/// The range of `replicate-after` (ms).
pub const REPLICATE_AFTER_MS: RangeInclusive<u32> = 0..=3_600_000;
/// The range of `idle-timeout` (ms).
pub const IDLE_TIMEOUT_MS: RangeInclusive<u32> = 100..=604_800_000;
/// The range of `reset-dead-after` (ms).
pub const RESET_DEAD_MS: RangeInclusive<u32> = 0..=604_800_000;
/// The range of `mss`. The minimum is the segment size that every host must accept (RFC 9293 section 3.7.1), and the
/// maximum is the MSS of jumbo frames.
pub const MSS: RangeInclusive<u32> = 536..=8_960;
/// `udp-replies` of a listener.
pub const UDP_REPLIES: RangeInclusive<u32> = 0..=100;
/// The range of a backend's weight.
pub const WEIGHT: RangeInclusive<u32> = 0..=1_000;
/// The range of the interval between health checks (ms).
pub const HEALTH_INTERVAL_MS: RangeInclusive<u32> = 50..=3_600_000;
/// The range of a health check's timeout (ms).
pub const HEALTH_TIMEOUT_MS: RangeInclusive<u32> = 10..=60_000;
/// The range of `rise` and `fall`, the numbers of consecutive check results that change a backend's health.
pub const HEALTH_COUNT: RangeInclusive<u32> = 1..=100;
/// The maximum length of a list of health checks.
pub const HEALTH_CHECKS: usize = 8;
/// The range of HTTP status codes (RFC 9110 section 15).
pub const HTTP_STATUS: RangeInclusive<u32> = 100..=599;
/// The range of a director's number of worker threads.
pub const WORKERS: RangeInclusive<u32> = 1..=64;
/// The range of a director's session capacity.
pub const MAX_SESSIONS: RangeInclusive<u32> = 1_024..=64_000_000;
/// The default of `max-sessions`.
pub const DEFAULT_SESSIONS: u32 = 1_000_000;
/// The value of `max-sessions` that `setup` chooses in LAN mode, whose sites are usually small.
pub const LAN_SESSIONS: u32 = 100_000;
/// The range of the limits on the number of queries per second that a director sends to other directors about unknown
/// sessions.
pub const ASKS_PER_SECOND: RangeInclusive<u32> = 1..=10_000_000;
/// The range of `max-young-sessions`. That key limits how many copies a director keeps of sessions that other directors
/// have not replicated yet.
pub const MAX_YOUNG_SESSIONS: RangeInclusive<u32> = 256..=64_000_000;
/// The range of `guard-timeout` (ms).
pub const GUARD_TIMEOUT_MS: RangeInclusive<u32> = 10..=5_000;
/// The range of `udp-ask` (ms).
pub const UDP_ASK_MS: RangeInclusive<u32> = 0..=600_000;
/// The range of routing table numbers. Tables 253 to 255 are reserved for the kernel.
pub const ROUTING_TABLE: RangeInclusive<u32> = 1..=4_294_967_294;
/// Maximum number of separate ranges in a set of ports or status codes.
pub const RANGES: usize = 256;
/// Maximum number of prefixes in one allow or deny list.
pub const LIST_PREFIXES: usize = 100_000;
/// Maximum number of prefixes in the allow and deny lists of all listeners together.
pub const ALL_LIST_PREFIXES: usize = 400_000;
/// Maximum length of a text value in bytes.
pub const TEXT_BYTES: usize = 4_096;
/// Maximum number of items in a list of texts.
pub const TEXTS: usize = 64;
/// The range of `persistence` (ms).
pub const PERSISTENCE_MS: RangeInclusive<u32> = 1_000..=2_678_400_000;
/// The range of `max-persistence-entries`.
pub const MAX_PERSISTENCE_ENTRIES: RangeInclusive<u32> = 256..=64_000_000;
/// The range of the length of an IPv4 prefix.
pub const PREFIX_LENGTH: RangeInclusive<u32> = 0..=32;
/// The range of the length of an IPv6 prefix.
pub const PREFIX6_LENGTH: RangeInclusive<u32> = 1..=128;
/// The range of the limits on open sessions.
pub const CONNECTIONS: RangeInclusive<u32> = 1..=64_000_000;
/// The range of the limits on new sessions per second.
pub const NEW_CONNECTIONS: RangeInclusive<u32> = 1..=10_000_000;
/// The range of `retries`.
pub const RETRIES: RangeInclusive<u32> = 0..=3;
/// The range of a backend's `priority`.
pub const PRIORITY: RangeInclusive<u32> = 0..=65_535;
/// The range of `drain-deadline` (ms).
pub const DRAIN_DEADLINE_MS: RangeInclusive<u32> = 0..=604_800_000;
/// The range of `quic-config-id`. QUIC-LB reserves 7 for connection IDs without a server ID.
pub const QUIC_CONFIG_ID: RangeInclusive<u32> = 0..=6;
/// The range of `quic-nonce-length` (bytes).
pub const QUIC_NONCE_BYTES: RangeInclusive<u32> = 4..=18;
/// Maximum length of a `server-id` (bytes).
pub const SERVER_ID_BYTES: usize = 15;
/// Maximum length of a server ID and a nonce together (bytes).
pub const QUIC_PLAINTEXT_BYTES: usize = 19;
/// The range of `min-healthy`.
pub const MIN_HEALTHY: RangeInclusive<u32> = 1..=10_000;
/// The range of `failback-delay` (ms).
pub const FAILBACK_DELAY_MS: RangeInclusive<u32> = 0..=604_800_000;
/// The range of `slow-start` (ms).
pub const SLOW_START_MS: RangeInclusive<u32> = 0..=3_600_000;
/// The range of `header-timeout`, `connect-timeout` and `response-timeout` (ms).
pub const HTTP_TIMEOUT_MS: RangeInclusive<u32> = 100..=86_400_000;
/// The range of `backend-keep-alive` (ms).
pub const KEEP_ALIVE_MS: RangeInclusive<u32> = 0..=3_600_000;
/// The range of `queue-timeout` (ms).
pub const QUEUE_TIMEOUT_MS: RangeInclusive<u32> = 0..=3_600_000;
/// The range of `max-queued`.
pub const QUEUED: RangeInclusive<u32> = 1..=1_000_000;
/// The range of a discovery source's `remove-after` (ms).
pub const REMOVE_AFTER_MS: RangeInclusive<u32> = 0..=604_800_000;
/// The range of the status of a fixed response.
pub const RESPONSE_STATUS: RangeInclusive<u32> = 200..=599;
/// The range of `access-log-days`.
pub const LOG_DAYS: RangeInclusive<u32> = 1..=3_650;
/// Maximum number of rules of one listener.
pub const RULES: usize = 1_000;
/// Maximum number of rules of all listeners together.
pub const ALL_RULES: usize = 10_000;
/// Maximum number of groups in a rule's `split`.
pub const SPLIT_GROUPS: usize = 16;

/// The range of `return-after`.
pub const RETURN_AFTER_MS: RangeInclusive<u32> = 0..=86_400_000;
