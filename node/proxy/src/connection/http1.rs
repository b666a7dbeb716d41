//! Serves HTTP/1.0 and HTTP/1.1 to a client.
//!
//! hyper keeps its buffers for as long as it owns a connection. This module therefore takes an idle connection back
//! from hyper, and returns it when the next request begins.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use http::header::CONNECTION;
use http::{HeaderValue, Request, StatusCode, Version};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};

use super::scan::first_line;
use super::socket::Socket;
use super::websocket::{Closing, TO_BACKEND, TO_CLIENT};
use super::{Client, escape, relay, until_grace_ends};
use crate::inbound::Inbound;
use crate::limits::{CLIENT_BUFFER, HEADER_BYTES};
use crate::metrics::Refusal;
use crate::request::{self, Exchange, Failure};
use crate::timer::Timer;

/// The idle time after which hyper's buffers are released.
const RELEASE_AFTER: Duration = Duration::from_millis(200);

/// The reasons why hyper stops serving a connection.
enum End {
    Idle,
    Closed,
    /// The client or the backend has failed or stalled in the middle of a message.
    Aborted,
    HeaderTimeout,
    Upgraded(Rc<Exchange>),
}

/// The state that the request handler shares with the connection's task.
#[derive(Default)]
struct Progress {
    /// Whether the response header of the current request is ready. Until then, the request applies its own timeouts.
    responding: Cell<bool>,
    /// The `idle-timeout` of the current request's rule.
    idle_timeout: Cell<Duration>,
    upgraded: Cell<Option<Rc<Exchange>>>,
}

pub(super) async fn serve(mut socket: Socket) {
    while await_request(&mut socket).await {
        match Box::pin(serve_requests(&mut socket)).await {
            End::Idle => {}
            End::Closed => return Box::pin(socket.close(b"")).await,
            End::Aborted => return,
            End::HeaderTimeout => return Box::pin(time_out(socket)).await,
            End::Upgraded(exchange) => {
                if let Some(backend) = exchange.take_tunnel() {
                    let client = Closing::new(&mut socket.stream, TO_CLIENT, &exchange);
                    let backend = Closing::new(TokioIo::new(backend), TO_BACKEND, &exchange);
                    Box::pin(relay::run(client, backend, &exchange)).await;
                }
                return;
            }
        }
    }
    Box::pin(socket.close_idle()).await;
}

/// Closes a connection after `header-timeout`. A client that has sent nothing receives no response, because it could
/// mistake status 408 for the response to a request that is still in transit.
pub(super) async fn time_out(socket: Socket) {
    if socket.stream.unread.is_empty() {
        return socket.close_idle().await;
    }
    refuse(socket, Failure::HeaderTimeout).await;
}

/// Answers a request that hyper has not parsed, and closes the connection.
pub(super) async fn refuse(socket: Socket, failure: Failure) {
    Exchange::record_unparsed(&socket.client, failure, first_line(&socket.stream.unread));
    let (status, body) = (failure.status(), failure.message());
    let fields = "connection: close\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length";
    let response = format!("HTTP/1.1 {status}\r\n{fields}: {}\r\n\r\n{body}", body.len());
    socket.close(response.as_bytes()).await;
}

/// Waits for the first byte of a request. Returns false if the connection is to be closed instead.
async fn await_request(socket: &mut Socket) -> bool {
    let (client, stream) = (&socket.client, &mut socket.stream);
    let timeouts = client.timeouts.get();
    let patience = if client.has_sent_request.get() { timeouts.idle } else { timeouts.header };
    let first_byte = async {
        loop {
            let line_ends = stream.unread.iter().take_while(|byte| b"\r\n".contains(byte)).count();
            stream.unread.advance(line_ends);
            if !stream.unread.is_empty() {
                return true;
            }
            stream.unread = Bytes::new();
            if !matches!(stream.fill().await, Ok(1..)) {
                return false;
            }
        }
    };
    let deadline = client.idle_since.get() + patience;
    timeout_at(deadline, until_grace_ends(client, first_byte)).await == Ok(Some(true))
}

async fn serve_requests(socket: &mut Socket) -> End {
    let client = socket.client.clone();
    client.scanner.borrow_mut().restart();
    if let Some(encoded) = escape::request_line(&socket.stream.unread) {
        socket.stream.unread = encoded.into();
    }
    let progress = Rc::new(Progress::default());
    let service = service_fn(|request: Request<Incoming>| {
        let head = client.scanner.borrow_mut().take_head();
        progress.responding.set(false);
        let is_http10 = request.version() == Version::HTTP_10;
        let names = |option| request::has_token(request.headers(), &CONNECTION, option);
        let is_last = if is_http10 { !names("keep-alive") } else { names("close") };
        client.may_half_close.set(is_last && request.body().is_end_stream());
        let (exchange, response) = request::handle(&client, request.map(Inbound::Http1), head);
        progress.idle_timeout.set(exchange.idle_timeout.get());
        let progress = progress.clone();
        // Use `map`, because an async block would store the large `response` future twice: as a captured variable and
        // as the awaited value.
        response.map(move |mut response| {
            progress.responding.set(true);
            exchange.client.moved.set(true);
            let ends_by_close = is_http10 && response.body().size_hint().exact().is_none();
            exchange.client.ends_by_close.set(ends_by_close);
            let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            let closes = exchange.client.may_half_close.get() && !is_upgrade;
            exchange.client.closes_after_response.set(closes);
            if is_upgrade {
                progress.upgraded.set(Some(exchange));
            } else if exchange.client.should_close()
                || !exchange.has_whole_request()
                || ends_by_close
            {
                // Reply as HTTP/1.0, because hyper would otherwise add `keep-alive` if the client asked for it.
                if is_http10 {
                    *response.version_mut() = Version::HTTP_10;
                }
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        })
    });
    let keeps_case = client.listener().is_some_and(|listener| listener.keeps_header_case);
    let mut connection = Builder::new()
        .preserve_header_case(keeps_case)
        .title_case_headers(keeps_case)
        .header_read_timeout(None)
        .max_header_size(HEADER_BYTES)
        .max_buf_size(CLIENT_BUFFER)
        .serve_connection(TokioIo::new(&mut *socket), service);

    let mut timer = Timer::default();
    let mut last_moved = Instant::now();
    let end = poll_fn(|cx| {
        if let Poll::Ready(result) = Pin::new(&mut connection).poll(cx) {
            return Poll::Ready(match result {
                Ok(()) => progress.upgraded.take().map_or(End::Closed, End::Upgraded),
                Err(error) => after_error(&client, &error),
            });
        }
        let in_flight = client.requests.get() > 0;
        if in_flight && !progress.responding.get() {
            return Poll::Pending;
        }
        if client.moved.take() {
            last_moved = Instant::now();
        }
        if !in_flight && !client.unflushed.get() && client.has_raw_target.take() {
            return Poll::Ready(End::Idle);
        }
        let timeouts = client.timeouts.get();
        let (deadline, end) = if in_flight {
            (last_moved + progress.idle_timeout.get(), End::Aborted)
        } else if client.unflushed.get() {
            (last_moved + timeouts.idle, End::Aborted)
        } else if let Some(since) = client.scanner.borrow().incomplete_since() {
            (since + timeouts.header, End::HeaderTimeout)
        } else {
            (last_moved.max(client.idle_since.get()) + RELEASE_AFTER, End::Idle)
        };
        timer.poll_until(cx, deadline).map(|()| {
            if let End::Aborted = end {
                client.refused(Refusal::Stalled);
                client.has_stalled.set(true);
            }
            end
        })
    })
    .await;

    let unparsed = connection.into_parts().read_buf;
    socket.stream.unread = [&unparsed[..], &socket.stream.unread[..]].concat().into();
    if client.has_sent_request.get() {
        client.idle_since.set(last_moved.max(client.idle_since.get()));
    }
    end
}

fn after_error(client: &Rc<Client>, error: &hyper::Error) -> End {
    if !error.is_parse() {
        return End::Aborted;
    }
    // Only record the failure, because hyper has already sent the error response.
    let failure =
        if error.is_parse_too_large() { Failure::HeaderTooLarge } else { Failure::Unparsable };
    let detail = [format!("{error}: ").as_bytes(), client.scanner.borrow().request_line()].concat();
    Exchange::record_unparsed(client, failure, &detail);
    End::Closed
}
