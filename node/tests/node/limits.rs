//! Checks that the table in docs/concepts/sizing.md#limits matches the limits in the code.

use holdfast_config::parse_node;
use holdfast_director::core::CoreConfig;
use holdfast_director::steering::MAX_ADDRESSES;
use holdfast_director::tables::CLASS_PORTS;
use holdfast_node_api::admin::guard::DEADLINE;
use holdfast_node_api::admin::{MAX_TOKEN_LIFETIME_S, tls};
use holdfast_node_api::requests::{MAX_CONCURRENT_REQUESTS, MAX_REQUESTS_OF_TOKEN};
use holdfast_schema::access_token;
use holdfast_schema::bucket::BUCKETS;
use holdfast_schema::cluster::{MAX_ACCESS_TOKENS, MAX_LAN_DIRECTORS, MAX_TOKEN_GROUPS};
use holdfast_schema::config::limits;
use holdfast_state_store::control::proxies::MAX_PROXIES;
use holdfast_state_store::control::{
    MAX_CERTIFICATE_BYTES, MAX_CERTIFICATES, MAX_MEMBERS, MAX_SLOTS, MAX_VOTERS,
};
use holdfast_state_store::{Limits, history, shard};

/// A node file with only the required keys, so that all other keys have their defaults.
const NODE: &str = r#"
kind = "node"
id = "d1"
peer-address = "192.0.2.11:7400"
interface = "eth1"
"#;

/// Extracts the numbers from a table cell: `at most 64,000,000; 5 of them` yields 64000000 and 5.
fn numbers(cell: &str) -> Vec<u64> {
    cell.split(|c: char| !c.is_ascii_digit() && c != ',')
        .filter_map(|word| word.replace(',', "").parse().ok())
        .collect()
}

#[test]
fn documented_limits_match_the_code() {
    let node = parse_node(NODE, "node.toml").expect("the smallest node file is valid");
    let core = CoreConfig::for_workers(node.max_sessions, 1);
    let rows: [(&str, Vec<u64>); 32] = [
        (
            "sessions of a director",
            vec![node.max_sessions.into(), (*limits::MAX_SESSIONS.end()).into()],
        ),
        ("replicated sessions", vec![shard::MAX_SESSIONS as u64]),
        ("sessions of one LIP to one backend", vec![u64::from(CLASS_PORTS) * BUCKETS as u64]),
        ("directors", vec![MAX_MEMBERS as u64, MAX_LAN_DIRECTORS as u64, MAX_VOTERS as u64]),
        (
            "the configuration",
            [limits::CONFIG_BYTES >> 20, limits::CONFIG_VALUES, limits::FILE_BYTES >> 20]
                .map(|n| n as u64)
                .into(),
        ),
        ("the services of all owners", vec![limits::SERVICES_BYTES as u64 >> 20]),
        ("a [backup](../how-to/recovery.md#backup)", vec![limits::BACKUP_BYTES as u64 >> 20]),
        ("listeners", vec![limits::LISTENERS as u64]),
        (
            "[rules](../reference/http.md)",
            [limits::RULES, limits::ALL_RULES, limits::TEXTS, limits::SPLIT_GROUPS]
                .map(|limit| limit as u64)
                .into(),
        ),
        (
            "prefixes in [allow and deny lists](../how-to/listeners.md#allow-and-deny-lists)",
            vec![limits::LIST_PREFIXES as u64, limits::ALL_LIST_PREFIXES as u64],
        ),
        ("[sites](../how-to/sites.md)", vec![limits::SITES as u64]),
        ("groups", vec![limits::GROUPS as u64]),
        ("backends", vec![limits::BACKENDS as u64]),
        ("[discovery](../how-to/groups.md#discovery) sources", vec![limits::SOURCES as u64]),
        (
            "prefixes in the grants of [owners](../reference/kubernetes-reference.md#owners)",
            vec![limits::OWNER_PREFIXES as u64],
        ),
        ("ports of a listener", vec![(*limits::PORT.end()).into(), limits::RANGES as u64]),
        (
            "persistence entries",
            vec![
                node.max_persistence_entries.into(),
                (*limits::MAX_PERSISTENCE_ENTRIES.end()).into(),
            ],
        ),
        ("VIPs and LIPs together", vec![MAX_ADDRESSES as u64]),
        ("LIP pool", vec![limits::POOL_ADDRESSES, limits::POOL_PREFIXES as u64]),
        (
            "packets waiting for a query",
            vec![
                core.waiting_packets.into(),
                core.waiting_packets_per_flow.into(),
                holdfast_director::core::tuning::LIFETIME_NS / 1_000_000_000,
                holdfast_director::core::tuning::CLAIM_NS / 1_000_000_000,
            ],
        ),
        (
            "queries for unknown sessions",
            vec![node.asks_per_second.into(), node.asks_per_second_and_prefix.into()],
        ),
        ("live young sessions held as a witness", vec![]),
        (
            "new sessions that wait to be registered with another director",
            vec![Limits::default().registrations_per_witness as u64],
        ),
        ("requests to the admin API", vec![MAX_CONCURRENT_REQUESTS as u64, DEADLINE.as_secs()]),
        (
            "[remote requests](../how-to/remote-access.md)",
            [MAX_CONCURRENT_REQUESTS, MAX_REQUESTS_OF_TOKEN, tls::MAX_CONNECTIONS]
                .map(|n| n as u64)
                .into(),
        ),
        (
            "tokens of the admin API",
            [MAX_ACCESS_TOKENS, MAX_TOKEN_GROUPS, access_token::MAX_ADDRESSES]
                .map(|n| n as u64)
                .into(),
        ),
        ("[captures](../how-to/troubleshooting.md#capture-packets)", vec![]),
        (
            "[revisions in the history](../how-to/remote-access.md#history-and-rollback)",
            vec![history::MAX_REVISIONS as u64, history::MAX_DELTA_BYTES as u64 >> 20],
        ),
        ("certificates and CAs", vec![MAX_CERTIFICATES as u64, MAX_CERTIFICATE_BYTES as u64 >> 20]),
        ("proxies", vec![MAX_PROXIES as u64; 2]),
        ("HTTP headers, streams and requests", vec![]),
        ("join tokens", vec![MAX_SLOTS as u64, MAX_TOKEN_LIFETIME_S / 86_400]),
    ];

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/concepts/sizing.md");
    let text = std::fs::read_to_string(path).expect("docs/concepts/sizing.md can be read");
    let (_, table) = text
        .split_once("| what | limit |\n|---|---|\n")
        .expect("docs/concepts/sizing.md has a table of limits");
    let documented: Vec<(&str, Vec<u64>)> = table
        .lines()
        .map_while(|line| line.strip_prefix("| ")?.strip_suffix(" |")?.split_once(" | "))
        .map(|(name, limit)| (name, numbers(limit)))
        .collect();
    assert_eq!(documented, rows, "docs/concepts/sizing.md (left) and the code (right) differ");
}
