//! Serves one HTTP/2 request in its own task, which runs until the response is written or has stalled.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use futures_util::FutureExt;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE, EXPECT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Body;
use pin_project_lite::pin_project;
use tokio::time::timeout;

use super::http2::NOTICE;
use super::{Client, Head};
use crate::http2::{Fragment, Sender, Unsent};
use crate::inbound::{BoxError, Inbound};
use crate::metrics::Refusal;
use crate::request::{self, Download, Exchange};
use crate::timer::Timer;

type Reply = SendResponse<Fragment>;

pub(super) fn spawn(client: &Rc<Client>, request: Request<RecvStream>, reply: Reply) {
    let (parts, stream) = request.into_parts();
    let body = Inbound::http2(stream, &parts.headers);
    let awaits_continue = !body.is_end_stream() && parts.headers.contains_key(EXPECT);
    let is_call = parts.method == Method::POST && request::is_grpc(&parts.headers);
    let (exchange, response) =
        request::handle(client, Request::from_parts(parts, body), Head::default());
    // Use the struct `Waiting`, because an async block would store the large `response` future twice: as a captured
    // variable and as the awaited value.
    let waiting = Waiting { response, reply: Some(reply), awaits_continue };
    tokio::task::spawn_local(waiting.then(move |answer| respond(answer, exchange, is_call)));
}

pin_project! {
    /// Waits for the header of the response. It returns `None` if the client resets the stream first.
    struct Waiting<F> {
        #[pin]
        response: F,
        reply: Option<Reply>,
        awaits_continue: bool,
    }
}

impl<F: Future> Future for Waiting<F> {
    type Output = Option<(F::Output, Reply)>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(response) = this.response.poll(cx) {
            return Poll::Ready(Some(response).zip(this.reply.take()));
        }
        let Some(reply) = this.reply else { return Poll::Ready(None) };
        if std::mem::take(this.awaits_continue) {
            let mut interim = Response::new(());
            *interim.status_mut() = StatusCode::CONTINUE;
            // Ignore the error. Sending fails only if the stream was reset, which `poll_reset` detects below.
            let _ = reply.send_informational(interim);
        }
        reply.poll_reset(cx).map(|_| None)
    }
}

async fn respond(
    answer: Option<(Response<Download>, Reply)>,
    exchange: Rc<Exchange>,
    is_call: bool,
) {
    let Some((response, mut reply)) = answer else { return };
    let (mut head, mut body) = response.into_parts();
    let is_grpc = request::is_grpc(&head.headers);
    let mut is_empty = body.is_end_stream();
    if is_call && let Some(status) = local_status(&exchange) {
        // Send the proxy's error with HTTP status 200, because gRPC clients read the gRPC status only from such a
        // response. Logs and metrics keep the original HTTP status.
        (head.status, is_empty) = (StatusCode::OK, true);
        head.headers.remove(CONTENT_LENGTH);
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers.extend(status);
    }
    if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    head.headers.entry(DATE).or_insert_with(|| {
        let now = httpdate::fmt_http_date(SystemTime::now());
        HeaderValue::try_from(now).expect("a date consists of visible characters")
    });
    let Ok(stream) = reply.send_response(Response::from_parts(head, ()), is_empty) else { return };
    if is_empty {
        return exchange.set_complete(true);
    }

    let mut sender = Sender::new(stream);
    let mut timer = Timer::default();
    let sent = unless_stalled(&exchange, &mut timer, &mut sender, |sender, cx| {
        sender.poll_send(cx, &mut body)
    })
    .await;
    let is_delivered = body.is_delivered();
    drop(body);
    let failure = match sent {
        Some(Ok(())) => None,
        // A client may reset the stream once it has received `Content-Length` bytes. That is not a failure.
        Some(Err(Unsent::Reset)) if is_delivered && !sender.is_blocked() => None,
        Some(Err(Unsent::Reset)) => return,
        Some(Err(Unsent::Body(error))) => Some(reset_reason(&error)),
        None if is_grpc && !sender.is_blocked() => Some(None),
        None => return Box::pin(abandon(sender, &exchange)).await,
    };
    let reason = match failure {
        // Send a gRPC status instead of resetting the stream, because the client would report a reset as its own
        // cancellation or as an internal error.
        Some(None) if is_grpc => {
            let status = local_status(&exchange).unwrap_or_else(unavailable);
            sender.send_trailers(status).err().map(|_| Reason::CANCEL)
        }
        failure => failure.map(|reason| reason.unwrap_or(Reason::INTERNAL_ERROR)),
    };
    // Flush the backend's data to the client first, because a reset discards the queued frames.
    match unless_stalled(&exchange, &mut timer, &mut sender, |sender, cx| sender.poll_written(cx))
        .await
    {
        Some(is_written) => exchange.set_complete(is_written),
        None => return Box::pin(abandon(sender, &exchange)).await,
    }
    if let Some(reason) = reason {
        sender.reset(reason);
    }
}

/// Polls `step` until it is ready. Returns `None` if the exchange makes no progress for its `idle-timeout`.
fn unless_stalled<T>(
    exchange: &Exchange,
    timer: &mut Timer,
    sender: &mut Sender,
    mut step: impl FnMut(&mut Sender, &mut Context<'_>) -> Poll<T>,
) -> impl Future<Output = Option<T>> {
    poll_fn(move |cx| {
        if let Poll::Ready(result) = step(sender, cx) {
            return Poll::Ready(Some(result));
        }
        let after_write =
            sender.last_partial_write().map(|time| time + exchange.idle_timeout.get());
        let deadline = exchange.idle_deadline();
        ready!(timer.poll_until(cx, after_write.map_or(deadline, |after| after.max(deadline))));
        exchange.client.refused(Refusal::Stalled);
        exchange.stall();
        Poll::Ready(None)
    })
}

/// Resets a stalled stream. If data stays queued behind a full socket, closes the connection to free that data.
async fn abandon(mut sender: Sender, exchange: &Exchange) {
    sender.reset(Reason::CANCEL);
    if timeout(NOTICE, poll_fn(|cx| sender.poll_written(cx))).await.is_err() {
        exchange.client.evict();
    }
}

/// Returns the error code of a backend's stream reset. Ignores `NO_ERROR` and `REFUSED_STREAM`, which would indicate to
/// the client that the response is complete or that the request was not processed.
fn reset_reason(error: &BoxError) -> Option<Reason> {
    let reset = error.downcast_ref::<h2::Error>().filter(|e| e.is_reset() && e.is_remote())?;
    reset.reason().filter(|reason| ![Reason::NO_ERROR, Reason::REFUSED_STREAM].contains(reason))
}

/// The trailers of a gRPC call that has failed with the status `UNAVAILABLE`.
fn unavailable() -> HeaderMap {
    grpc_status(14, "the backend has failed, or the stream was idle for too long")
}

/// Returns the gRPC trailers for a call that the proxy itself has ended because of a failure. Returns `None` if there
/// is no such failure, or if the HTTP status already expresses the cause.
fn local_status(exchange: &Exchange) -> Option<HeaderMap> {
    let failure = exchange.failure()?;
    Some(grpc_status(failure.grpc_status()?, failure.message().trim_end()))
}

fn grpc_status(code: u16, message: &'static str) -> HeaderMap {
    HeaderMap::from_iter([
        (HeaderName::from_static("grpc-status"), code.into()),
        (HeaderName::from_static("grpc-message"), HeaderValue::from_static(message)),
    ])
}
