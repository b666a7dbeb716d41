//! Tests that the largest configuration passes through every reader, and that no request exhausts the daemon's memory.

use holdfast_schema::config::{ClusterSpec, limits};

use super::*;

/// The most that requests may add to the daemon's memory.
const REQUESTS_MIB: usize = 700;

impl Daemon<'_> {
    fn peak_mib(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() >> 10
    }

    /// Ends the daemon before a fault can exhaust the machine's memory.
    fn limit_memory(&self) {
        let mut limit = Command::new("prlimit");
        limit.arg(format!("--pid={}", self.child.id())).arg(format!("--data={}", 4_u64 << 30));
        assert!(limit.status().unwrap().success());
    }
}

/// Addresses whose text has the greatest length.
fn longest_addresses(list: usize, count: usize) -> Value {
    let address = |n: usize| {
        let [high, low] = [n >> 12, n & 0xfff].map(|part| 0x1000 + part);
        format!("2001:1db8:1111:1111:1111:{:x}:{high:x}:{low:x}/128", 0x1000 + list)
    };
    (0..count).map(address).collect()
}

/// A configuration with as many prefixes and backends as a cluster may have.
fn largest() -> Value {
    let mut spec = spec("10.78.0.1:80");
    spec["lip_pool"] = json!(["198.51.100.0/29", "2001:db8:1::/120"]);
    let listener = |list: usize| {
        let mut listener = spec["listeners"][0].clone();
        listener["name"] = format!("l{list}").into();
        listener["vip"] = format!("2001:db8:2::{}", list + 1).into();
        listener["deny"] = longest_addresses(list, limits::LIST_PREFIXES);
        listener
    };
    let listeners = (0..limits::ALL_LIST_PREFIXES / limits::LIST_PREFIXES).map(listener).collect();
    spec["listeners"] = listeners;
    let backend = |n: usize| json!({"name": format!("{n:063}"), "address": format!("[2001:db8:3::{n:x}]:80")});
    spec["groups"][0]["backends"] = (1..=limits::BACKENDS).map(backend).collect();
    spec["groups"][0]["health"]["check"] = json!({"type": "none"});
    spec
}

#[test]
fn largest_configuration_is_read_back_from_file_request_and_backup() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("largest");
    let daemon = machine.start_cluster();
    daemon.limit_memory();
    daemon.configure(&largest());
    let stored = daemon.try_get("/v1/config").unwrap()["spec"].take();
    let typed: ClusterSpec = serde_json::from_value(stored.clone()).unwrap();
    assert!(holdfast_config::parse_cluster(&typed.to_toml_at(1), "file").unwrap() == typed);

    let secret = json!({"passphrase": "correct horse"});
    let (code, mut backup) = daemon.request("POST", "/v1/cluster/backup", &secret);
    assert_eq!(code, 200, "{backup}");
    drop(daemon);
    SessionFiles::of(&machine.path("data")).remove().unwrap();
    std::fs::remove_dir_all(machine.path("data")).unwrap();
    let daemon = machine.start();
    daemon.limit_memory();
    let restore = json!({"file": backup["file"].take(), "passphrase": secret["passphrase"]});
    let (code, done) = daemon.request("POST", "/v1/cluster/restore", &restore);
    assert_eq!(code, 200, "{done}");
    daemon.wait_until("the restored configuration", |d| {
        d.try_get("/v1/config").is_some_and(|document| document["spec"] == stored)
    });
}

#[test]
fn concurrent_large_bodies_stay_within_the_memory() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("bodies");
    let daemon = machine.start_cluster();
    daemon.limit_memory();
    let before = daemon.peak_mib();
    let list = |item: &str, count: usize| format!("[{}{item}]", format!("{item},").repeat(count));
    let listeners = |items: String| format!(r#"{{"spec": {{"listeners": {items}}}}}"#);
    let in_listener =
        |field: &str, items: String| listeners(format!(r#"[{{"{field}": {items}}}]"#));
    let bodies = [
        (listeners(list("{}", 1 << 20)), "more than 1000 items in `listeners`"),
        (in_listener("rules", list("{}", 1 << 20)), "more than 10000 items in `rules`"),
        (in_listener("deny", list("0", 2 << 20)), "more than 1500000 values"),
        // The following bodies are within the limits, so they are parsed.
        (in_listener("deny", list(r#""a""#, limits::CONFIG_VALUES - 100)), "bad-request"),
        (in_listener("deny", list(r#"{"a":0}"#, limits::CONFIG_VALUES / 11)), "bad-request"),
    ];
    let send = |body: &str| daemon.exchange(None, "POST", "/v1/config/compare", body);
    for (body, expected) in &bodies {
        let answer = send(body).unwrap();
        assert!(answer.contains(expected), "{answer:.500}");
    }
    std::thread::scope(|scope| {
        for (body, _) in bodies[3..].iter().cycle().take(12) {
            scope.spawn(|| send(body));
        }
    });
    let grown = daemon.peak_mib() - before;
    println!("the requests took {grown} MiB");
    assert!(grown <= REQUESTS_MIB, "the requests took {grown} MiB");
}

#[test]
fn unread_responses_are_limited() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("unread");
    let daemon = machine.start_cluster();
    let mut large = spec("10.78.0.1:80");
    let path = "/".repeat(limits::CONFIG_BYTES / 2);
    large["groups"][0]["health"]["check"] = json!({"type": "http", "path": path});
    large["groups"][0]["backends"] = json!([]);
    daemon.configure(&large);
    let begin = |_| {
        let mut stream = UnixStream::connect(machine.path("admin.sock")).unwrap();
        stream.write_all(b"GET /v1/config HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).unwrap();
        (head.ends_with(b"200"), stream)
    };
    let stalled = Vec::from_iter((0..7).map(begin));
    assert_eq!(stalled.iter().filter(|(is_served, _)| *is_served).count(), 5);
    assert!(daemon.try_get("/v1/status").is_some());
    drop(stalled);
    daemon.wait_until("room for a response", |d| d.try_get("/v1/config").is_some());
}
