//! Defines the proxy's counters, and renders them for Prometheus.
//!
//! The request path holds a handle for each listener, rule and backend, so counting needs no lookup and no lock. A
//! series exists while its handle does. Labels are configured names or fixed words, never text from a client.

mod counters;
pub mod names;
mod reasons;
mod recent;
pub mod reference;
mod render;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use counters::{Counters, Histogram, Registry};
pub use holdfast_access_log::LogDrop;
pub use reasons::{BackendFailure, Handshake, Refusal};

/// The `rule` label of the requests that match no rule. No rule can have this name.
pub const NO_RULE: &str = "-";

/// The values of the `class` label, by the first digit of the status.
const CLASSES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// The status of a request whose client has disconnected before the response.
pub(crate) const CLIENT_LEFT: u16 = 499;

/// Clients treat a status above 599 as a server error (RFC 9110 section 15).
fn class(status: u16) -> usize {
    usize::from(status / 100).min(5)
}

/// All metrics of one proxy.
#[derive(Default)]
pub struct Metrics {
    listeners: Registry<String, ListenerMetrics>,
    backends: Registry<(String, String), BackendMetrics>,
    groups: Registry<String, GroupMetrics>,
    /// The bytes of request bodies on disk.
    pub(crate) buffered_bytes: AtomicU64,
    buffering: AtomicU64,
    refusals: Counters<{ Refusal::LABELS.len() }>,
    revision: AtomicU64,
    config_problems: AtomicU64,
    feed_connected: AtomicBool,
    feed_directors: AtomicU64,
    ignored_configurations: AtomicU64,
    save_failures: AtomicU64,
    upgrade_failures: AtomicU64,
    status_evictions: AtomicU64,
    draining: AtomicBool,
    header_mac_required: AtomicBool,
    recent: parking_lot::Mutex<recent::Window>,
}

impl Metrics {
    /// Creates the metrics of a proxy without listeners.
    pub fn new() -> Arc<Metrics> {
        Arc::default()
    }

    /// Returns a listener's counters. They keep their values while any handle to them exists.
    pub fn listener(&self, name: &str) -> Arc<ListenerMetrics> {
        self.listeners.handle(name.to_owned())
    }

    /// Returns a backend's counters. They keep their values while any handle to them exists.
    pub fn backend(&self, group: &str, backend: &str) -> Arc<BackendMetrics> {
        self.backends.handle((group.to_owned(), backend.to_owned()))
    }

    /// Returns a group's counters. They keep their values while any handle to them exists.
    pub(crate) fn group(&self, name: &str) -> Arc<GroupMetrics> {
        self.groups.handle(name.to_owned())
    }

    /// Counts a request whose body is being received for buffering, until the result is dropped.
    pub(crate) fn buffering(&self) -> Pending<'_> {
        Pending::begin(&self.buffering, None)
    }

    /// Counts a connection that was refused before its listener was known.
    pub fn refused(&self, reason: Refusal) {
        self.refusals.add(reason as usize, 1);
    }

    /// Records the revision of the configuration in force.
    pub fn set_revision(&self, revision: u64) {
        self.revision.store(revision, Relaxed);
    }

    /// Records whether PROXY headers need a MAC.
    pub fn set_header_mac_required(&self, required: bool) {
        self.header_mac_required.store(required, Relaxed);
    }

    /// Records how many items of the configuration could not be applied.
    pub fn set_config_problems(&self, problems: usize) {
        self.config_problems.store(problems as u64, Relaxed);
    }

    /// Records whether the proxy receives its configuration from a director.
    pub fn set_feed_connected(&self, connected: bool) {
        self.feed_connected.store(connected, Relaxed);
    }

    /// Records how many directors send heartbeats.
    pub fn set_feed_directors(&self, directors: usize) {
        self.feed_directors.store(directors as u64, Relaxed);
    }

    /// Counts a configuration that was ignored.
    pub fn configuration_ignored(&self) {
        self.ignored_configurations.fetch_add(1, Relaxed);
    }

    /// Counts a failed attempt to save the configuration.
    pub fn save_failed(&self) {
        self.save_failures.fetch_add(1, Relaxed);
    }

    /// Counts a failed upgrade in place.
    pub fn upgrade_failed(&self) {
        self.upgrade_failures.fetch_add(1, Relaxed);
    }

    /// Counts a connection to the status port that was closed for a newer one.
    pub fn status_connection_evicted(&self) {
        self.status_evictions.fetch_add(1, Relaxed);
    }

    /// Records whether the proxy is draining.
    pub fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Relaxed);
    }

    /// Returns all metrics, including those of the process, in Prometheus's text format.
    pub fn render(&self) -> String {
        render::text(self)
    }
}

/// The counters of one listener.
#[derive(Default)]
pub struct ListenerMetrics {
    rules: Registry<String, RuleMetrics>,
    events: Counters<3>,
    refusals: Counters<{ Refusal::LABELS.len() }>,
    handshakes: Counters<{ Handshake::LABELS.len() }>,
    /// The handshakes in which the client rejected the certificate.
    pub(crate) untrusted: AtomicU64,
    log_drops: Counters<{ LogDrop::LABELS.len() }>,
}

impl ListenerMetrics {
    const OPENED: usize = 0;
    const CLOSED: usize = 1;
    const RETRIES: usize = 2;

    /// Returns the counters of a rule, or of [`NO_RULE`].
    pub fn rule(&self, name: &str) -> Arc<RuleMetrics> {
        self.rules.handle(name.to_owned())
    }

    /// Counts a client's connection, which is open until the result is dropped.
    pub fn connection(self: &Arc<Self>) -> OpenConnection {
        self.events.add(Self::OPENED, 1);
        OpenConnection(self.clone())
    }

    /// Counts a refused connection or request.
    pub fn refused(&self, reason: Refusal) {
        self.refusals.add(reason as usize, 1);
    }

    /// Counts a retry of a request.
    pub fn retried(&self) {
        self.events.add(Self::RETRIES, 1);
    }

    /// Counts a TLS handshake with a client.
    pub fn handshake(&self, result: Handshake) {
        self.handshakes.add(result as usize, 1);
    }

    /// Counts dropped lines of the access log.
    pub fn dropped_lines(&self, reason: LogDrop, lines: u64) {
        self.log_drops.add(reason as usize, lines);
    }
}

/// Counts a connection as open while it exists.
#[must_use]
pub struct OpenConnection(Arc<ListenerMetrics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.events.add(ListenerMetrics::CLOSED, 1);
    }
}

/// The counters of one group's queue.
#[derive(Default)]
pub(crate) struct GroupMetrics {
    waiting: AtomicU64,
    time: Histogram,
}

impl GroupMetrics {
    /// Counts a request as waiting, until the result is dropped.
    pub fn waiting(&self) -> Pending<'_> {
        Pending::begin(&self.waiting, Some(&self.time))
    }
}

/// Raises a gauge while it exists, and then records its duration.
#[must_use]
pub(crate) struct Pending<'m>(&'m AtomicU64, Option<&'m Histogram>, Instant);

impl<'m> Pending<'m> {
    fn begin(gauge: &'m AtomicU64, time: Option<&'m Histogram>) -> Pending<'m> {
        gauge.fetch_add(1, Relaxed);
        Pending(gauge, time, Instant::now())
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.1.inspect(|time| time.observe(self.2.elapsed()));
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The counters of one rule.
#[derive(Default)]
pub struct RuleMetrics {
    /// The request count of each status class, followed by the bytes received and sent, and the abandoned and the broken responses.
    counts: Counters<{ CLASSES.len() + 4 }>,
    time: Histogram,
}

impl RuleMetrics {
    const RECEIVED: usize = CLASSES.len();
    const SENT: usize = CLASSES.len() + 1;
    const ABANDONED: usize = CLASSES.len() + 2;
    const BROKEN: usize = CLASSES.len() + 3;

    /// Counts a response that its backend has broken off.
    pub fn broken(&self) {
        self.counts.add(Self::BROKEN, 1);
    }

    /// Counts a finished request. Status 0 stands for a connection that a `tls` listener has relayed.
    pub fn request(&self, status: u16, time: Duration, received_bytes: u64, sent_bytes: u64) {
        self.counts.add(class(status), 1);
        self.counts.add(Self::RECEIVED, received_bytes);
        self.counts.add(Self::SENT, sent_bytes);
        if status == CLIENT_LEFT && time.as_secs() > 0 {
            self.counts.add(Self::ABANDONED, 1);
        }
        // The duration of a WebSocket or of a relayed connection is not a latency.
        if status >= 200 {
            self.time.observe(time);
        }
    }
}

/// The counters of one backend.
#[derive(Default)]
pub struct BackendMetrics {
    /// The response count of each status class, followed by the connection count.
    counts: Counters<{ CLASSES.len() + 1 }>,
    failures: Counters<{ BackendFailure::LABELS.len() }>,
    time: Histogram,
}

impl BackendMetrics {
    const CONNECTIONS: usize = CLASSES.len();

    /// Counts a response whose header arrived after `time`.
    pub fn response(&self, status: u16, time: Duration) {
        self.counts.add(class(status), 1);
        self.time.observe(time);
    }

    /// Counts a new connection to the backend.
    pub fn connected(&self) {
        self.counts.add(Self::CONNECTIONS, 1);
    }

    /// Counts a failed exchange.
    pub fn failed(&self, failure: BackendFailure) {
        self.failures.add(failure as usize, 1);
    }
}
