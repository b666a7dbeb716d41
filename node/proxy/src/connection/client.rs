//! Holds the state that a client connection shares with its requests.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Duration;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ListenerProtocol;
use http::HeaderValue;
use tokio::time::Instant;

use super::scan::Scanner;
use crate::limits::{RESET_BURST, RESETS_PER_SECOND};
use crate::metrics::{OpenConnection, Refusal};
use crate::pool::Pool;
use crate::request::{self, Exchange};
use crate::routing::{Listener, Origin, Report, Timeouts};
use crate::server::Worker;
use crate::tls::{ClientCertificate, ClientPolicy};

/// The maximum number of backends to which one client connection is pinned.
const BOUND_BACKENDS: usize = 16;

pub(crate) struct Client {
    pub worker: Rc<Worker>,
    pub address: SocketAddr,
    /// The VIP and the port that the client has connected to.
    pub front: SocketAddr,
    pub forwarded_for: HeaderValue,
    pub tls: Option<TlsSession>,
    /// Whether the connection exceeds `max_connections`.
    pub excess: bool,
    /// The listener's timeouts at the last request.
    pub timeouts: Cell<Timeouts>,
    /// The metrics and access log for events that belong to no rule.
    pub report: Arc<Report>,
    protocol: ListenerProtocol,
    waker: Waker,
    _open: OpenConnection,
    /// A pool of backend connections that only this client uses. It is created when a request or response uses an
    /// authentication scheme that authenticates the whole connection.
    private_pool: OnceCell<Rc<Pool>>,
    /// The backends that have responded since the private pool was created, most recent last.
    bound_backends: RefCell<Vec<BackendId>>,
    /// Whether the proxy is closing this HTTP/1 connection because its response has stalled.
    pub has_stalled: Cell<bool>,
    /// Whether a drain is closing this connection.
    pub is_cut: Cell<bool>,
    /// The number of `requests` that are endless streams, and the time at which the last of them began.
    streams: Cell<(u32, Instant)>,
    /// Whether an HTTP/1 request's target must be [encoded](super::escape) before hyper reads on.
    pub(super) has_raw_target: Cell<bool>,

    /// The HTTP/1 exchange whose response is complete but possibly not flushed. The socket clears it after a flush.
    pub(super) unwritten: Cell<Option<Rc<Exchange>>>,
    pub(super) requests: Cell<u32>,
    pub(super) has_sent_request: Cell<bool>,
    /// The end of the last request, or else the start of the connection.
    pub(super) idle_since: Cell<Instant>,
    /// Whether the connection must not be used for further requests.
    pub(super) retired: Cell<bool>,
    /// The state of the rate limit on stream resets: the time at which the client's full burst is available again.
    resets_repaid: Cell<Instant>,
    exceeded_reset_rate: Cell<bool>,
    /// Whether an HTTP/2 connection is to be closed without waiting for its requests.
    pub(super) evicted: Cell<bool>,
    /// Whether the client has sent its last request. End of input is then a half-close, not a disconnect.
    pub(super) may_half_close: Cell<bool>,
    /// Whether the connection closes as soon as the current response has been written.
    pub(super) closes_after_response: Cell<bool>,
    /// Whether the next write holds the end of that response.
    pub(super) has_last_bytes: Cell<bool>,
    /// Whether the current response is close-delimited: it has neither a length nor chunked encoding.
    pub(super) ends_by_close: Cell<bool>,
    pub(super) scanner: RefCell<Scanner>,
    /// Whether bytes were sent or received since the flag was last cleared.
    pub(super) moved: Cell<bool>,
    /// Whether output is waiting for space in the socket's send buffer.
    pub(super) unflushed: Cell<bool>,
}

/// The outcome of a client's TLS handshake.
pub(crate) struct TlsSession {
    pub policy: ClientPolicy,
    pub server_name: Option<Box<str>>,
    pub certificate: Option<Rc<ClientCertificate>>,
}

impl Client {
    pub(super) fn new(
        worker: Rc<Worker>,
        listener: &Listener,
        address: SocketAddr,
        front: SocketAddr,
        excess: bool,
        waker: Waker,
    ) -> Client {
        let report = listener.default.report.clone();
        let now = Instant::now();
        Client {
            worker,
            address,
            front,
            forwarded_for: request::address(address.ip()),
            tls: None,
            excess,
            timeouts: Cell::new(listener.timeouts),
            _open: report.listener.connection(),
            report,
            protocol: listener.protocol,
            waker,
            private_pool: OnceCell::new(),
            bound_backends: RefCell::default(),
            has_stalled: Cell::new(false),
            is_cut: Cell::new(false),
            streams: Cell::new((0, now)),
            has_raw_target: Cell::new(false),
            unwritten: Cell::new(None),
            requests: Cell::new(0),
            has_sent_request: Cell::new(false),
            idle_since: Cell::new(now),
            retired: Cell::new(false),
            resets_repaid: Cell::new(now),
            exceeded_reset_rate: Cell::new(false),
            evicted: Cell::new(false),
            may_half_close: Cell::new(false),
            closes_after_response: Cell::new(false),
            has_last_bytes: Cell::new(false),
            ends_by_close: Cell::new(false),
            scanner: RefCell::new(Scanner::Off),
            moved: Cell::new(false),
            unflushed: Cell::new(false),
        }
    }

    /// The current version of the connection's listener. Returns `None` if it was removed or has another protocol.
    pub fn listener(&self) -> Option<Arc<Listener>> {
        let listener = self.worker.shared.routing.load().listener(self.front);
        let listener = listener.filter(|listener| listener.protocol == self.protocol)?;
        self.timeouts.set(listener.timeouts);
        Some(listener)
    }

    /// The origin of this connection's requests. A header from a trusted proxy can override it for a request.
    pub fn origin(&self) -> Origin {
        let certificate = self.tls.as_ref().and_then(|tls| tls.certificate.clone());
        Origin { certificate, ..Origin::new(self.address, self.front.port(), self.tls.is_some()) }
    }

    pub fn is_http2(&self) -> bool {
        self.scanner.borrow().is_http2()
    }

    /// The pool for this client's requests.
    pub fn pool(&self) -> &Rc<Pool> {
        self.private_pool.get().unwrap_or(&self.worker.pool)
    }

    pub fn is_private(&self) -> bool {
        self.private_pool.get().is_some()
    }

    /// Stops sharing backend connections with other clients.
    pub fn make_private(&self) {
        self.private_pool.get_or_init(|| Rc::new(self.worker.pool.private()));
    }

    /// Pins the client's later requests to this backend, if the client has its own pool of backend connections.
    pub fn bind_if_private(&self, backend: BackendId) {
        if self.is_private() {
            let mut bound = self.bound_backends.borrow_mut();
            bound.retain(|known| *known != backend);
            if bound.len() == BOUND_BACKENDS {
                bound.remove(0);
            }
            bound.push(backend);
        }
    }

    pub fn bound_backends(&self) -> Ref<'_, Vec<BackendId>> {
        self.bound_backends.borrow()
    }

    /// Marks the previous HTTP/1 exchange as complete, and keeps `next` until its response has been flushed.
    pub fn finish_response(&self, next: Option<Rc<Exchange>>) {
        self.has_last_bytes.set(next.is_some() && self.closes_after_response.get());
        if let Some(written) = self.unwritten.replace(next) {
            written.set_complete(true);
        }
    }

    pub fn refused(&self, refusal: Refusal) {
        self.report.listener.refused(refusal);
    }

    pub fn begin_request(&self) {
        self.requests.set(self.requests.get() + 1);
        self.has_sent_request.set(true);
    }

    pub fn end_request(&self, now: Instant, answered: bool) {
        self.requests.set(self.requests.get() - 1);
        let mut scanner = self.scanner.borrow_mut();
        if scanner.is_http2() && !answered {
            self.count_reset(now);
        }
        if self.requests.get() == 0 {
            self.idle_since.set(now);
            scanner.expect_request();
            // Wake the connection's task, because HTTP/2 requests end in separate tasks.
            if scanner.is_http2() {
                self.waker.wake_by_ref();
            }
        }
        self.wake_if_only_streams();
    }

    pub fn begin_stream(&self) {
        self.streams.set((self.streams.get().0 + 1, Instant::now()));
        self.worker.shared.streams.fetch_add(1, Relaxed);
        self.wake_if_only_streams();
    }

    pub fn end_stream(&self) {
        self.streams.update(|(count, since)| (count - 1, since));
        self.worker.shared.streams.fetch_sub(1, Relaxed);
    }

    /// If all requests in flight are endless streams, returns the time at which the last of them began.
    pub(super) fn only_streams_since(&self) -> Option<Instant> {
        let (count, since) = self.streams.get();
        (count > 0 && count == self.requests.get()).then_some(since)
    }

    #[inline]
    fn wake_if_only_streams(&self) {
        if self.only_streams_since().is_some() && self.worker.shared.drain().is_some() {
            self.waker.wake_by_ref();
        }
    }

    fn count_reset(&self, now: Instant) {
        let cost = Duration::from_secs(1) / RESETS_PER_SECOND;
        let repaid = self.resets_repaid.get().max(now) + cost;
        self.resets_repaid.set(repaid);
        if repaid > now + cost * RESET_BURST && !self.exceeded_reset_rate.replace(true) {
            self.refused(Refusal::ResetRate);
            self.evict();
        }
    }

    pub fn has_exceeded_reset_rate(&self) -> bool {
        self.exceeded_reset_rate.get()
    }

    /// Closes the connection after the requests in flight.
    pub fn retire(&self) {
        self.retired.set(true);
        self.waker.wake_by_ref();
    }

    pub(super) fn evict(&self) {
        self.evicted.set(true);
        self.retire();
    }

    pub(super) fn should_close(&self) -> bool {
        self.retired.get() || self.worker.shared.drain().is_some()
    }

    /// The time at which a drain closes the connection if it stays idle.
    pub(super) fn end_of_grace(&self) -> Option<Instant> {
        let shared = &self.worker.shared;
        Some(shared.drain()?.since.max(self.idle_since.get()) + shared.limits.drain_grace)
    }
}
