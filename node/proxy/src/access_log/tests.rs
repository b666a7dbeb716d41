use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc;

use holdfast_schema::config::ListenerProtocol;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::files::Files;
use super::journal::Journal;
use super::*;
use crate::metrics::Metrics;

const TIMEOUT: Duration = Duration::from_secs(60);
/// 2100-03-01 09:05:07.042 UTC. Files of this time do not expire during a test.
const TIME: Duration = Duration::from_millis(4_107_575_107_042);
const FILE: &str = "web/2100-03-01T09.log";

fn bare_entry() -> Entry<'static> {
    Entry::new("192.0.2.10:50000".parse().unwrap(), "[2001:db8::1]:443".parse().unwrap())
}

fn entry() -> Entry<'static> {
    Entry {
        rule: "api",
        backend: "[2001:db8::7]:8080".parse().ok(),
        request_time: Duration::from_micros(1_002_030),
        queue_time: Some(Duration::from_millis(250)),
        backend_time: Some(Duration::from_micros(500)),
        status: 200,
        backend_status: Some(201),
        request_length: 120,
        body_bytes_sent: u64::MAX,
        method: "GET",
        host: b"example.com",
        uri: "/a?b=c",
        protocol: protocol(http::Version::HTTP_2),
        referer: b"https://example.org/",
        user_agent: b"say \"hi\"\n\\\xff",
        error: "backend_aborted",
        error_detail: b"a\nb",
        request_id: "0f",
        user: "ann lee",
        ..bare_entry()
    }
}

fn line(format: LogFormat, entry: &Entry) -> String {
    String::from_utf8(Formatter::default().line(format, "web", entry, TIME).to_vec()).unwrap()
}

fn spec(destination: AccessLog) -> ListenerSpec {
    let mut spec =
        ListenerSpec::new("web", [192, 0, 2, 1].into(), 80, ListenerProtocol::Http, "app");
    spec.options.http.access_log = destination;
    spec
}

fn dropped(metrics: &Metrics, reason: &str) -> usize {
    let series = format!("dropped_lines_total{{listener=\"web\",reason=\"{reason}\"}} ");
    metrics.render().lines().find_map(|line| line.split_once(&series)?.1.parse().ok()).unwrap()
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> =
        entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Records each write. If `gate` is set, writes block until the gate's sender is dropped.
#[derive(Default)]
struct Output {
    writes: Arc<Mutex<Vec<Vec<u8>>>>,
    gate: Option<mpsc::Receiver<()>>,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(gate) = &self.gate {
            gate.recv().unwrap_err();
        }
        self.writes.lock().push(bytes.to_vec());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn json_line_has_every_field() {
    let expected = json!({
        "time": "2100-03-01T09:05:07.042Z", "listener": "web", "rule": "api",
        "client_address": "192.0.2.10", "client_port": 50000,
        "listener_address": "2001:db8::1", "listener_port": 443, "backend": "[2001:db8::7]:8080",
        "request_time": 1.00203, "backend_response_time": 0.0005, "status": 200, "backend_status": 201,
        "request_length": 120, "body_bytes_sent": u64::MAX, "method": "GET", "host": "example.com",
        "uri": "/a?b=c", "protocol": "HTTP/2.0", "referer": "https://example.org/",
        "user_agent": "say \"hi\"\n\\\u{ff}", "error": "backend_aborted", "error_detail": "a\nb", "request_id": "0f",
        "user": "ann lee", "queue_time": 0.25,
    });
    assert_eq!(serde_json::from_str::<Value>(&line(LogFormat::Json, &entry())).unwrap(), expected);
    let bare: Value = serde_json::from_str(&line(LogFormat::Json, &bare_entry())).unwrap();
    for field in ["backend", "backend_response_time", "status", "backend_status", "uri", "referer"]
    {
        assert_eq!(bare.get(field), Some(&Value::Null), "{field}");
    }
}

#[test]
fn combined_line_has_every_field() {
    assert_eq!(
        line(LogFormat::Combined, &entry()),
        "192.0.2.10 - ann\\x20lee [01/Mar/2100:09:05:07 +0000] \"GET /a?b=c HTTP/2.0\" 200 18446744073709551615 \
         \"https://example.org/\" \"say \\x22hi\\x22\\x0A\\x5C\\xFF\" host=\"example.com\" listener=web rule=api \
         client_port=50000 listener_address=2001:db8::1 listener_port=443 backend=[2001:db8::7]:8080 \
         request_time=1.002030 backend_response_time=0.000500 backend_status=201 request_length=120 \
         error=backend_aborted error_detail=\"a\\x0Ab\" request_id=0f queue_time=0.250000\n"
    );
    assert!(
        line(LogFormat::Combined, &bare_entry()).contains("\"- - -\" - 0 \"-\" \"-\" host=\"-\"")
    );
}

proptest! {
    #[test]
    fn client_text_is_escaped_in_every_field(bytes in prop::collection::vec(any::<u8>(), 1..200), text in "(?s).{0,50}") {
        let entry = Entry { host: &bytes, referer: &bytes, user_agent: &bytes, error_detail: &bytes, uri: &text, method: &text, ..entry() };
        let (json, combined) = (line(LogFormat::Json, &entry), line(LogFormat::Combined, &entry));
        for line in [&json, &combined] {
            prop_assert!(line.strip_suffix('\n').unwrap().bytes().all(|b| (b' '..=b'~').contains(&b)));
        }
        prop_assert_eq!(combined.matches('"').count(), 10);
        let parsed: Value = serde_json::from_str(&json).unwrap();
        let decoded: Vec<u8> = parsed["referer"].as_str().unwrap().chars().map(|c| c as u8).collect();
        prop_assert_eq!(decoded, bytes);
    }
}

#[test]
fn longest_line_fits_one_journal_entry() {
    let text = "\u{1}".repeat(100_000);
    let (uri, bytes) = (text.as_str(), text.as_bytes());
    let entry =
        Entry { uri, method: uri, host: bytes, referer: bytes, user_agent: bytes, ..entry() };
    let line = line(LogFormat::Json, &entry);
    assert!(line.len() < 48 * 1024, "{}", line.len());
    let parsed: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(parsed["uri"], format!("{}...", &text[..4096]));
}

#[test]
fn lines_reach_their_hours_file_at_exit() {
    let directory = tempfile::tempdir().unwrap();
    let logs = AccessLogs::start(directory.path().into(), u64::MAX).unwrap();
    assert!(logs.listener(&spec(AccessLog::Off), &Arc::default()).is_none());
    let log = logs.listener(&spec(AccessLog::Files), &Arc::default()).unwrap();
    log.write_at(&entry(), TIME);
    log.write_at(&entry(), TIME + Duration::from_secs(3600));
    drop((log, logs));
    let read = |name| fs::read_to_string(directory.path().join(name)).unwrap();
    assert_eq!(read(FILE), line(LogFormat::Json, &entry()));
    assert!(read("web/2100-03-01T10.log").starts_with("{\"time\":\"2100-03-01T10:05:07.042Z\""));
    assert_eq!(read("web/.days"), "7\n");
}

#[test]
fn line_is_written_without_a_flush() {
    let journal = Output::default();
    let writes = journal.writes.clone();
    let logs = AccessLogs::with_sinks(Journal::new(io::sink()), Journal::new(journal)).unwrap();
    let log = logs.listener(&spec(AccessLog::Journal), &Arc::default()).unwrap();
    for count in 1..=2 {
        log.write(&entry());
        let deadline = Instant::now() + TIMEOUT;
        while writes.lock().len() < count {
            assert!(Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn two_writers_share_a_file_without_loss() {
    let directory = tempfile::tempdir().unwrap();
    let write = || {
        let logs = AccessLogs::start(directory.path().into(), u64::MAX).unwrap();
        let log = logs.listener(&spec(AccessLog::Files), &Arc::default()).unwrap();
        for _ in 0..20 {
            (0..250).for_each(|_| log.write_at(&entry(), TIME));
            assert!(logs.flush(TIMEOUT));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(write);
        write();
    });
    let text = fs::read_to_string(directory.path().join(FILE)).unwrap();
    assert!(text == line(LogFormat::Json, &entry()).repeat(10_000));
}

#[test]
fn stalled_destination_drops_and_counts_lines() {
    let (open, gate) = mpsc::channel();
    let stalled = Output { gate: Some(gate), ..Output::default() };
    let writes = stalled.writes.clone();
    let logs = AccessLogs::with_sinks(Journal::new(stalled), Journal::new(io::sink())).unwrap();
    let metrics = Metrics::new();
    let log = logs.listener(&spec(AccessLog::Files), &metrics.listener("web")).unwrap();
    let uri = "/".repeat(4000);
    let entry = Entry { uri: &uri, ..entry() };
    let capacity = writer::QUEUE_BYTES / line(LogFormat::Json, &entry).len();
    (0..capacity + 10).for_each(|_| log.write_at(&entry, TIME));
    assert_eq!(dropped(&metrics, "queue_full"), 10);
    assert!(!logs.flush(Duration::from_millis(10)));

    // The other destination has its own queue.
    logs.listener(&spec(AccessLog::Journal), &metrics.listener("web")).unwrap().write(&entry);
    drop(open);
    assert!(logs.flush(TIMEOUT));
    log.write_at(&entry, TIME);
    assert!(logs.flush(TIMEOUT));
    assert_eq!((writes.lock().len(), dropped(&metrics, "queue_full")), (capacity + 1, 10));
}

#[test]
fn full_disk_drops_lines_until_it_recovers() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE);
    fs::create_dir(path.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink("/dev/full", &path).unwrap();
    let (logs, metrics) =
        (AccessLogs::start(directory.path().into(), u64::MAX).unwrap(), Metrics::new());
    let log = logs.listener(&spec(AccessLog::Files), &metrics.listener("web")).unwrap();
    (0..3).for_each(|_| log.write_at(&entry(), TIME));
    assert!(logs.flush(TIMEOUT));
    assert_eq!(dropped(&metrics, "write_failed"), 3);

    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    log.write_at(&entry(), TIME);
    assert!(logs.flush(TIMEOUT));
    assert_eq!(fs::read_to_string(path).unwrap().lines().count(), 1);
    assert_eq!(dropped(&metrics, "write_failed"), 3);
}

#[test]
fn only_logs_beyond_retention_are_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let (web, hour) = (directory.path().join("web"), TIME.as_secs() / 3600);
    let mut files = Files::new(directory.path().into());
    files.set_retention("web", 2, hour);
    for (listener, age) in [("web", 49), ("web", 48), ("web", 24), ("unknown", 1000)] {
        files.append(listener, hour - age, &mut &b"line\n"[..]).unwrap();
    }
    let kept = "2000-01-01T00.log.gz";
    fs::write(web.join(kept), "").unwrap();
    files.expire(hour);
    assert_eq!(names_in(&web), [".days", kept, "2100-02-27T09.log", "2100-02-28T09.log"]);
    files.set_retention("web", 1, hour);
    assert_eq!(names_in(&web), [".days", kept, "2100-02-28T09.log"]);

    // A later process no longer has the listener.
    Files::new(directory.path().into()).expire(hour + 1);
    assert_eq!(names_in(&web), [".days", kept]);
    assert_eq!(names_in(&directory.path().join("unknown")).len(), 1);
}

#[test]
fn listener_name_cannot_cause_path_traversal() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = Files::new(directory.path().join("logs"));
    for name in ["..", "a/../../b"] {
        assert!(files.append(name, 0, &mut &b"line\n"[..]).is_err());
    }
    assert!(names_in(directory.path()).is_empty());
}

#[test]
fn journal_writes_are_short_and_whole_lines() {
    let output = Output::default();
    let writes = output.writes.clone();
    let text = [2000, 2000, 2000, 9000, 10].map(|length| "x".repeat(length - 1) + "\n").concat();
    Journal::new(output).append("web", 0, &mut text.as_bytes()).unwrap();
    assert_eq!(writes.lock().iter().map(Vec::len).collect::<Vec<_>>(), [4000, 2000, 9000, 10]);
}

#[test]
fn size_limit_deletes_the_oldest_hours_and_then_refuses_lines() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = files::Files::new(directory.path().into()).limited_to(10);
    let mut append = |listener, hour| files.append(listener, hour, &mut &b"line\n"[..]).is_ok();
    let exists = |file| directory.path().join(file).exists();
    assert!(append("b", 0) && append("a", 1) && append("a", 2));
    assert!(!exists("b/1970-01-01T00.log") && exists("a/1970-01-01T01.log"));
    assert!(append("b", 2) && !append("b", 2) && append("b", 3));
}
