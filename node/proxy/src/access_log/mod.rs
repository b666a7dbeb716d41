//! Writes a line for each request, to the journal or to hourly files.
//!
//! The thread that serves a request formats its line and appends it to the listener's queue. The files and the journal
//! each have a writer thread that drains the queues, so a slow destination delays neither requests nor the other
//! destination.

mod files;
mod format;
mod journal;
#[cfg(test)]
mod tests;
mod writer;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use holdfast_schema::config::{AccessLog, ListenerSpec, LogFormat};

use crate::metrics::ListenerMetrics;
use format::Formatter;
use writer::{Queue, Sink, Writer};

/// How long dropping [`AccessLogs`] waits for the queued lines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The logged fields of one request, or of one connection of a `tls` listener. Absent text values are empty.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The VIP and the port that the client used.
    pub listener: SocketAddr,
    /// The name or position of the rule that matched.
    pub rule: &'a str,
    /// The backend of the last attempt.
    pub backend: Option<SocketAddr>,
    /// The time from the request's header to the end of the response.
    pub request_time: Duration,
    /// The time that the request has waited for a backend.
    pub queue_time: Option<Duration>,
    /// The time until the header of the backend's response arrived.
    pub backend_time: Option<Duration>,
    /// The status sent to the client; 499 if the client disconnected first, and 0 for a relayed connection.
    pub status: u16,
    /// The status that the backend sent.
    pub backend_status: Option<u16>,
    /// The bytes of the request's header and body.
    pub request_length: u64,
    /// The bytes of the response's body.
    pub body_bytes_sent: u64,
    /// The request's method.
    pub method: &'a str,
    /// The request's host, or the server name on a `tls` listener.
    pub host: &'a [u8],
    /// The request's path and query.
    pub uri: &'a str,
    /// The result of [`protocol`], or `TLS`.
    pub protocol: &'a str,
    /// The `Referer` header.
    pub referer: &'a [u8],
    /// The `User-Agent` header.
    pub user_agent: &'a [u8],
    /// The reason why the exchange has failed.
    pub error: &'a str,
    /// The cause of a backend's failure, or the start of a request that could not be parsed.
    pub error_detail: &'a [u8],
    /// The value of `{request-id}`, if the request has used that variable.
    pub request_id: &'a str,
    /// The user whose password was accepted.
    pub user: &'a str,
}

impl Entry<'_> {
    /// Returns an entry that has only the addresses.
    pub fn new(client: SocketAddr, listener: SocketAddr) -> Self {
        Entry {
            client,
            listener,
            rule: "",
            backend: None,
            request_time: Duration::ZERO,
            queue_time: None,
            backend_time: None,
            status: 0,
            backend_status: None,
            request_length: 0,
            body_bytes_sent: 0,
            method: "",
            host: b"",
            uri: "",
            protocol: "",
            referer: b"",
            user_agent: b"",
            error: "",
            error_detail: b"",
            request_id: "",
            user: "",
        }
    }
}

/// Returns the name of an HTTP version in access logs.
pub fn protocol(version: http::Version) -> &'static str {
    match version {
        http::Version::HTTP_10 => "HTTP/1.0",
        http::Version::HTTP_11 => "HTTP/1.1",
        http::Version::HTTP_2 => "HTTP/2.0",
        _ => "",
    }
}

/// The writers of all access logs of one proxy.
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
        spec: &ListenerSpec,
        metrics: &Arc<ListenerMetrics>,
    ) -> Option<Arc<ListenerLog>> {
        let options = &spec.options.http;
        let writer = match options.access_log {
            AccessLog::Off => return None,
            AccessLog::Journal => &self.journal,
            AccessLog::Files => {
                self.files.set_retention(&spec.name, options.access_log_days());
                &self.files
            }
        };
        let queue = Queue::new(writer.clone(), spec.name.clone(), metrics.clone());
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
    pub fn write(&self, entry: &Entry<'_>) {
        self.write_at(entry, unix_time());
    }

    fn write_at(&self, entry: &Entry<'_>, time: Duration) {
        thread_local! {
            static FORMATTER: RefCell<Formatter> = RefCell::default();
        }
        FORMATTER.with_borrow_mut(|formatter| {
            let line = formatter.line(self.format, &self.queue.listener, entry, time);
            self.queue.push(time.as_secs() / 3600, line);
        });
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
