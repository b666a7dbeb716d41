use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc;

use parking_lot::Mutex;

use super::files::Files;
use super::journal::Journal;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);
/// 2100-03-01 09:05:07.042 UTC. Files of this time do not expire during a test.
const TIME: Duration = Duration::from_millis(4_107_575_107_042);
const FILE: &str = "web/2100-03-01T09.log";

struct Text<'t>(&'t str);

impl Record for Text<'_> {
    fn json(&self, line: &mut Line<'_>) {
        line.raw(",\"text\":").text(self.0.as_bytes(), usize::MAX);
    }

    fn combined(&self, line: &mut Line<'_>, _listener: &str, _time: &str) {
        line.raw(self.0);
    }
}

fn entry() -> Text<'static> {
    Text("GET /")
}

fn line(text: &Text<'_>) -> String {
    let mut formatter = Formatter::default();
    String::from_utf8(formatter.line(LogFormat::Json, "web", text, TIME).to_vec()).unwrap()
}

/// The numbers of dropped lines, by reason.
type Drops = Arc<Mutex<[u64; LogDrop::ALL.len()]>>;

fn open_log(logs: &AccessLogs, access_log: AccessLog, drops: &Drops) -> Option<Arc<ListenerLog>> {
    let drops = drops.clone();
    let options = HttpOptions { access_log, ..HttpOptions::default() };
    logs.listener("web", &options, move |reason, lines| drops.lock()[reason as usize] += lines)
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
fn lines_reach_their_hours_file_at_exit() {
    let directory = tempfile::tempdir().unwrap();
    let logs = AccessLogs::start(directory.path().into(), u64::MAX).unwrap();
    assert!(open_log(&logs, AccessLog::Off, &Drops::default()).is_none());
    let log = open_log(&logs, AccessLog::Files, &Drops::default()).unwrap();
    log.write_at(&entry(), TIME);
    log.write_at(&entry(), TIME + Duration::from_secs(3600));
    drop((log, logs));
    let read = |name| fs::read_to_string(directory.path().join(name)).unwrap();
    assert_eq!(read(FILE), line(&entry()));
    assert!(read("web/2100-03-01T10.log").starts_with("{\"time\":\"2100-03-01T10:05:07.042Z\""));
    assert_eq!(read("web/.days"), "7\n");
}

#[test]
fn line_is_written_without_a_flush() {
    let journal = Output::default();
    let writes = journal.writes.clone();
    let logs = AccessLogs::with_sinks(Journal::new(io::sink()), Journal::new(journal)).unwrap();
    let log = open_log(&logs, AccessLog::Journal, &Drops::default()).unwrap();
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
        let log = open_log(&logs, AccessLog::Files, &Drops::default()).unwrap();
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
    assert!(text == line(&entry()).repeat(10_000));
}

#[test]
fn stalled_destination_drops_and_counts_lines() {
    let (open, gate) = mpsc::channel();
    let stalled = Output { gate: Some(gate), ..Output::default() };
    let writes = stalled.writes.clone();
    let logs = AccessLogs::with_sinks(Journal::new(stalled), Journal::new(io::sink())).unwrap();
    let drops = Drops::default();
    let log = open_log(&logs, AccessLog::Files, &drops).unwrap();
    let uri = "/".repeat(4000);
    let entry = Text(&uri);
    let capacity = writer::QUEUE_BYTES / line(&entry).len();
    (0..capacity + 10).for_each(|_| log.write_at(&entry, TIME));
    assert_eq!(drops.lock()[LogDrop::QueueFull as usize], 10);
    assert!(!logs.flush(Duration::from_millis(10)));

    // The other destination has its own queue.
    open_log(&logs, AccessLog::Journal, &drops).unwrap().write(&entry);
    drop(open);
    assert!(logs.flush(TIMEOUT));
    log.write_at(&entry, TIME);
    assert!(logs.flush(TIMEOUT));
    assert_eq!(
        (writes.lock().len(), drops.lock()[LogDrop::QueueFull as usize]),
        (capacity + 1, 10)
    );
}

#[test]
fn full_disk_drops_lines_until_it_recovers() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE);
    fs::create_dir(path.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink("/dev/full", &path).unwrap();
    let logs = AccessLogs::start(directory.path().into(), u64::MAX).unwrap();
    let drops = Drops::default();
    let log = open_log(&logs, AccessLog::Files, &drops).unwrap();
    (0..3).for_each(|_| log.write_at(&entry(), TIME));
    assert!(logs.flush(TIMEOUT));
    assert_eq!(drops.lock()[LogDrop::WriteFailed as usize], 3);

    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    log.write_at(&entry(), TIME);
    assert!(logs.flush(TIMEOUT));
    assert_eq!(fs::read_to_string(path).unwrap().lines().count(), 1);
    assert_eq!(drops.lock()[LogDrop::WriteFailed as usize], 3);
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

#[test]
fn timestamps_of_different_days_alternate() {
    let mut formatter = Formatter::default();
    for (time, expected) in [
        (TIME, "2100-03-01T09:05:07.042Z"),
        (Duration::from_millis(86_399_999), "1970-01-01T23:59:59.999Z"),
        (Duration::from_secs(86_400), "1970-01-02T00:00:00.000Z"),
    ] {
        let line = formatter.line(LogFormat::Json, "web", &entry(), time);
        assert_eq!(&line[9..33], expected.as_bytes());
    }
}
