//! Provides a fake director for the CLI tests. The fake is an admin API server that records each request and returns
//! the response that the test defines.
//!
//! The server implements HTTP/1.1 by hand, so that it shares no code with the command under test.

mod stored;

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use holdfast_admin::{
    BackendStatus, CertificateStatus, ClusterStatus, ErrorBody, ErrorCode, FindingKind, NodeStatus,
    PlannedStatus, RaftGroupStatus, Served, SessionEntry, Status, Verdict,
};
use holdfast_config::{parse_cluster, reference::EXAMPLE_CLUSTER};
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId, MemberState, PlannedKind};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};
use serde::Serialize;
use serde_json::{Value, json};
pub use stored::Stored;
use tempfile::TempDir;

/// A recorded request.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub body: Value,
}

impl Request {
    pub fn line(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// The response to a request.
pub enum Reply {
    Json(u16, Value),
    Text(u16, &'static str),
    /// The connection is closed without an answer.
    Disconnect,
}

pub fn ok(body: &impl Serialize) -> Reply {
    Reply::Json(200, serde_json::to_value(body).unwrap())
}

pub fn error(code: ErrorCode, message: &str, hint: &str) -> Reply {
    let body = ErrorBody { code, message: message.into(), hint: hint.into() };
    Reply::Json(code.http_status(), serde_json::to_value(body).unwrap())
}

pub fn done(revision: u64, message: &str) -> Reply {
    Reply::Json(200, json!({ "revision": revision, "message": message }))
}

/// A fake director.
pub struct FakeDirector {
    dir: TempDir,
    requests: Arc<Mutex<Vec<Request>>>,
    stop: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl FakeDirector {
    pub fn start(respond: impl Fn(&Request) -> Reply + Send + 'static) -> FakeDirector {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("admin.sock")).unwrap();
        let (requests, stop) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (log, ended) = (requests.clone(), stop.clone());
        let server = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if ended.load(Ordering::SeqCst) {
                    return;
                }
                let Ok(stream) = stream else { return };
                let Some(request) = read(&stream) else { continue };
                // Record the request before responding. A test that reads the log after the command exits is then
                // sure to find the request.
                log.lock().unwrap().push(request.clone());
                write(&stream, respond(&request));
            }
        });
        FakeDirector { dir, requests, stop, server: Some(server) }
    }

    /// Starts a fake director that gives the same response to every request.
    pub fn always(reply: impl Fn() -> Reply + Send + 'static) -> FakeDirector {
        FakeDirector::start(move |_| reply())
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("admin.sock")
    }

    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    pub fn request_lines(&self) -> Vec<String> {
        self.requests().iter().map(Request::line).collect()
    }

    /// The body of the last request that was not a GET.
    pub fn last_change(&self) -> Value {
        self.requests().into_iter().rfind(|request| request.method != "GET").unwrap().body
    }

    /// The configuration that the director returns.
    pub fn spec(&self) -> Value {
        self.json(&["config", "show"]).value()["spec"].take()
    }

    /// Runs `holdfast` against this fake director.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        run(&self.socket(), args)
    }

    pub fn json(&self, args: &[&str]) -> CommandOutput {
        run(&self.socket(), &[&["--output", "json"], args].concat())
    }

    /// Builds a `holdfast` command with piped output, without starting it.
    pub fn command(&self, args: &[&str]) -> std::process::Command {
        command(&self.socket(), args)
    }

    /// Waits until the command has sent this request.
    pub fn wait_for(&self, line: &str) {
        holdfast_test_support::poll::retry(Duration::from_secs(20), || {
            match self.request_lines() {
                lines if lines.iter().any(|l| l == line) => Ok(()),
                lines => Err(format!("{line}; received {lines:?}")),
            }
        });
    }
}

impl Drop for FakeDirector {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        let _ = UnixStream::connect(self.socket());
        if let Some(server) = self.server.take() {
            let _ = server.join();
        }
    }
}

fn read(stream: &UnixStream) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let mut words = line.split_whitespace().map(str::to_owned);
    let (method, path) = (words.next()?, words.next()?);
    let mut length = 0;
    loop {
        let mut header = String::new();
        reader.read_line(&mut header).ok()?;
        let header = header.trim().to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some(Request { method, path, body: serde_json::from_slice(&body).unwrap_or(Value::Null) })
}

fn write(mut stream: &UnixStream, reply: Reply) {
    let (status, body) = match reply {
        Reply::Json(status, json) => (status, json.to_string()),
        Reply::Text(status, text) => (status, text.to_owned()),
        Reply::Disconnect => return,
    };
    let length = body.len();
    let head =
        format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
    let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body.as_bytes()));
}

/// The exit code and output of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded and wrote nothing to standard error. Returns standard output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!((self.code, self.err.as_str()), (0, ""), "{}", self.out);
        self.out
    }

    /// Asserts that the command exited with `code` and wrote nothing to standard output. Returns standard error.
    #[track_caller]
    pub fn failed(self, code: i32) -> String {
        assert_eq!((self.code, self.out.as_str()), (code, ""), "{}", self.err);
        self.err
    }

    #[track_caller]
    pub fn value(self) -> Value {
        serde_json::from_str(&self.ok()).unwrap()
    }
}

pub fn command(socket: &Path, args: &[&str]) -> std::process::Command {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.arg("--socket").arg(socket).args(args);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn run(socket: &Path, args: &[&str]) -> CommandOutput {
    let mut command = assert_cmd::Command::from_std(command(socket, args));
    command_output(command.timeout(Duration::from_secs(60)).output().unwrap())
}

pub fn run_with_input(socket: &Path, args: &[&str], input: &str) -> CommandOutput {
    let mut command = assert_cmd::Command::from_std(command(socket, args));
    command_output(command.write_stdin(input).timeout(Duration::from_secs(60)).output().unwrap())
}

pub fn command_output(output: std::process::Output) -> CommandOutput {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    let code = output.status.code().unwrap_or(-1);
    CommandOutput { code, out: text(output.stdout), err: text(output.stderr) }
}

/// Returns the example configuration from the manual. It has a listener `web` and a group `web` with two backends.
pub fn example() -> ClusterSpec {
    parse_cluster(EXAMPLE_CLUSTER, "example").unwrap()
}

/// Answers a GET request for a single listener, group or backend from `spec`, at revision 7. Returns `None` for other
/// requests.
pub fn read_item(spec: &ClusterSpec, request: &Request) -> Option<Reply> {
    let group = |name: &str| spec.groups.iter().find(|group| group.name == name);
    let found = match request.line().strip_prefix("GET /v1/")?.split('/').collect::<Vec<_>>()[..] {
        ["listeners", name] => json!(spec.listeners.iter().find(|l| l.name == name)),
        ["groups", name] => json!(group(name)),
        ["groups", of, "backends", name] => {
            json!(group(of).and_then(|group| group.backends.iter().find(|b| b.name == name)))
        }
        _ => return None,
    };
    Some(match found {
        Value::Null => error(ErrorCode::NotFound, "there is no such item", ""),
        spec => {
            ok(&json!({ "revision": 7, "version": "v7", "spec": spec, "key_level": KEY_LEVEL }))
        }
    })
}

/// Starts a fake director that stores a configuration and rejects writes with a wrong revision. It also reports a
/// revision conflict for the first `conflicts` writes.
pub fn with_config(spec: ClusterSpec, conflicts: u32) -> FakeDirector {
    let stored = Mutex::new(Stored::new(spec, conflicts));
    FakeDirector::start(move |request| stored.lock().unwrap().answer(request))
}

/// Returns the status of a two-director cluster that is not in a steady state ("settled"). One director is being
/// drained, and one Raft group has no leader.
pub fn status() -> Status {
    let node = |id: u32, name: &str, state, up: bool| NodeStatus {
        id,
        name: name.into(),
        address: format!("192.0.2.{id}:7411").parse().unwrap(),
        state,
        up,
        ready: up.then_some(true),
        announcement: up.then_some(holdfast_admin::Announcement::Announced),
        revision: None,
        version: up.then(|| "0.7.0".into()),
        incarnation: 1,
        lips: vec![format!("198.51.100.{id}")],
        sessions: up.then_some(u64::from(id) * 100),
        protection: None,
        unprotected_sessions: 0,
        votes: id % 2 * 2,
    };
    let group = |name: &str, leader: Option<&str>, applied, sessions| RaftGroupStatus {
        name: name.into(),
        leader: leader.map(str::to_owned),
        term: 3,
        committed: 120,
        applied,
        voters: vec!["d1".into()],
        learners: vec!["d2".into()],
        sessions,
    };
    let backend = |name: &str, healthy, reason: Option<&str>| BackendStatus {
        group: "web".into(),
        name: name.into(),
        address: "10.0.0.11:443".parse().unwrap(),
        backup: false,
        priority: None,
        active: None,
        role: None,
        weight: 100,
        draining: healthy == Some(false),
        healthy,
        reason: reason.map(str::to_owned),
        unusable_by: Vec::new(),
    };
    Status {
        director: "d1".into(),
        version: "0.7.0".into(),
        phase: "member".into(),
        cluster: Some(ClusterStatus {
            services_version: None,
            placement: None,
            proxies: Vec::new(),
            format: None,
            certificates: [(None, 7_000), (Some("d1"), 88), (Some("d2"), 61)]
                .map(|(director, days)| CertificateStatus {
                    director: director.map(str::to_owned),
                    ends_in_s: days * 86_400 + 1,
                })
                .to_vec(),
            id: "0123456789abcdef0123456789abcdef".into(),
            revision: 7,
            pending: None,
            membership_epoch: 3,
            leader: Some("d1".into()),
            nodes: vec![
                node(1, "d1", MemberState::Active, true),
                node(2, "d2", MemberState::Draining, false),
            ],
            groups: vec![
                group("control", Some("d1"), 120, 0),
                group("shard-0", Some("d1"), 118, 40),
                group("shard-1", None, 120, 2),
            ],
            planned: vec![PlannedStatus { id: 1, kind: PlannedKind::Drain, director: "d2".into() }],
            backends: vec![
                backend("web-1", Some(true), None),
                backend("web-2", Some(false), Some("connection refused")),
                backend("web-3", None, None),
            ],
            listeners: None,
            outages: None,
            unprotected: Vec::new(),
            routers: Vec::new(),
            http: None,
            tie_breaker: None,
            verdicts: Vec::new(),
            in_progress: vec!["d2 is draining".into()],
            settled: false,
            unsettled: vec!["d2 is draining".into(), "shard-1 has no leader".into()],
        }),
        not_ready: vec![],
        obstacle: None,
        tables: None,
        xdp_mode: "skb".into(),
        hooks: Vec::new(),
        fast_lane: None,
        leading_drop: None,
        lan: None,
        findings: vec![
            FindingKind::NoMajority.problem("", "shard-1 has no leader", "start d2"),
            FindingKind::Resource.warning("d1", "huge pages are not available", "reserve some"),
        ],
        warnings: vec!["huge pages are not available".into()],
    }
}

/// The same status as `status()`, but marked as settled, which means that the cluster reports no problems.
pub fn healthy() -> Status {
    let mut status = status();
    let cluster = status.cluster.as_mut().unwrap();
    (cluster.settled, cluster.unsettled) = (true, vec![]);
    cluster.in_progress.clear();
    status.findings.clear();
    status
}

/// The verdict on a listener.
pub fn verdict(name: &str, state: Served) -> Verdict {
    let explanation = (state != Served::Served).then(|| "the cause".to_owned());
    Verdict { name: name.into(), is_site: false, state, attempts: 9, failures: vec![], explanation }
}

/// A session from 192.0.2.77 to the `web` listener, owned by d1.
pub fn session(port: u16) -> SessionEntry {
    let socket = |text: &str| text.parse().unwrap();
    let client = std::net::SocketAddr::new("192.0.2.77".parse().unwrap(), port);
    let record = SessionRecord {
        key: FlowKey::new(Protocol::Tcp, client, socket("203.0.113.10:443")),
        reply: FlowKey::new(Protocol::Tcp, socket("10.0.0.11:443"), socket("198.51.100.1:2048")),
        incarnation: Incarnation {
            stamp: 1,
            creator: DirectorId(1),
            counter: (1 << 32) + 5,
            isn: 9,
        },
        generation: 1,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(1),
        flags: SessionFlags::ESTABLISHED,
        created_age_ms: 427_000,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: DirectionState { age_ms: 1_500, seq: 1, ack: 1 },
        backend_seen: DirectionState { age_ms: 250, seq: 1, ack: 1 },
    };
    SessionEntry {
        record,
        state: "established".into(),
        listener: "web".into(),
        backend: "web/web-1".into(),
        director: "d1".into(),
        replicated: true,
        holders: vec!["d1".into(), "d2".into()],
    }
}
