//! Sends a request to a backend, retries it if that is safe, and prepares the response for the client.

use std::error::Error;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::config::BackendProtocol;
use http::header::{CONNECTION, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::validate::{self, Valid};
use super::{Download, Exchange, Failure, Upload, gzip, headers};
use crate::metrics::BackendFailure;
use crate::pool::{Destination, Link};
use crate::routing::{Group, Lease, Listener, Rule, Selection, Target, Timeouts};
use crate::timer::Timer;

/// How long the body of a request with `Expect: 100-continue` waits for a backend that ignores the field.
const CONTINUE_TIME: Duration = Duration::from_secs(1);

pub(super) async fn forward(
    listener: &Listener,
    rule: &Rule,
    target: &Target,
    request: &mut Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
) -> Result<Response<Download>, Failure> {
    let client = &exchange.client;
    let accepts_gzip = listener.gzip && gzip::is_accepted(&request.headers);
    headers::prepare_request(&mut request.headers, valid, client);
    let cookie = listener.cookie.as_ref().map(|cookie| cookie.take(&mut request.headers));
    let cookie = cookie.unwrap_or_default();
    rule.request_edits.remove_edited(&mut request.headers);
    rule.request_edits.apply(&mut request.headers);
    let mut selection =
        target.select(listener, client.address, &cookie).ok_or(Failure::NoBackend)?;
    address_to(selection.group, request, valid)?;

    let (response, link, lease) =
        send(listener, rule, &mut selection, request, valid, exchange).await?;
    let (mut head, body) = response.into_parts();
    let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
    let is_websocket = valid.wants_websocket
        && switches
        && headers::has_token(&head.headers, &UPGRADE, "websocket");
    if !validate::response(&mut head.headers) || head.status.is_informational() && !is_websocket {
        lease.failed(
            BackendFailure::Response,
            "the response has ambiguous framing or an unrequested upgrade",
        );
        return Err(Failure::BackendFailed);
    }
    exchange.backend_responded(&lease, head.status.as_u16());
    headers::prepare_response(&mut head.headers);
    rule.response_edits.apply(&mut head.headers);
    if let Some(settings) = &listener.cookie {
        settings.set(&mut head.headers, &cookie, selection.group, &lease);
    }
    exchange.hold(lease);
    // After an HTTP/1.0 response, hyper would send the next request as HTTP/1.0 and omit a chunked body.
    let reusable = std::mem::replace(&mut head.version, Version::HTTP_11) != Version::HTTP_10;

    if is_websocket {
        let upgrade =
            head.extensions.remove::<hyper::upgrade::OnUpgrade>().ok_or(Failure::BackendFailed)?;
        headers::mark_websocket(&mut head.headers);
        return Box::pin(async move {
            let _link = link;
            let backend =
                timeout(listener.timeouts.connect, upgrade).await.ok().and_then(Result::ok);
            exchange.set_tunnel(backend.ok_or(Failure::BackendFailed)?);
            Ok(Response::from_parts(head, Download::fixed(Bytes::new(), exchange.clone())))
        })
        .await;
    }
    let compressor = listener.gzip.then(|| {
        let wanted = accepts_gzip && request.method != Method::HEAD && !body.is_end_stream();
        gzip::negotiate(
            &request.headers,
            head.status,
            &mut head.headers,
            wanted,
            &client.worker.compressors,
        )
    });
    let body = Download::from_backend(body, link, reusable, compressor.flatten(), exchange.clone());
    Ok(Response::from_parts(head, body))
}

/// Gives the request the form that the group's protocol needs.
fn address_to(group: &Group, request: &mut Parts, valid: &Valid) -> Result<(), Failure> {
    let path = |uri: &Uri| match uri.path_and_query() {
        Some(target) if target.as_str().starts_with(['/', '*']) => Ok(target.clone()),
        // The path of a URL can be empty.
        _ => {
            PathAndQuery::try_from(uri.query().map_or("/".to_owned(), |query| format!("/?{query}")))
        }
    };
    let path = path(&request.uri).map_err(|_| Failure::BadTarget)?;
    match group.protocol {
        BackendProtocol::Http1 => {
            request.version = Version::HTTP_11;
            request.uri = path.into();
            if valid.wants_websocket {
                request.headers.remove(TE);
                headers::mark_websocket(&mut request.headers);
            } else if request.headers.contains_key(TE) {
                request.headers.insert(CONNECTION, HeaderValue::from_static("te"));
            }
        }
        BackendProtocol::Http2 if valid.wants_websocket => return Err(Failure::WebSocketOverHttp2),
        BackendProtocol::Http2 => {
            request.version = Version::HTTP_2;
            let host = request.headers.remove(HOST).unwrap_or_else(|| valid.host.clone());
            let scheme = if group.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
            let uri = Uri::builder().scheme(scheme).authority(host.as_bytes()).path_and_query(path);
            request.uri = uri.build().map_err(|_| Failure::BadHost)?;
        }
    }
    Ok(())
}

/// The ways in which an attempt fails.
enum Setback {
    /// The backend has provably not processed the request.
    Unprocessed,
    /// The connection or the stream ended without a response. The backend may have processed the request.
    Lost,
    Final(Failure),
}

/// Tries backends until one responds.
async fn send(
    listener: &Listener,
    rule: &Rule,
    selection: &mut Selection<'_>,
    request: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
) -> Result<(Response<Incoming>, Link, Lease), Failure> {
    let (group, pool) = (selection.group, &exchange.client.worker.pool);
    let idempotent = request.method.is_idempotent();
    let is_http2 = group.protocol == BackendProtocol::Http2;
    exchange.source.borrow_mut().direct(is_http2, &rule.request_edits);
    // An HTTP/2 backend can refuse a request after it was sent.
    if idempotent || is_http2 {
        exchange.source.borrow_mut().enable_replay();
    }
    let mut lease = selection.lease()?;
    let (mut fresh, mut lost_before) = (false, false);
    loop {
        let address = listener.address_of(&lease, exchange.client.front);
        exchange.begin_attempt(address);
        let to =
            Destination { group, backend: &lease, address, timeout: listener.timeouts.connect };
        let mut failure = Failure::BackendUnreachable;
        if let Some(mut link) = pool.link(to, fresh).await {
            let setback =
                match attempt(&mut link, request, valid, exchange, listener.timeouts).await {
                    Ok(response) => return Ok((response, link, lease)),
                    Err(setback) => setback,
                };
            let repeatable = exchange.source.borrow().is_replayable()
                && match setback {
                    Setback::Unprocessed => true,
                    Setback::Lost => idempotent,
                    Setback::Final(_) => false,
                };
            failure = if let Setback::Final(failure) = setback {
                failure
            } else {
                Failure::BackendFailed
            };
            if matches!(failure, Failure::BadBody | Failure::BodyTimeout) {
                return Err(failure);
            }
            // A backend may close or refuse on a connection that is in use. That is no reason to avoid the backend.
            let routine = !fresh && (link.reused || matches!(setback, Setback::Unprocessed));
            let cause = link.error.take();
            pool.discard(link);
            if repeatable && routine {
                fresh = true;
                rule.report.listener.retried();
                continue;
            }
            match cause {
                Some(error) => lease
                    .failed(BackendFailure::Response, &format!("{:#}", anyhow::Error::from(error))),
                None => lease.failed(BackendFailure::Timeout, "the response did not begin in time"),
            }
            // A request that crashes backends must not reach all of them.
            if !repeatable
                || matches!(setback, Setback::Lost) && std::mem::replace(&mut lost_before, true)
            {
                return Err(failure);
            }
        }
        selection.exclude(&lease);
        lease = selection.lease().map_err(|_| failure)?;
        fresh = false;
        rule.report.listener.retried();
    }
}

/// Sends the request once, and waits for the header of the response.
async fn attempt(
    link: &mut Link,
    request: &Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
    timeouts: Timeouts,
) -> Result<Response<Incoming>, Setback> {
    let mut response = pin!(link.send(copy(request, valid, exchange)));
    let mut timer = Timer::default();
    exchange.touch();
    poll_fn(|cx| {
        let result = response.as_mut().poll(cx);
        let source = exchange.source.borrow();
        match result {
            Poll::Ready(Ok(response)) => return Poll::Ready(Ok(response)),
            _ if source.has_failed => return Poll::Ready(Err(Setback::Final(Failure::BadBody))),
            Poll::Ready(Err(error)) => {
                let setback = if error.message().is_some() {
                    Setback::Unprocessed
                } else {
                    classify(error.error())
                };
                link.was_reset = http2_cause(error.error()).is_some_and(h2::Error::is_reset);
                link.error = Some(error.into_error());
                return Poll::Ready(Err(setback));
            }
            Poll::Pending => {}
        }
        let deadline = if source.is_complete() {
            exchange.last_progress() + timeouts.response
        } else {
            // The end of the body does not wake this task, so the timer must fire in time to notice it.
            let recheck = Instant::now() + timeouts.response;
            recheck.min(exchange.last_progress() + timeouts.idle)
        };
        ready!(timer.poll_until(cx, deadline));
        let failure =
            if source.waits_for_client() { Failure::BodyTimeout } else { Failure::BackendTimeout };
        Poll::Ready(Err(Setback::Final(failure)))
    })
    .await
}

/// Builds the request for one attempt.
fn copy(original: &Parts, valid: &Valid, exchange: &Rc<Exchange>) -> Request<Upload> {
    let mut request = Request::new(Upload::new(exchange));
    *request.method_mut() = original.method.clone();
    *request.uri_mut() = original.uri.clone();
    *request.version_mut() = original.version;
    *request.headers_mut() = original.headers.clone();
    if original.version == Version::HTTP_2 || request.body().is_end_stream() {
        return request;
    }
    // Without this field, hyper omits the body of a GET request.
    if request.body().size_hint().exact().is_none() {
        request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // hyper sends status 100 to the client when the body is first read, so the backend decides on that.
    if valid.awaits_continue {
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

fn http2_cause(error: &hyper::Error) -> Option<&h2::Error> {
    error.source()?.downcast_ref()
}

fn classify(error: &hyper::Error) -> Setback {
    match http2_cause(error) {
        // h2 reports GOAWAY only for the streams that the backend has excluded in it (RFC 9113 section 8.7).
        Some(cause) if cause.is_remote() && cause.reason() == Some(h2::Reason::REFUSED_STREAM) => {
            Setback::Unprocessed
        }
        Some(cause) if cause.is_remote() && cause.is_go_away() => Setback::Unprocessed,
        Some(cause) if cause.is_library() => Setback::Final(Failure::BackendFailed),
        _ if error.is_parse() => Setback::Final(Failure::BackendFailed),
        _ => Setback::Lost,
    }
}
