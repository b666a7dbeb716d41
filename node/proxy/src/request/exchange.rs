//! Records a request from its header to the end of its response, and then counts and logs it.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, REFERER, USER_AGENT};
use http::request::Parts;
use hyper::upgrade::Upgraded;
use tokio::time::Instant;

use super::Failure;
use super::upload::Source;
use crate::access_log::{self, Entry};
use crate::connection::Client;
use crate::routing::{Backend, Lease, Report};

/// The status in logs and metrics for a request that its client has abandoned before the response.
const CLIENT_LEFT: u16 = 499;

pub(crate) struct Exchange {
    pub client: Rc<Client>,
    pub(super) source: RefCell<Source>,
    report: Arc<Report>,
    summary: Option<Box<Summary>>,
    within_limit: bool,
    started: Instant,
    /// The last time at which the request or the response advanced.
    progress: Cell<Instant>,
    status: Cell<Option<u16>>,
    received: Cell<u64>,
    sent: Cell<u64>,
    /// The backend that was tried last, and the start of that attempt.
    attempt: Cell<Option<(SocketAddr, Instant)>>,
    backend_response: Cell<Option<(u16, Duration)>>,
    lease: OnceCell<Lease>,
    tunnel: Cell<Option<Upgraded>>,
    /// The task of an HTTP/2 stream. Each [`Queued`] has a clone.
    stream_task: OnceCell<Arc<Waker>>,
}

/// A fragment of a response that wakes its stream's task when it has been written or discarded.
///
/// It does not hold the exchange, because h2 drops it under a lock that dropping a request body also takes.
struct Queued(Bytes, Arc<Waker>);

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.1.wake_by_ref();
    }
}

/// The parts of a request that the access log shows. They are copies, which do not keep the connection's buffer alive.
#[derive(Default)]
pub(crate) struct Summary {
    method: Option<http::Method>,
    host: Box<[u8]>,
    uri: Box<str>,
    protocol: &'static str,
    referer: Box<[u8]>,
    user_agent: Box<[u8]>,
}

impl Summary {
    pub(super) fn of_request(parts: &Parts) -> Box<Summary> {
        let field = |name| parts.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let authority = parts.uri.authority().map(|authority| authority.as_str().as_bytes());
        Box::new(Summary {
            method: Some(parts.method.clone()),
            host: authority.unwrap_or_else(|| field(HOST)).into(),
            uri: parts.uri.path_and_query().map_or("", |target| target.as_str()).into(),
            protocol: access_log::protocol(parts.version),
            referer: field(REFERER).into(),
            user_agent: field(USER_AGENT).into(),
        })
    }

    pub fn of_relay(server_name: &str) -> Box<Summary> {
        Box::new(Summary {
            host: server_name.as_bytes().into(),
            protocol: "TLS",
            ..Summary::default()
        })
    }
}

impl Exchange {
    pub fn begin(
        client: &Rc<Client>,
        report: &Arc<Report>,
        summary: Option<Box<Summary>>,
        header_bytes: usize,
    ) -> Rc<Exchange> {
        let shared = &client.worker.shared;
        let now = Instant::now();
        client.begin_request();
        Rc::new(Exchange {
            client: client.clone(),
            source: RefCell::default(),
            report: report.clone(),
            summary,
            within_limit: shared.requests.fetch_add(1, Relaxed) < shared.limits.max_requests,
            started: now,
            progress: Cell::new(now),
            status: Cell::new(None),
            received: Cell::new(header_bytes as u64),
            sent: Cell::new(0),
            attempt: Cell::new(None),
            backend_response: Cell::new(None),
            lease: OnceCell::new(),
            tunnel: Cell::new(None),
            stream_task: OnceCell::new(),
        })
    }

    /// Counts and logs a request whose header could not be read.
    pub fn record_unparsed(client: &Rc<Client>, failure: Failure) {
        let listener = client.listener();
        let report = listener.as_ref().map_or(&client.report, |listener| &listener.default.report);
        Exchange::begin(client, report, Some(Box::default()), 0).fail(failure);
    }

    pub fn check_limit(&self) -> Result<(), Failure> {
        if self.within_limit { Ok(()) } else { Err(Failure::TooManyRequests) }
    }

    pub fn begin_attempt(&self, backend: SocketAddr) {
        let start = if self.attempt.get().is_some() { Instant::now() } else { self.started };
        self.attempt.set(Some((backend, start)));
    }

    /// Records the header of the backend's response.
    pub(super) fn backend_responded(&self, backend: &Backend, status: u16) {
        let time = self.attempt.get().map_or(Duration::ZERO, |(_, start)| start.elapsed());
        backend.metrics.response(status, time);
        self.backend_response.set(Some((status, time)));
    }

    /// Counts the request as in flight at its backend until it ends.
    pub fn hold(&self, lease: Lease) {
        let _ = self.lease.set(lease);
    }

    pub(super) fn backend(&self) -> Option<&Backend> {
        self.lease.get().map(|lease| &**lease)
    }

    /// Records the status that the client receives.
    pub fn answer(&self, status: u16) {
        self.status.set(Some(status));
        self.touch();
    }

    pub fn fail(&self, failure: Failure) {
        self.status.set(Some(failure.status().as_u16()));
        if let Some(refusal) = failure.refusal() {
            self.report.listener.refused(refusal);
        }
        if failure.closes() {
            self.client.retire();
        }
    }

    pub fn is_answered(&self) -> bool {
        self.status.get().is_some()
    }

    /// Whether the client's body has been read to its end.
    pub fn has_whole_request(&self) -> bool {
        self.source.borrow().is_complete()
    }

    pub fn count_received(&self, bytes: usize) {
        self.received.set(self.received.get() + bytes as u64);
        self.touch();
    }

    pub fn count_sent(&self, bytes: usize) {
        self.sent.set(self.sent.get() + bytes as u64);
        self.touch();
    }

    /// Wakes `task` whenever a fragment of the response leaves the connection's queue.
    pub fn track_queued_data(&self, task: &Waker) {
        self.stream_task.get_or_init(|| Arc::new(task.clone()));
    }

    pub fn has_queued_data(&self) -> bool {
        self.stream_task.get().is_some_and(|task| Arc::strong_count(task) > 1)
    }

    pub(super) fn enqueue(&self, data: Bytes) -> Bytes {
        match self.stream_task.get() {
            Some(task) => Bytes::from_owner(Queued(data, task.clone())),
            None => data,
        }
    }

    pub(super) fn touch(&self) {
        self.progress.set(Instant::now());
    }

    pub(super) fn last_progress(&self) -> Instant {
        self.progress.get()
    }

    pub fn idle_deadline(&self) -> Instant {
        self.progress.get() + self.client.timeouts.get().idle
    }

    pub(super) fn set_tunnel(&self, backend: Upgraded) {
        self.tunnel.set(Some(backend));
    }

    /// The backend's connection after an upgrade to WebSocket.
    pub fn take_tunnel(&self) -> Option<Upgraded> {
        self.tunnel.take()
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = Instant::now();
        let (status, time) = (self.status.get().unwrap_or(CLIENT_LEFT), now - self.started);
        self.report.metrics.request(status, time, self.received.get(), self.sent.get());
        if let (Some(log), Some(summary)) = (&self.report.log, &self.summary) {
            log.write(&Entry {
                client: self.client.address,
                listener: self.client.front,
                rule: &self.report.rule,
                backend: self.attempt.get().map(|(address, _)| address),
                request_time: time,
                backend_time: self.backend_response.get().map(|(_, time)| time),
                status,
                backend_status: self.backend_response.get().map(|(status, _)| status),
                request_length: self.received.get(),
                body_bytes_sent: self.sent.get(),
                method: summary.method.as_ref().map_or("", http::Method::as_str),
                host: &summary.host,
                uri: &summary.uri,
                protocol: summary.protocol,
                referer: &summary.referer,
                user_agent: &summary.user_agent,
            });
        }
        self.lease.take();
        self.client.end_request(now, self.is_answered());
        self.client.worker.shared.requests.fetch_sub(1, Relaxed);
    }
}
