//! Records a request from its header to the end of its response, and then counts and logs it.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::{HOST, REFERER, USER_AGENT};
use http::{HeaderName, HeaderValue};
use hyper::upgrade::Upgraded;
use tokio::time::Instant;

use super::upload::Source;
use super::{Abort, CleanRequest, Failure, headers};
use crate::access_log::{self, Entry};
use crate::connection::Client;
use crate::metrics::{BackendFailure, CLIENT_LEFT};
use crate::routing::{Backend, Lease, Origin, Report};

type Fields = Vec<(HeaderName, HeaderValue)>;

pub(crate) struct Exchange {
    pub client: Rc<Client>,
    pub origin: Origin,
    /// The fields that an authentication server has supplied for the backend.
    pub(super) request_fields: RefCell<Fields>,
    /// Header fields to add to the response, whatever its status.
    pub(super) response_fields: RefCell<Fields>,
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
    /// The time that the request has waited for a backend.
    queue_time: Cell<Option<Duration>>,
    lease: RefCell<Option<Lease>>,
    tunnel: Cell<Option<Upgraded>>,
    /// Whether the tunnel carries WebSocket frames.
    pub is_websocket: Cell<bool>,
    /// Whether the exchange is a stream that need not end by itself.
    is_endless: Cell<bool>,
    /// The `idle-timeout` of the request's rule.
    pub idle_timeout: Cell<Duration>,
    /// Whether the response body is waiting for data from the backend.
    pub(super) waits_for_backend: Cell<bool>,
    /// Whether the whole response was written.
    is_complete: Cell<bool>,
    /// The first failure, and its details for the access log.
    error: OnceCell<&'static str>,
    detail: Cell<Box<[u8]>>,
    failure: Cell<Option<Failure>>,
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
    pub(super) fn of_request(request: &CleanRequest) -> Box<Summary> {
        let parts = request.head();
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
        origin: Origin,
        report: &Arc<Report>,
        summary: Option<Box<Summary>>,
        header_bytes: usize,
    ) -> Rc<Exchange> {
        let shared = &client.worker.shared;
        let now = Instant::now();
        client.begin_request();
        Rc::new(Exchange {
            client: client.clone(),
            origin,
            request_fields: RefCell::default(),
            response_fields: RefCell::default(),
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
            queue_time: Cell::new(None),
            lease: RefCell::new(None),
            tunnel: Cell::new(None),
            is_websocket: Cell::new(false),
            is_endless: Cell::new(false),
            idle_timeout: Cell::new(client.timeouts.get().idle),
            waits_for_backend: Cell::new(false),
            is_complete: Cell::new(false),
            error: OnceCell::new(),
            detail: Cell::default(),
            failure: Cell::new(None),
        })
    }

    /// Counts and logs a request whose header could not be read.
    pub fn record_unparsed(client: &Rc<Client>, failure: Failure, detail: &[u8]) {
        let listener = client.listener();
        let report = listener.as_ref().map_or(&client.report, |listener| &listener.default.report);
        let exchange = Exchange::begin(client, client.origin(), report, Some(Box::default()), 0);
        exchange.explain(detail);
        exchange.fail(failure);
    }

    pub(super) fn forwarded_for(&self) -> HeaderValue {
        match self.origin.client.ip() {
            peer if peer == self.client.address.ip() => self.client.forwarded_for.clone(),
            other => headers::address(other),
        }
    }

    pub(super) fn add_response_field(&self, name: HeaderName, value: HeaderValue) {
        self.response_fields.borrow_mut().push((name, value));
    }

    /// Records an authentication server's approval. That server does not count as the request's backend.
    pub(super) fn approve(&self, fields: Fields) {
        self.request_fields.replace(fields);
        self.attempt.take();
        self.backend_response.take();
        self.touch();
    }

    pub fn check_limit(&self) -> Result<(), Failure> {
        if self.within_limit { Ok(()) } else { Err(Failure::TooManyRequests) }
    }

    /// Counts the time until the result is dropped as time in the queue.
    pub(super) fn begin_wait(&self) -> Wait<'_> {
        Wait(self, Instant::now())
    }

    pub fn begin_attempt(&self, backend: SocketAddr) {
        let start = if self.attempt.get().is_some() { Instant::now() } else { self.progress.get() };
        self.backend_response.take();
        self.attempt.set(Some((backend, start)));
    }

    /// Records the header of the backend's response.
    pub(super) fn backend_responded(&self, backend: &Backend, status: u16) {
        let time = self.attempt.get().map_or(Duration::ZERO, |(_, start)| start.elapsed());
        backend.metrics.response(status, time);
        backend.usability.succeeded();
        self.backend_response.set(Some((status, time)));
    }

    /// Counts the request as in flight at its backend until it ends.
    pub fn hold(&self, lease: Lease) {
        self.lease.replace(Some(lease));
        // Clear the error detail of earlier attempts, because it would not explain a later failure.
        self.detail.take();
    }

    /// Lets a drain close the exchange, instead of waiting for its end.
    pub fn mark_endless(&self) {
        if !self.is_endless.replace(true) {
            self.client.begin_stream();
        }
    }

    /// Stops counting the request as in flight at its backend. The client may still be receiving the response.
    pub(super) fn release_backend(&self) {
        self.lease.take();
    }

    /// Records that the backend's connection has failed after the response had begun.
    pub fn backend_aborted(&self, cause: &str) {
        if let Some(lease) = &*self.lease.borrow() {
            lease.failed(BackendFailure::Response, cause);
        }
        self.explain(cause);
        self.abort(Abort::Backend);
    }

    pub fn abort(&self, reason: Abort) {
        let _ = self.error.set(reason.label());
    }

    /// Records that the response has made no progress for `idle-timeout`.
    pub fn stall(&self) {
        self.abort(if self.waits_for_backend.get() {
            Abort::BackendStalled
        } else {
            Abort::ClientStalled
        });
    }

    /// Records the details that the access log shows if the exchange fails.
    pub fn explain(&self, detail: impl AsRef<[u8]>) {
        self.detail.set(detail.as_ref().into());
    }

    pub fn set_complete(&self, is_complete: bool) {
        self.is_complete.set(is_complete);
    }

    /// Records the status that the client receives.
    pub fn answer(&self, status: u16) {
        self.status.set(Some(status));
        self.touch();
    }

    pub fn fail(&self, failure: Failure) {
        self.status.set(Some(failure.status().as_u16()));
        self.interrupt(failure);
    }

    /// The error with which the proxy itself has ended the request.
    pub fn failure(&self) -> Option<Failure> {
        self.failure.get()
    }

    /// Records a failure without changing the status, which the client may have received already.
    pub(super) fn interrupt(&self, failure: Failure) {
        if self.failure.replace(Some(failure)) == Some(failure) {
            return;
        }
        let _ = self.error.set(failure.label());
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

    pub(super) fn touch(&self) {
        self.progress.set(Instant::now());
    }

    pub(super) fn last_progress(&self) -> Instant {
        self.progress.get()
    }

    pub fn idle_deadline(&self) -> Instant {
        self.progress.get() + self.idle_timeout.get()
    }

    pub(super) fn set_tunnel(&self, backend: Upgraded) {
        self.tunnel.set(Some(backend));
    }

    /// The backend's connection after an upgrade.
    pub fn take_tunnel(&self) -> Option<Upgraded> {
        self.tunnel.take()
    }
}

pub(super) struct Wait<'e>(&'e Exchange, Instant);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let Wait(exchange, since) = self;
        exchange
            .queue_time
            .set(Some(exchange.queue_time.get().unwrap_or_default() + since.elapsed()));
        exchange.touch();
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = Instant::now();
        let (status, time) = (self.status.get().unwrap_or(CLIENT_LEFT), now - self.started);
        self.report.metrics.request(status, time, self.received.get(), self.sent.get());
        if status < 500 && self.error.get() == Some(&Abort::Backend.label()) {
            self.report.metrics.broken();
        }
        if let (Some(log), Some(summary)) = (&self.report.log, &self.summary) {
            if !self.is_complete.get() {
                if self.client.has_stalled.get() {
                    self.stall();
                }
                self.abort(if self.client.is_cut.get() { Abort::Drain } else { Abort::Client });
            }
            log.write(&Entry {
                client: self.origin.client,
                request_id: self.origin.request_id.get().map_or("", |id| id),
                user: self.origin.user.get().map_or("", |user| user),
                listener: self.client.front,
                rule: &self.report.rule,
                backend: self.attempt.get().map(|(address, _)| address),
                request_time: time,
                queue_time: self.queue_time.get(),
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
                error: self.error.get().unwrap_or(&""),
                error_detail: &self.detail.take(),
            });
        }
        self.lease.take();
        if self.is_endless.get() {
            self.client.end_stream();
        }
        self.client.end_request(now, self.is_answered());
        self.client.worker.shared.requests.fetch_sub(1, Relaxed);
    }
}
