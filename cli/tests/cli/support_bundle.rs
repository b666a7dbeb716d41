//! Tests `holdfast support-bundle` with a secret of each kind, and with sources that fail.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use holdfast_config::parse_cluster;
use serde_json::json;

use crate::fake::{CommandOutput, FakeDirector, Reply, command, command_output, ok, status};

/// Every secret contains `PLANTED`, or `504c414e544544` if it must be hexadecimal.
const CLUSTER: &str = r#"
kind = "cluster"
lip-pool = ["198.51.100.0/28"]
[[listener]]
name = "web"
vip = "203.0.113.1"
port = 80
protocol = "http"
redirect = "https://a.example/login?key=PLANTED"
set-request-headers = ["Authorization: Basic PLANTED"]
set-response-headers = ["X-Key: PLANTED"]
[[listener.rule]]
path = "/key"
status = 200
body = "PLANTED"
[[listener.rule]]
path-prefix = "/api"
group = "web"
set-request-headers = ["X-Api: a\" PLANTED", "X-Other: PLANTED"]
[[group]]
name = "web"
health = { type = "http", path = "/health?k=PLANTED", expect = "PLANTED" }
[[group.backend]]
name = "b1"
address = "10.0.0.1:80"
health = { path = "/?PLANTED" }
[[group]]
name = "text"
health = { type = "tcp", send = "AUTH PLANTED\r\n", expect-hex = "504c414e544544" }
[[group]]
name = "bytes"
health = { type = "udp", send-hex = "504c414e544544" }
[[group]]
name = "program"
health = { type = "program", program = "check", arguments = ["-p", "PLANTED"] }
[[group.discovery]]
name = "etcd"
type = "etcd"
endpoints = ["http://127.0.0.1:2379"]
prefix = "/web/"
"#;

const JOURNAL: &str = r#"holdfastd: started
holdfastd: --join hfj1-PLANTED
holdfastd: {"listener":"PLANTED","client_port":40000}
holdfastd: listener=PLANTED client_port=40000
holdfastd: enrol with hfp1-PLANTED
holdfastd: reason="the program exited with 2: login PLANTED failed"
holdfastd: -----BEGIN PRIVATE KEY-----
holdfastd: PLANTED
holdfastd: -----END PRIVATE KEY-----
bird: password "PLANTED" rejected
"#;

const BIRD: &str = r#"define KEY = "PLANTED"; # was PLANTED
protocol bgp router { neighbor 192.0.2.254 as 65000; password "PLANTED"; password 50:4c:41:4e:54:45:44; }
"#;

fn director() -> FakeDirector {
    FakeDirector::start(|request| {
        let mut spec = parse_cluster(CLUSTER, "cluster").unwrap();
        // Validation refuses a URL with a password, but the redaction must not rely on that.
        spec.groups[3].discovery[0].endpoints = vec!["http://root:PLANTED@127.0.0.1:2379".into()];
        let mut status = status();
        // The doctor sends probes to the other directors, so the cluster must have none.
        status.cluster.as_mut().unwrap().nodes.clear();
        status.cluster.as_mut().unwrap().backends[0].reason =
            Some("unexpected reply \"PLANTED\"".into());
        let message = "backend web/web-1: unexpected reply \"PLANTED\"";
        status.findings.push(holdfast_admin::FindingKind::Backend.warning(
            "",
            message,
            "repair it",
        ));
        let entry = |revision| json!({ "revision": revision, "cause": { "kind": "change" }, "message": "password: PLANTED" });
        match request.path.as_str() {
            "/v1/status" => ok(&status),
            "/v1/status/all" => {
                ok(&json!({ "directors": { "d1": status }, "missing": { "d2": "it is down" } }))
            }
            "/v1/config" | "/v1/config/history/6" => ok(&json!({ "revision": 7, "spec": spec })),
            "/v1/config/history" => ok(&json!({ "revisions": [entry(7), entry(6)] })),
            "/v1/metrics" => Reply::Text(200, "holdfast_ready 1\n"),
            _ => Reply::Text(404, ""),
        }
    })
}

/// Runs the command with files in `dir`, and with scripts in place of the programs that reach other services.
fn collect(socket: &Path, dir: &Path, journalctl: &str, args: &[&str]) -> CommandOutput {
    let folder = dir.display();
    let node = format!(
        "# join with PLANTED\r\nkind = \"node\"\r\nid = \"d1\"\r\npeer-address = \"127.0.0.1:7411\"\r\ninterface = \"lo\"\r\n\
         data-dir = \"{folder}\"\r\nadmin-socket = \"{}\"\r\n[announce]\r\nbird-socket = \"{folder}/bird.ctl\"\r\n",
        socket.display()
    );
    let scripts = format!(
        "#!/bin/sh\ncase $0 in *journalctl) {journalctl};; *) echo no such socket >&2; exit 1;; esac\n"
    );
    for (name, text) in [
        ("node.toml", format!("\u{feff}{node}").as_str()),
        ("bird.conf", BIRD),
        ("journal", JOURNAL),
        ("script", &scripts),
    ] {
        if !dir.join(name).exists() {
            std::fs::write(dir.join(name), text).unwrap();
        }
    }
    for program in ["journalctl", "birdc"] {
        // A file that this process has written may still be open in a child of another thread, and cannot be run.
        assert!(
            Command::new("install")
                .args(["script", program])
                .current_dir(dir)
                .status()
                .unwrap()
                .success()
        );
    }
    let files = ["support-bundle", "--node-file", "node.toml", "--bird-config", "bird.conf"];
    let mut command = command(socket, &[&files[..], args].concat());
    command.current_dir(dir).env("PATH", format!("{folder}:/usr/bin:/bin"));
    command_output(command.output().unwrap())
}

/// Returns the bundle's files, after checking that none contains a secret.
fn unpack(path: &Path) -> BTreeMap<String, String> {
    let mut archive =
        tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()));
    let mut files = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let (mut entry, mut text) = (entry.unwrap(), String::new());
        entry.read_to_string(&mut text).unwrap();
        let name = entry.path().unwrap().to_str().unwrap().split_once('/').unwrap().1.to_owned();
        for secret in ["PLANTED", "504c414e544544", "50:4c:41"] {
            assert!(!text.contains(secret), "{name} contains a secret:\n{text}");
        }
        files.insert(name, text);
    }
    files
}

#[test]
fn bundle_keeps_structure_but_no_secret() {
    let (fake, dir) = (director(), tempfile::tempdir().unwrap());
    let printed = collect(&fake.socket(), dir.path(), "cat journal", &["b.tar.gz"]).ok();
    let files = unpack(&dir.path().join("b.tar.gz"));
    for (name, text) in [
        ("cluster.toml", r#"["X-Api:[redacted]", "X-Other:[redacted]"]"#),
        ("cluster.toml", r#"path-prefix = "/api""#),
        ("cluster-previous.toml", r#"path = "/health?[redacted]""#),
        ("directors/d1.json", "unexpected reply [redacted]"),
        ("history.txt", "password:[redacted]"),
        ("journal.txt", "holdfastd: started"),
        ("bird/bird.conf", "neighbor 192.0.2.254 as 65000"),
        ("node.toml", "interface = \"lo\""),
        ("metrics.txt", "holdfast_ready 1"),
        ("doctor.txt", "unexpected reply [redacted]"),
    ] {
        assert!(files[name].contains(text), "{name}:\n{}", files[name]);
    }
    for missing in [
        "directors/d2.json: it is down",
        "bird/status.txt: birdc failed (exit status: 1): no such socket",
    ] {
        assert!(printed.contains(missing) && files["README.txt"].contains(missing), "{printed}");
    }
}

#[test]
fn hanging_sources_and_invalid_node_file_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let _never_accepts = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::fs::write(dir.path().join("node.toml"), "kind = \"node\"\njoin = \"PLANTED\"\nPLANTED\n")
        .unwrap();
    let printed =
        collect(&socket, dir.path(), "exec sleep 600", &["b.tar.gz", "--timeout", "1s"]).ok();
    for missing in [
        "journal.txt: no response within 1s",
        "status.json: no response within 1s",
        "missing or invalid",
    ] {
        assert!(printed.contains(missing), "{printed}");
    }
    let files = unpack(&dir.path().join("b.tar.gz"));
    assert_eq!(files["node.toml"], "kind = \"node\"\njoin = [redacted]\n[redacted]\n");
}

#[test]
fn existing_file_is_refused() {
    let (fake, dir) = (director(), tempfile::tempdir().unwrap());
    std::fs::create_dir(dir.path().join("folder")).unwrap();
    std::fs::write(dir.path().join("cluster.toml"), CLUSTER).unwrap();
    for name in ["folder", "cluster.toml"] {
        let error = collect(&fake.socket(), dir.path(), "true", &[name]).failed(1);
        assert!(error.contains("already exists") && fake.requests().is_empty(), "{error}");
    }
    assert_eq!(std::fs::read_to_string(dir.path().join("cluster.toml")).unwrap(), CLUSTER);
}
