//! Writes the access logs of directors and proxies, to the journal or to hourly files.
//!
//! The caller's thread formats a line and appends it to the listener's queue. The files and the journal each have a
//! writer thread that drains the queues, so a slow destination delays neither the caller nor the other destination.
#![forbid(unsafe_code)]

pub mod disk;
mod files;
mod format;
mod journal;
#[cfg(test)]
mod tests;
mod writer;

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use holdfast_schema::config::{AccessLog, HttpOptions, LogFormat};

pub use format::{Formatter, Line, MAX_NAME_BYTES, Record};
use writer::{Queue, Sink, Writer};

/// How long dropping [`AccessLogs`] waits for the queued lines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

holdfast_schema::labels! {
    /// The reasons for which a line of an access log is dropped.
    pub enum LogDrop {
        QueueFull "queue_full" "The disk or the journal was too slow.";
        WriteFailed "write_failed" "The write failed, for example because the disk was full.";
    }
}

type DropCounter = Box<dyn Fn(LogDrop, u64) + Send + Sync>;

/// The writers of all access logs of one process.
pub struct AccessLogs {
    files: Arc<Writer>,
    journal: Arc<Writer>,
}

impl AccessLogs {
    /// Starts the writer threads. Each listener's files go to a subdirectory of `directory`, which is created when the
    /// first line is written.
    pub fn start(directory: PathBuf, max_bytes: u64) -> io::Result<AccessLogs> {
        Self::with_sinks(
            files::Files::new(directory).limited_to(max_bytes),
            journal::Journal::new(io::stdout()),
        )
    }

    fn with_sinks(files: impl Sink, journal: impl Sink) -> io::Result<AccessLogs> {
        let files = Writer::start("log-files", files)?;
        let journal = Writer::start("log-journal", journal).inspect_err(|_| files.stop())?;
        Ok(AccessLogs { files, journal })
    }

    /// Returns a listener's log, or `None` if it has `access-log = "off"`.
    pub fn listener(
        &self,
        name: &str,
        options: &HttpOptions,
        count_drops: impl Fn(LogDrop, u64) + Send + Sync + 'static,
    ) -> Option<Arc<ListenerLog>> {
        let writer = match options.access_log {
            AccessLog::Off => return None,
            AccessLog::Journal => &self.journal,
            AccessLog::Files => {
                self.files.set_retention(name, options.access_log_days());
                &self.files
            }
        };
        let queue = Queue::new(writer.clone(), name.to_owned(), Box::new(count_drops));
        Some(Arc::new(ListenerLog { format: options.access_log_format, queue }))
    }

    /// Blocks until the lines queued so far are written or counted as dropped. Returns false after `timeout`.
    pub fn flush(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let requests = [&self.files, &self.journal].map(|writer| (writer, writer.request_flush()));
        requests.into_iter().all(|(writer, request)| writer.wait_for_flush(request, deadline))
    }
}

impl Drop for AccessLogs {
    fn drop(&mut self) {
        if !self.flush(EXIT_TIMEOUT) {
            tracing::warn!(
                "the last lines of the access logs are lost: their destination is too slow"
            );
        }
        // The threads are not joined, because a write to a failed disk may never return.
        self.files.stop();
        self.journal.stop();
    }
}

/// The access log of one listener.
pub struct ListenerLog {
    format: LogFormat,
    queue: Arc<Queue>,
}

impl ListenerLog {
    /// Queues a line with the current time, or counts it as dropped if the queue is full.
    pub fn write(&self, record: &impl Record) {
        self.write_at(record, unix_time());
    }

    /// Like [`ListenerLog::write`], with a time since the Unix epoch.
    pub fn write_at(&self, record: &impl Record, time: Duration) {
        thread_local! {
            static FORMATTER: RefCell<Formatter> = RefCell::default();
        }
        FORMATTER.with_borrow_mut(|formatter| {
            let line = formatter.line(self.format, &self.queue.listener, record, time);
            self.queue.push(time.as_secs() / 3600, line);
        });
    }
}

/// The time since the Unix epoch.
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
