//! Tests the keys of format 4 in the cluster file, the admin API and the binary encoding.

use holdfast_config::parse_cluster;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, Value, validate};
use holdfast_schema::format::Format;

const ALL_KEYS: &str = r#"kind = "cluster"
lip-pool = ["198.51.100.0/28"]

[[listener]]
name = "web"
vip = "203.0.113.10"
ports = [80, 443, "8000-8099"]
backend-port = 8080
scheduler = "least-connections"
persistence = "5m"
persistence-prefix = 24
persistence-prefix6 = 56
persistence-table = "shop"
allow = ["192.0.2.0/24"]
deny = ["192.0.2.128/25"]
max-connections = 1000
max-connections-per-client = 10
max-new-connections = 500
max-new-connections-per-client = 5
client-prefix = 28
client-prefix6 = 48
retries = 2
no-backend = "reject"
client-address = "proxy-v1"

[[group]]
name = "default"
kind = "primary-backup"
min-healthy = 1
failback-delay = "30s"
slow-start = "1m"
health = { type = "http", port = 8080, status = [200, "300-399"] }

[[group.backend]]
name = "main"
address = "10.0.0.1"
max-connections = 100
health = { path = "/other" }

[[group.backend]]
name = "sorry"
address = "10.0.0.2:80"
backup = true
"#;

fn encode(spec: &ClusterSpec) -> Vec<u8> {
    bincode::encode_to_vec(spec, bincode::config::standard()).unwrap()
}

fn decode(bytes: &[u8]) -> ClusterSpec {
    bincode::decode_from_slice(bytes, bincode::config::standard()).unwrap().0
}

#[test]
fn keys_survive_file_api_and_encoding() {
    let spec = parse_cluster(ALL_KEYS, "c.toml").unwrap();
    assert_eq!((spec.listeners[0].group.as_str(), spec.listeners[0].port), ("default", 80));
    assert_eq!(spec.required_format(), Format::FOURTH);
    assert_eq!(parse_cluster(&spec.to_toml(), "written.toml").unwrap(), spec);
    let json = serde_json::to_string(&spec).unwrap();
    assert_eq!(serde_json::from_str::<ClusterSpec>(&json).unwrap(), spec);
    assert_eq!(decode(&encode(&spec)), spec);
}

#[test]
fn keys_of_a_later_release_are_kept() {
    let mut spec = parse_cluster(ALL_KEYS, "c.toml").unwrap();
    spec.listeners[0].unknown.insert("priority".to_owned(), Value::text("high"));
    spec.groups[0].unknown.insert("zone".to_owned(), Value::text("a"));
    spec.groups[0].backends[1].unknown.insert("rack".to_owned(), Value::text("7"));
    let decoded = decode(&encode(&spec));
    assert_eq!(decoded, spec);
    assert_eq!(decoded.keys_above(KEY_LEVEL).len(), 3);
}

#[test]
fn wrong_values_are_reported_with_line_cause_and_remedy() {
    // The text to replace, its replacement, the key on whose line the error is reported, the cause and the remedy.
    for (old, new, line_of, cause, remedy) in [
        ("\"least-connections\"", "\"leastconn\"", "scheduler", "leastconn", "least-connections"),
        ("\"8000-8099\"", "\"8099-8000\"", "ports", "8099-8000", "hint"),
        ("\"8000-8099\"", "70000", "ports", "70000", "65535"),
        ("persistence = \"5m\"", "persistence = 300", "persistence =", "without a unit", "hint"),
        ("persistence = \"5m\"\n", "", "persistence-prefix", "without `persistence`", "omit it"),
        ("prefix = 24", "prefix = 33", "persistence-prefix", "33", "32"),
        ("192.0.2.128/25", "192.0.2.0/24", "deny", "both `allow` and `deny`", "remove it"),
        ("[\"192.0.2.0/24\"]", "[]", "allow", "is empty", "omit it"),
        ("max-connections = 1000", "max-connections = 0", "max-connections", "is 0", "from 1 to"),
        ("retries = 2", "retries = 2\nmode = \"dnat\"", "retries", "no effect", "full-nat"),
        ("\"reject\"", "\"refuse\"", "no-backend", "refuse", "reject"),
        ("backup = true\n", "", "kind = \"primary", "2 primary", "`backup = true`"),
        ("primary-backup", "virtual", "address = \"10.0.0.1", "has no port", "add the port"),
        ("\"1m\"", "\"soon\"", "slow-start", "soon", "such as `500ms`"),
        ("path = \"/other\"", "pth = \"/other\"", "health = { pth", "pth", "`path`"),
        ("name = \"default\"", "name = \"web\"", "", "default", "hint"),
    ] {
        let text = ALL_KEYS.replacen(old, new, 1);
        let error = parse_cluster(&text, "c.toml").expect_err(new).to_string();
        let line = text.lines().position(|line| line.starts_with(line_of)).unwrap() + 1;
        let place =
            if line_of.is_empty() { "c.toml:".to_owned() } else { format!("c.toml:{line}:") };
        for expected in [place.as_str(), cause, remedy] {
            assert!(error.contains(expected), "`{new}`: no `{expected}` in\n{error}");
        }
    }
}

#[test]
fn only_a_single_port_may_lie_within_a_range() {
    let with = |ports: &str| {
        let other = format!("[[listener]]\nname = \"other\"\nvip = \"203.0.113.10\"\n{ports}\n");
        parse_cluster(&format!("{ALL_KEYS}{other}"), "c.toml").map_err(|errors| errors.to_string())
    };
    with("port = 8050").unwrap();
    with("ports = [\"8100-8200\"]").unwrap();
    let error = with("ports = [\"8099-8200\"]").unwrap_err();
    assert!(error.contains("both have tcp port 8099"), "{error}");
}

#[test]
fn values_from_the_admin_api_are_validated() {
    let mut spec = parse_cluster(ALL_KEYS, "c.toml").unwrap();
    spec.listeners[0].options.persistence_prefix = Some(200);
    spec.groups[0].backends[0].max_connections = Some(0);
    let errors: Vec<String> = validate(&spec).iter().map(ToString::to_string).collect();
    assert!(errors[0].contains("`persistence-prefix` of listener \"web\""), "{errors:?}");
    assert!(errors[1].contains("`max-connections` of backend \"default/main\""), "{errors:?}");
}
