//! Sends a request to a backend, and retries it if that is safe.
//!
//! A request that was not sent yet, or that an HTTP/2 backend has refused unprocessed, is always retried, on up to
//! eight further connections after GOAWAY. An idempotent request that is lost before the response is retried on a new
//! connection if the old one came from the pool, and at one other backend.
//!
//! `Expect: 100-continue` of an HTTP/1.1 client reaches an HTTP/1.1 backend, which can thus reject the request before
//! the body is sent.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use holdfast_schema::config::BackendProtocol;
use http::header::{CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Body;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::validate::{self, Valid};
use super::{Attempts, Exchange, Failure, Upload, headers};
use crate::inbound::Inbound;
use crate::limits::GOAWAYS_RETRIED;
use crate::metrics::BackendFailure;
use crate::pool::{Broken, Destination, Link, Loss, Reuse, Unopened};
use crate::routing::{Lease, Listener, Rule, Selection};
use crate::timer::Timer;

/// How long a request with `Expect: 100-continue` waits for the backend's status 100 before it sends its body anyway.
const CONTINUE_TIME: Duration = Duration::from_secs(1);

/// The ways in which an attempt fails.
enum Setback {
    Broken(Broken),
    Timeout,
    Client(Failure),
}

/// Tries backends until one responds.
pub(super) async fn send(
    listener: &Listener,
    rule: &Rule,
    selection: &mut Selection<'_>,
    request: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
    response_timeout: Duration,
) -> Result<(Response<Inbound>, Link, Lease), Failure> {
    let (group, pool) = (selection.group, exchange.client.pool());
    let idempotent = request.method.is_idempotent();
    let is_http2 = group.protocol == BackendProtocol::Http2;
    exchange.source.borrow_mut().direct(is_http2, &rule.request_edits);
    // With HTTP/2, buffer even a non-idempotent request. The backend can refuse a request without processing it, and a
    // retry is then safe.
    if idempotent || is_http2 {
        exchange.source.borrow_mut().enable_replay();
    }
    let usual =
        if idempotent && exchange.source.borrow().fits_replay() { Reuse::Any } else { Reuse::Safe };
    let host = group.sends_host.then(|| host_name(request)).flatten();
    let mut lease = match selection.lease() {
        Ok(lease) => lease,
        // Boxed, so that the rare case does not enlarge the future of every request.
        Err(_) => Box::pin(Attempts::wait(selection, exchange)).await?,
    };
    let (mut attempts, keeps_case) = (Attempts::default(), listener.keeps_header_case);
    let (mut reuse, mut lost_before, mut goaways) = (usual, false, 0);
    loop {
        let address = listener.address_of(&lease, exchange.client.front);
        exchange.begin_attempt(address);
        let timeout = rule.connect_timeout;
        let to =
            Destination { group: Some(group), backend: &lease, address, host, timeout, keeps_case };
        // Whether a new connection to the same backend is worth trying if the group has no other backend.
        let mut may_reconnect = false;
        let failure = match pool.link(group, to, reuse).await {
            Err(Unopened { cause, .. }) => {
                exchange.explain(cause);
                Failure::BackendUnreachable
            }
            Ok(mut link) => {
                let keeps_slot =
                    group.queue_timeout.is_some() && lease.spec.max_requests.is_some() && !is_http2;
                let result = if keeps_slot {
                    let attempt = attempt_keeping_slot(
                        link,
                        &lease,
                        request,
                        valid,
                        exchange,
                        response_timeout,
                    );
                    let result;
                    (link, result) = Box::pin(attempt).await;
                    result
                } else {
                    attempt(&mut link, request, valid, exchange, response_timeout).await
                };
                let broken = match result {
                    Ok(response) => {
                        let status = response.status().as_u16();
                        if rule.retry_status.as_ref().is_some_and(|listed| listed.contains(status))
                            && idempotent
                            && exchange.source.borrow().is_replayable()
                        {
                            selection.exclude(&lease);
                            if let Ok(other) = selection.lease() {
                                exchange.backend_responded(&lease, status);
                                rule.report.listener.retried();
                                (lease, reuse) = (other, usual);
                                continue;
                            }
                        }
                        return Ok((response, link, lease));
                    }
                    Err(Setback::Client(failure)) => return Err(failure),
                    Err(Setback::Timeout) => {
                        pool.discard(link, None);
                        to.failed(BackendFailure::Timeout, "the response did not begin in time");
                        selection.exclude(&lease);
                        return Err(Failure::BackendTimeout);
                    }
                    Err(Setback::Broken(broken)) => broken,
                };
                let is_lost = matches!(broken.loss, Loss::Closed | Loss::Silent);
                let is_unprocessed = broken.loss == Loss::Unprocessed;
                let repeatable = exchange.source.borrow().is_replayable()
                    && (is_unprocessed || is_lost && idempotent);
                // Allow several retries after GOAWAY. A server that limits the requests per connection may send GOAWAY
                // on several connections in a row.
                let is_goaway = is_http2 && is_unprocessed && !broken.was_reset;
                goaways += u32::from(is_goaway);
                let has_attempt = reuse != Reuse::Never || is_goaway && goaways <= GOAWAYS_RETRIED;
                may_reconnect = repeatable && has_attempt && (link.reused || is_unprocessed);
                pool.discard(link, Some(&broken));
                // Retry the same backend on a new connection. Closing a reused connection is not a backend failure.
                if may_reconnect && broken.loss != Loss::Silent {
                    reuse = Reuse::Never;
                    rule.report.listener.retried();
                    continue;
                }
                to.failed(BackendFailure::Response, &broken.cause);
                exchange.explain(broken.cause);
                let failure = if broken.loss == Loss::Silent {
                    Failure::BackendTimeout
                } else {
                    Failure::BackendFailed
                };
                // Retry a lost request only once, so that a request that crashes backends cannot reach all of them.
                if !repeatable || is_lost && std::mem::replace(&mut lost_before, true) {
                    return Err(failure);
                }
                failure
            }
        };
        selection.exclude(&lease);
        (lease, reuse) = match selection.lease() {
            Ok(other) => (other, usual),
            // Reconnect to the same backend, because a firewall may have dropped only the old connection's state.
            Err(_) if may_reconnect => (lease, Reuse::Never),
            Err(_) => {
                drop(lease);
                (Box::pin(attempts.next(selection, failure, exchange)).await?, usual)
            }
        };
        rule.report.listener.retried();
    }
}

/// The host that the backend receives, without its port.
pub(super) fn host_name(request: &Parts) -> Option<&str> {
    let authority = request.uri.authority().map(|authority| authority.as_str());
    let host = authority.or_else(|| request.headers.get(HOST)?.to_str().ok())?;
    host.get(..validate::name_length(host.as_bytes())?)
}

/// Sends the request once, and waits for the header of the response.
async fn attempt(
    link: &mut Link,
    request: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
    response_timeout: Duration,
) -> Result<Response<Inbound>, Setback> {
    let keeps_case = link.keeps_case();
    let response = pin!(link.send(copy(request, valid, exchange, keeps_case)));
    wait_for(response, request, exchange, response_timeout).await
}

/// A request that an HTTP/1 backend has not answered yet. Such a backend keeps working after its client has left, so
/// the request then keeps counting against the backend's limit.
struct Unanswered<'l, F: Future + 'static> {
    parts: Option<(Link, Pin<Box<F>>)>,
    lease: &'l Lease,
    deadline: Instant,
}

impl<F: Future> Drop for Unanswered<'_, F> {
    fn drop(&mut self) {
        let Some((link, response)) = self.parts.take() else { return };
        let (lease, deadline) = (Lease::beyond_limit(self.lease), self.deadline);
        tokio::task::spawn_local(async move {
            let _ = timeout_at(deadline, response).await;
            drop((link, lease));
        });
    }
}

/// Like [`attempt`], but the request stays [`Unanswered`] if this future is dropped.
async fn attempt_keeping_slot(
    mut link: Link,
    lease: &Lease,
    request: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
    response_timeout: Duration,
) -> (Link, Result<Response<Inbound>, Setback>) {
    let keeps_case = link.keeps_case();
    let response = Box::pin(link.send(copy(request, valid, exchange, keeps_case)));
    let mut unanswered =
        Unanswered { parts: None, lease, deadline: Instant::now() + response_timeout };
    let (_, response) = unanswered.parts.insert((link, response));
    let result = wait_for(response.as_mut(), request, exchange, response_timeout).await;
    (unanswered.parts.take().expect("the parts were inserted above").0, result)
}

/// Waits for the header of the response.
#[inline]
fn wait_for(
    mut response: Pin<&mut impl Future<Output = Result<Response<Inbound>, Broken>>>,
    request: &Parts,
    exchange: &Exchange,
    response_timeout: Duration,
) -> impl Future<Output = Result<Response<Inbound>, Setback>> {
    let mut timer = Timer::default();
    exchange.touch();
    poll_fn(move |cx| {
        let result = response.as_mut().poll(cx);
        let source = exchange.source.borrow();
        match result {
            _ if source.exceeds_limit() => {
                return Poll::Ready(Err(Setback::Client(Failure::BodyTooLarge)));
            }
            Poll::Ready(Ok(response)) => return Poll::Ready(Ok(response)),
            _ if source.has_failed => return Poll::Ready(Err(Setback::Client(Failure::BadBody))),
            Poll::Ready(Err(broken)) => return Poll::Ready(Err(Setback::Broken(broken))),
            Poll::Pending => {}
        }
        let deadline = if source.is_complete() {
            exchange.last_progress() + response_timeout
        } else {
            // The end of the body does not wake this task, so the timer must fire in time to notice it.
            (Instant::now() + response_timeout).min(exchange.idle_deadline())
        };
        ready!(timer.poll_until(cx, deadline));
        Poll::Ready(Err(match source.waits_for_client() {
            // Fail a gRPC call with status 504 instead of 408, because gRPC clients report 504 as UNAVAILABLE, but 408
            // as UNKNOWN.
            true if headers::is_grpc(&request.headers) => Setback::Client(Failure::CallTimeout),
            true => Setback::Client(Failure::BodyTimeout),
            false => Setback::Timeout,
        }))
    })
}

/// Builds the request for one attempt.
fn copy(
    original: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
    keeps_case: bool,
) -> Request<Upload> {
    let mut request = Request::new(Upload::new(exchange));
    *request.method_mut() = original.method.clone();
    *request.uri_mut() = original.uri.clone();
    *request.version_mut() = original.version;
    *request.headers_mut() = original.headers.clone();
    if original.version == Version::HTTP_2 {
        return request;
    }
    if keeps_case {
        // hyper keeps the spellings in a private type among the extensions.
        *request.extensions_mut() = original.extensions.clone();
    }
    if request.body().is_end_stream() {
        // Add `Content-Length: 0`, because some servers answer these methods with status 411 if the request has no
        // length (RFC 9110 section 8.6).
        if matches!(original.method, Method::POST | Method::PUT | Method::PATCH) {
            request.headers_mut().entry(CONTENT_LENGTH).or_insert(HeaderValue::from_static("0"));
        }
        return request;
    }
    // Without this field, hyper omits the body of a GET request.
    if request.body().size_hint().exact().is_none() {
        request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // hyper sends status 100 to the client when the body is first read, so delay that read until the backend has sent
    // status 100 or `CONTINUE_TIME` has passed.
    if valid.awaits_continue && !exchange.has_whole_request() {
        request.headers_mut().insert(EXPECT, HeaderValue::from_static("100-continue"));
        let agreed = Arc::new(Notify::new());
        let notifier = agreed.clone();
        hyper::ext::on_informational(&mut request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                notifier.notify_one();
            }
        });
        request.body_mut().hold_until(async move {
            let _ = timeout(CONTINUE_TIME, agreed.notified()).await;
        });
    }
    request
}
