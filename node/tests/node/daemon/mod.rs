//! Tests holdfastd as a real process. Each test runs a single director in a network namespace and controls it through
//! the admin socket. The tests need root.

mod gate;
mod requests;
mod rights;
mod sizes;

use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use holdfast_schema::config::GroupSpec;
use holdfast_state_store::storage::sessions::SessionFiles;
use holdfast_test_support::netns::Namespace;
use holdfast_test_support::poll::retry;
use holdfast_test_support::privileged;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Opens a listening socket in a namespace. The kernel completes handshakes without a call to `accept`.
fn listen(namespace: &Namespace, address: &str) -> TcpListener {
    namespace.run(|| TcpListener::bind(address).unwrap())
}

/// The namespaces of a director and its router.
struct Machine {
    director: Namespace,
    router: Namespace,
    dir: tempfile::TempDir,
}

impl Machine {
    fn new(test: &str) -> Machine {
        let (director, router) = (Namespace::named(&format!("nd-{test}")), Namespace::unnamed());
        director.ip(&format!("link add eth0 type veth peer name eth0 netns {}", router.path()));
        for (ns, address) in [(&director, "10.78.0.2/24"), (&router, "10.78.0.1/24")] {
            ns.ip("link set lo up");
            ns.ip(&format!("addr add {address} dev eth0"));
            ns.ip("link set eth0 up");
        }
        director.ip("route add default via 10.78.0.1");
        Machine { director, router, dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn node_file(&self) -> PathBuf {
        let path = self.path("node.toml");
        let text = format!(
            "kind = \"node\"\nid = \"d1\"\npeer-address = \"10.78.0.2:7400\"\ninterface = \"eth0\"\n\
             max-sessions = 1024\ndata-dir = \"{}\"\nadmin-socket = \"{}\"\nmetrics-address = \"10.78.0.2:9600\"\n",
            self.path("data").display(),
            self.path("admin.sock").display(),
        );
        std::fs::write(&path, text).unwrap();
        path
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.director.exec(env!("CARGO_BIN_EXE_holdfastd"));
        command.arg("--config").arg(self.node_file()).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    fn start(&self) -> Daemon<'_> {
        let log = std::fs::File::create(self.path("log")).unwrap();
        let child = self.command(&[]).stderr(log).spawn().unwrap();
        let daemon = Daemon { machine: self, child };
        daemon.wait_until("the admin socket", |d| d.try_get("/v1/status").is_some());
        daemon
    }

    fn start_cluster(&self) -> Daemon<'_> {
        let daemon = self.start();
        let (code, done) = daemon.request("POST", "/v1/cluster/init", &json!({"shards": 2}));
        assert_eq!(code, 200, "{done}");
        daemon.wait_until_settled();
        daemon
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = SessionFiles::of(&self.path("data")).remove();
    }
}

struct Daemon<'m> {
    machine: &'m Machine,
    child: Child,
}

impl Daemon<'_> {
    /// Returns the text of the response, with its head.
    fn exchange(
        &self,
        token: Option<&str>,
        method: &str,
        path: &str,
        body: &str,
    ) -> Option<String> {
        let token = token.map(|t| format!("Authorization: Bearer {t}\r\n")).unwrap_or_default();
        let mut stream = UnixStream::connect(self.machine.path("admin.sock")).ok()?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n\
             {token}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        Some(answer)
    }

    fn try_request(&self, method: &str, path: &str, body: &str) -> Option<(u16, Value)> {
        let answer = self.exchange(None, method, path, body)?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        let status = head.split_whitespace().nth(1)?.parse().ok()?;
        Some((status, serde_json::from_str(body).ok()?))
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        self.try_request(method, path, &body.to_string()).expect("the admin API responds")
    }

    /// Replaces the configuration, and returns the new revision.
    fn configure(&self, spec: &Value) -> Value {
        let current = self.try_get("/v1/config").unwrap();
        let (revision, level) = (&current["revision"], &current["key_level"]);
        let change = json!({"expected_revision": revision, "spec": spec, "key_level": level});
        let (code, mut done) = self.request("PUT", "/v1/config", &change);
        assert_eq!(code, 200, "{done}");
        done["revision"].take()
    }

    fn try_get(&self, path: &str) -> Option<Value> {
        self.try_request("GET", path, "").filter(|(status, _)| *status == 200).map(|(_, v)| v)
    }

    fn wait_until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let log = || std::fs::read_to_string(self.machine.path("log")).unwrap_or_default();
        let missing = || format!("{description}\n{}", log());
        retry(Duration::from_secs(40), || condition(self).then_some(()).ok_or_else(missing));
    }

    fn wait_until_settled(&self) {
        self.wait_until("the cluster to settle", |d| {
            d.try_get("/v1/status").is_some_and(|s| s["cluster"]["settled"] == json!(true))
        });
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).unwrap();
    }

    /// Sends SIGTERM and returns the exit code.
    fn stop(mut self) -> Option<i32> {
        self.signal(Signal::SIGTERM);
        self.child.wait().unwrap().code()
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn spec(backend: &str) -> Value {
    json!({
        "lip_pool": ["198.51.100.0/29"], "lips_per_director": 2,
        "listeners": [{"name": "web", "vip": "203.0.113.10", "port": 80, "protocol": "tcp",
            "mode": "full-nat", "group": "web", "replicate_after": {"millis": 3000},
            "idle_timeout_ms": 900_000, "unknown_session": "reset", "new_udp": "schedule"}],
        "groups": [{"name": "web", "health": {"check": {"type": "tcp", "port": null},
            "interval_ms": 500, "timeout_ms": 300, "rise": 2, "fall": 2},
            "backends": [{"name": "b1", "address": backend, "weight": 100, "draining": false}]}],
    })
}

fn owners(pool: &str) -> Value {
    json!([{"name": "team", "vip_pool": [pool], "max_listeners": 10, "drain_deadline_ms": 0,
        "backend_subnets": ["0.0.0.0/0", "::/0"]}])
}

fn service(vip: &str, backend: &str) -> Value {
    let mut spec = spec(backend);
    spec["listeners"][0]["vip"] = vip.into();
    json!({"spec": {"listeners": spec["listeners"], "groups": spec["groups"]}})
}

#[test]
fn single_director_can_be_initialised_configured_and_restarted() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("one");
    let daemon = machine.start();
    let status = daemon.try_get("/v1/status").unwrap();
    assert_eq!((&status["phase"], &status["director"]), (&json!("waiting"), &json!("d1")));
    // Before a cluster exists, requests fail with an error that tells the operator how to create one.
    let (code, error) = daemon.request("GET", "/v1/config", &json!(null));
    assert_eq!((code, &error["code"]), (503, &json!("unavailable")));
    assert!(error["message"].as_str().unwrap().contains("holdfast cluster init"), "{error}");

    let (code, done) = daemon.request("POST", "/v1/cluster/init", &json!({"shards": 2}));
    assert_eq!(code, 200, "{done}");
    let (code, again) = daemon.request("POST", "/v1/cluster/init", &json!({"shards": 2}));
    assert_eq!(code, 412, "{again}");
    check_bad_requests(&daemon);

    // Start a server at the backend's address, which is in the router's namespace, so that the backend becomes healthy.
    let server = listen(&machine.router, "0.0.0.0:80");
    let revision = daemon.try_get("/v1/config").unwrap()["revision"].clone();
    let change = json!({"expected_revision": revision, "spec": spec("10.78.0.1:80")});
    let (code, checked) = daemon.request("POST", "/v1/config/check", &change);
    assert_eq!(code, 200, "{checked}");
    assert_eq!(
        daemon.try_get("/v1/config").unwrap()["revision"],
        revision,
        "a dry run changes nothing"
    );
    let (code, done) = daemon.request("PUT", "/v1/config", &change);
    assert_eq!(code, 200, "{done}");
    // For a stale revision and for a VIP inside a connected subnet, the dry run returns the same error as the real
    // change.
    let connected = spec("10.78.0.1:80").to_string().replace("203.0.113.10", "10.78.0.77");
    let spec: Value = serde_json::from_str(&connected).unwrap();
    let connected = json!({"expected_revision": done["revision"], "spec": spec, "force": "tested"});
    for (change, status, class) in
        [(&change, 409, "revision-conflict"), (&connected, 422, "invalid")]
    {
        let (code, refused) = daemon.request("PUT", "/v1/config", change);
        assert_eq!((code, &refused["code"]), (status, &json!(class)), "{refused}");
        assert_eq!(daemon.request("POST", "/v1/config/check", change), (code, refused));
    }
    daemon.wait_until("a healthy backend", |d| {
        let status = d.try_get("/v1/status").unwrap();
        status["cluster"]["backends"][0]["healthy"] == json!(true)
    });
    daemon.wait_until("a sole director is reported as unprotected", |d| {
        let status = d.try_get("/v1/status").unwrap();
        status["cluster"]["unprotected"][0]["reason"] == json!("sole_director")
    });
    daemon.wait_until_settled();
    drop(server);
    daemon.wait_until("an unhealthy backend with a reason", |d| {
        let backend = &d.try_get("/v1/status").unwrap()["cluster"]["backends"][0];
        backend["healthy"] == json!(false)
            && backend["reason"].as_str().unwrap().contains("refused")
    });
    let cluster = &daemon.try_get("/v1/status").unwrap()["cluster"];
    let problem = &cluster["listeners"][0]["problem"];
    assert_eq!(problem, &json!("no backend of group web is healthy"));
    assert_eq!(
        cluster["settled"],
        json!(true),
        "an unhealthy backend does not make the cluster unsettled"
    );

    // A second daemon on the same data directory is refused and does not affect the first.
    let second = machine.run(&[]);
    assert_eq!(second.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert!(stderr.contains("in use by another holdfastd"), "{stderr}");
    assert!(daemon.try_get("/v1/status").is_some());

    assert_eq!(daemon.stop(), Some(0));
    assert!(!machine.path("admin.sock").exists());
    let daemon = machine.start();
    daemon.wait_until_settled();
    let config = daemon.try_get("/v1/config").unwrap();
    assert_eq!(config["spec"]["listeners"][0]["name"], json!("web"));
    assert_eq!(daemon.stop(), Some(0));
}

fn check_bad_requests(daemon: &Daemon<'_>) {
    let before = daemon.try_get("/v1/config").unwrap();
    let mut overlap = spec("10.78.0.1:80");
    overlap["lip_pool"] = json!(["203.0.113.0/28"]);
    let mut connected = spec("10.78.0.1:80");
    connected["lip_pool"] = json!(["10.78.0.128/29"]);
    // This configuration is invalid, because the mode `dsr-l2` cannot translate ports and the backend's port differs
    // from the listener's port.
    let mut mode = spec("10.78.0.1:8080");
    mode["listeners"][0]["mode"] = json!("dsr-l2");
    let change = |spec: &Value| json!({"expected_revision": before["revision"], "spec": spec});
    for (method, path, body, code, expected_text) in [
        ("PUT", "/v1/config", change(&overlap), 422, "203.0.113.10"),
        ("PUT", "/v1/config", change(&connected), 422, "10.78.0.0/24"),
        ("PUT", "/v1/config", change(&mode), 422, "does not change the port"),
        ("PUT", "/v1/config", json!({"spec": 1}), 400, "ClusterSpec"),
        ("POST", "/v1/nodes", json!({"name": "no good", "expires_in_s": 60}), 400, "no good"),
        ("POST", "/v1/nodes/d1/drain", json!({}), 412, "last"),
        ("POST", "/v1/nodes/d9/drain", json!({}), 404, "d9"),
        ("DELETE", "/v1/nodes/d1", json!({}), 412, "quorum"),
        ("GET", "/v1/sessions?state=odd", json!(null), 400, "odd"),
        ("GET", "/v1/sessions/count?backend=web/b9", json!(null), 404, "web/b9"),
        ("GET", "/v1/sessions?colour=red", json!(null), 400, "colour"),
        ("GET", "/v1/nothing", json!(null), 404, "/v1/nothing"),
        ("DELETE", "/v1/status", json!(null), 400, "DELETE"),
    ] {
        let (got, error) = daemon.request(method, path, &body);
        let message = error["message"].as_str().unwrap_or_default();
        assert_eq!(got, code, "{method} {path}: {error}");
        assert!(message.contains(expected_text), "{method} {path}: {error}");
    }
    assert_eq!(
        daemon.try_get("/v1/config").unwrap(),
        before,
        "the refused requests must not change the configuration"
    );
}

#[test]
fn audit_line_names_only_a_created_revision() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("audit");
    let daemon = machine.start_cluster();
    let first = daemon.try_get("/v1/config").unwrap()["revision"].as_u64().unwrap();
    let whole = json!({"expected_revision": first, "spec": spec("10.78.0.1:80")});
    let weight = |dry_run: bool| json!({"backends": {"b1": {"weight": 50}}, "dry_run": dry_run});
    let rollback = json!({"revision": first + 1, "expected_revision": first + 2});
    let backends = "/v1/groups/web/backends";
    for (method, path, body, status, created) in [
        ("PUT", "/v1/config", whole.clone(), 200, Some(first + 1)),
        ("PUT", "/v1/config", whole, 409, None),
        ("PATCH", backends, weight(true), 200, None),
        ("PATCH", backends, weight(false), 200, Some(first + 2)),
        // This request creates no revision, because the backend already has this weight.
        ("PATCH", backends, weight(false), 200, None),
        ("POST", "/v1/config/rollback", rollback, 200, Some(first + 3)),
    ] {
        let (code, response) = daemon.request(method, path, &body);
        assert_eq!(code, status, "{method} {path}: {response}");
        // There is no need to wait, because the daemon writes the audit line before it responds.
        let log = std::fs::read_to_string(machine.path("log")).unwrap();
        let line = log.lines().rfind(|line| line.contains(" audit: ")).unwrap();
        let field = created.map(|revision| format!(" revision={revision}")).unwrap_or_default();
        let expected = format!("request=\"{method} {path}\"{field} status={status}");
        assert!(line.contains(&expected), "`{expected}` is not in `{line}`");
    }
}

/// A daemon that fails after opening its data directory must still shut down cleanly. If it did not, every restart
/// would be treated as a restart after a crash.
#[test]
fn failed_startup_shuts_down_cleanly() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("half");
    let taken = listen(&machine.director, "10.78.0.2:9600");
    let out = machine.run(&[]);
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert_eq!(out.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("metrics address 10.78.0.2:9600"), "{stderr}");
    assert!(stderr.contains("stopped"), "{stderr}");
    assert!(!machine.path("admin.sock").exists(), "{stderr}");
    drop(taken);
    assert_eq!(machine.start().stop(), Some(0));
}

#[test]
fn sighup_is_ignored() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("hup");
    let daemon = machine.start();
    for nth in 1..=2 {
        daemon.signal(Signal::SIGHUP);
        daemon.wait_until("a log line about the signal", |_| {
            let log = std::fs::read_to_string(machine.path("log")).unwrap();
            log.matches("SIGHUP is ignored").count() == nth
        });
    }
    assert!(daemon.try_get("/v1/status").is_some());
    assert_eq!(daemon.stop(), Some(0));
}

#[test]
fn joining_daemon_stops_on_sigterm() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("join");
    let daemon = machine.start();
    let (code, done) = daemon.request("POST", "/v1/cluster/init", &json!({"shards": 2}));
    assert_eq!(code, 200, "{done}");
    daemon.wait_until_settled();
    let slot = json!({"name": "d2", "expires_in_s": 600});
    let (code, added) = daemon.request("POST", "/v1/nodes", &slot);
    assert_eq!(code, 200, "{added}");
    let token = added["token"].as_str().unwrap();
    assert_eq!(daemon.stop(), Some(0));

    // The cluster's only director has stopped, so the new director retries its join until it is stopped too.
    let text = std::fs::read_to_string(machine.node_file()).unwrap();
    let other = machine.path("d2.toml");
    let text = text.replace("\"d1\"", "\"d2\"").replace("/data\"", "/data2\"");
    std::fs::write(&other, text.replace("10.78.0.2:7400", "10.78.0.2:7401")).unwrap();
    let log = std::fs::File::create(machine.path("log")).unwrap();
    let child = machine
        .director
        .exec(env!("CARGO_BIN_EXE_holdfastd"))
        .arg("--config")
        .arg(&other)
        .args(["--join", token])
        .stdin(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    let joining = Daemon { machine: &machine, child };
    joining.wait_until("an attempt to join", |_| {
        std::fs::read_to_string(machine.path("log")).unwrap().contains("not joined yet")
    });
    let from = Instant::now();
    assert_eq!(joining.stop(), Some(0));
    assert!(from.elapsed() < Duration::from_secs(20), "{:?}", from.elapsed());
    assert!(!machine.path("admin.sock").exists());
}

#[test]
fn startup_errors_exit_with_a_message() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("bad");
    let refused = |args: &[&str], code: i32, expected_text: &str| {
        let out = machine.run(args);
        let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
        assert_eq!(out.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(stderr.contains(expected_text), "{args:?}: {stderr}");
    };
    refused(&["--join", "nonsense"], 1, "token");
    refused(&["--colour"], 2, "--colour");
    machine.director.ip("addr flush dev eth0");
    refused(&[], 1, "10.78.0.2");
    let check = machine.run(&["--check"]);
    assert!(check.status.success());
    let file = machine.path("node.toml");
    std::fs::write(&file, "kind = \"node\"\nid = 7\ncolour = \"red\"\n").unwrap();
    let out = Command::new(env!("CARGO_BIN_EXE_holdfastd"))
        .args(["--check", "--config"])
        .arg(&file)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert_eq!(out.status.code(), Some(1));
    assert!(
        stderr.contains("colour") && stderr.contains(":2:") && stderr.contains(":3:"),
        "{stderr}"
    );
}
